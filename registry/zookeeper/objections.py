"""Objections: how a broker tells all others that ZooKeeper has lost data.

A broker with a new disk, or one that was down for long, cannot see that ZooKeeper is empty or old.
It would found a second cluster, or continue an old history. So each broker that can see it creates
an ephemeral znode under `objections`, with the version of its own copy. No broker joins or follows
a registry while an objection to it stands.

- The reader decides whether an objection stands. A republish therefore ends all of them at once,
  and one that arrives after the republish has no effect.
- The transaction that creates an objection also rewrites the journal, unchanged. That wakes the
  brokers that follow the registry, and fails the compare-and-set of any change in progress.
- In an empty ZooKeeper, an objection leaves a root without a cluster id. No release founds a
  cluster there, even after the objecting brokers have stopped.
- No broker registers in a lost registry, so an objection carries its broker's registration. From
  it, a broker that was down learns the addresses of those that have joined or moved meanwhile.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import msgspec

from ringlog.registry.errors import REPLACING
from ringlog.registry.model import BrokerInfo
from ringlog.registry.zookeeper import resync, znodes
from ringlog.registry.zookeeper.bootstrap import read_identity
from ringlog.registry.zookeeper.connection import LinkLost, Rejected, ZooKeeperLink
from ringlog.registry.zookeeper.resync import Comparison, Known, SyncStatus
from ringlog.registry.zookeeper.znodes import BadZnode, Create, Delete, Journal, Op, SetData
from ringlog.storage.shell import quote

FORMAT: Final = 1


class Objection(msgspec.Struct, frozen=True):
    """The data of an `objections/*` znode: a broker, and its copy of the registry."""

    format: int
    broker_id: znodes.BrokerId
    endpoint: znodes.ShortText
    cluster_id: znodes.ShortText
    version: znodes.Count
    stamp: znodes.Stamp
    registration: str = ""
    """The data of the broker's `brokers/ids` znode. A stored objection may lack it."""

    def broker(self, cached: Sequence[BrokerInfo]) -> BrokerInfo:
        """Return the broker's registration. Without a readable one, prefer its cached one."""
        with suppress(BadZnode):
            return znodes.decode_broker(self.broker_id, self.registration.encode())
        known = {one.broker_id: one for one in cached}
        return known.get(self.broker_id, BrokerInfo(self.broker_id, self.endpoint))

    def stands(self, cluster_id: str | None, journal: Journal | None) -> bool:
        """Return True if a registry with this id and journal must not be used."""
        if cluster_id == self.cluster_id and journal is not None and journal.version > self.version:
            # Even if the histories differ, this broker could not republish. One broker that
            # returns with an old disk must not stop the administration of the cluster.
            return False
        known = Known(self.cluster_id, self.version, self.stamp)
        return resync.compare(known, cluster_id, journal).verdict.is_lost

    def as_comparison(self, cluster_id: str | None) -> Comparison:
        """Explain why the registry with this cluster id is not used, and how to repair it."""
        who = f"broker {self.broker_id} at {self.endpoint}"
        if cluster_id not in {None, self.cluster_id}:
            return Comparison(
                SyncStatus.DISPUTED,
                why=f"the registry has replaced that of cluster {self.cluster_id}, whose {who} "
                "is still running",
                hint=f"to keep cluster {self.cluster_id}, {REPLACING}; otherwise stop {who}",
            )
        loss = "wiped" if cluster_id is None else "rolled back"
        return Comparison(
            SyncStatus.DISPUTED,
            why=f"the registry was {loss}: {who} has a newer copy, at version {self.version}",
            hint=f"run ringlog cluster republish --broker {self.broker_id} "
            f"-b {quote(self.endpoint)}",
        )


def read_head(link: ZooKeeperLink) -> tuple[str | None, Journal | None]:
    """Return the registry's cluster id and journal, each None if it is missing or unreadable."""
    link.sync("/")
    identity = read_identity(link)
    if identity is None:
        return None, None
    node = link.get(znodes.TOPICS)
    try:
        return identity.cluster_id, None if node is None else znodes.decode_journal(node.data)
    except BadZnode:
        return identity.cluster_id, None


def newest_objection(
    link: ZooKeeperLink, cluster_id: str | None, journal: Journal | None
) -> Objection | None:
    """Return the standing objection with the highest version, or None. May raise LinkLost."""
    return next(iter(standing_objections(link, cluster_id, journal)), None)


def standing_objections(
    link: ZooKeeperLink, cluster_id: str | None, journal: Journal | None
) -> list[Objection]:
    """Return the standing objections, with the highest version first. May raise LinkLost."""
    listed = link.children(znodes.OBJECTIONS)
    paths = [f"{znodes.OBJECTIONS}/{name}" for name in sorted(listed[0])] if listed else []
    found = []
    for path, node in zip(paths, link.get_many(paths), strict=True):
        with suppress(BadZnode):  # no broker wrote it
            if node is not None:
                found.append(znodes.decode(path, node.data, Objection, FORMAT))
    standing = [one for one in found if one.stands(cluster_id, journal)]
    return sorted(standing, key=lambda one: -one.version)


class Objector:
    """Keeps this broker's objection in ZooKeeper. Methods raise LinkLost or RegistryRefused."""

    def __init__(self, link: ZooKeeperLink) -> None:
        self._link = link
        self._path = ""

    def publish(self, objection: Objection) -> None:
        """Create the znode, unless it exists or the objection would not stand."""
        link = self._link
        # The name includes the session, because the znode of an earlier one is about to vanish.
        self._path = f"{znodes.OBJECTIONS}/{objection.broker_id}-{link.session_id:x}"
        if link.owner(self._path) is not None:
            return
        cluster_id, journal = read_head(link)
        if not objection.stands(cluster_id, journal):
            return
        link.make_chroot()
        parents = (znodes.ROOT, znodes.OBJECTIONS)
        operations: list[Op] = [Create(path, b"") for path in parents if link.owner(path) is None]
        operations.append(Create(self._path, znodes.encode(self._path, objection), ephemeral=True))
        if cluster_id is not None and (node := link.get(znodes.TOPICS)) is not None:
            operations.append(SetData(znodes.TOPICS, node.data, node.version))
        try:
            link.transact(operations)
        except Rejected as error:
            raise LinkLost("another broker has just changed the registry") from error

    def withdraw(self) -> None:
        """Delete the znode, if there is one."""
        if self._path:
            with suppress(Rejected):  # it ended with its session, or was never created
                self._link.transact([Delete(self._path)])
            self._path = ""
