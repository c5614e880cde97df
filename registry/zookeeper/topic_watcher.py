"""The topics in ZooKeeper, followed: read, judged, kept, and changed.

Owns the reads and writes of `topics`, `topics/*` and `deleted/*`, and the state they amount to.
Must not know sessions or threads: the registry's one thread calls it.

Invariants:
    ZF1 What is read is of one moment: the journal is the same before and after.
    ZF2 A state is kept on disk before it is shown (KR1), and follows only a registry that
        `registry.zookeeper.resync` does not call lost.
    ZF3 Every change is one transaction: the epoch check (for a controller), the journal against
        its znode version, and the nodes. So changes happen one after another, and a deposed
        controller changes nothing.
    ZF4 A change carries one stamp, however often it is sent: the journal tells if it was made.
"""

import logging
from collections.abc import Sequence

import msgspec

from ringlog.registry.errors import RegistryLost, RegistryRefused
from ringlog.registry.model import BrokerInfo, DeletedTopic, RegistryState, TopicInfo
from ringlog.registry.zookeeper import resync, znodes
from ringlog.registry.zookeeper.bootstrap import read_identity
from ringlog.registry.zookeeper.connection import LinkLost, Node, Signal, ZooKeeperLink
from ringlog.registry.zookeeper.local_cache import Keeper, KeptRegistry
from ringlog.registry.zookeeper.resync import Judgement, Known, Verdict
from ringlog.registry.zookeeper.znodes import BadZnode, Check, Journal, Op, SetData
from ringlog.storage.fs.interface import Directory

_log = logging.getLogger(__name__)

LOST_HINT = (
    "nothing here is deleted or changed; stop all brokers and put ZooKeeper's data back, or let "
    "the broker that knows most write it again: ringlog cluster republish"
)
ATTEMPTS = 8


class Follower:
    """State and journal of the registry as this broker follows it."""

    def __init__(
        self,
        link: ZooKeeperLink,
        keeper: Keeper,
        kept: KeptRegistry,
        *,
        broker_id: int,
        directory: Directory,
    ) -> None:
        self.kept = kept
        self.lost: Judgement | None = None
        """Why the registry is not followed; None: it is."""
        self._link = link
        self._keeper = keeper
        self._broker_id = broker_id
        self._directory = directory
        self._feature_level = kept.feature_level
        self._znode_version = 0
        self._unreadable: dict[str, str] = {}

    @property
    def state(self) -> RegistryState:
        """The state as it is kept."""
        return self.kept.state

    def pull(self, *, thorough: bool) -> None:
        """Read what changed. `thorough`: as of now, not as of some moment, and identity too.

        Raises:
            LinkLost: no answer; what is known stands.
            RegistryRefused: the journal or the identity cannot be used.
            StorageError: the new state could not be kept, and is not shown.
        """
        for _ in range(ATTEMPTS):
            judgement = self._pull_once(thorough=thorough)
            if judgement is None:
                continue
            if judgement.verdict.is_lost and not thorough:
                thorough = True  # perhaps a server that lags behind
                continue
            self._note(judgement)
            return
        raise LinkLost("the registry changes faster than it can be read")

    def keep_brokers(self, brokers: Sequence[BrokerInfo]) -> None:
        """Remember who is there, for a start without ZooKeeper. Raises StorageError.

        Who was there and still holds something stays: of a cluster that is stopped broker by broker
        the last one sees nobody, and they all have to find each other again.
        """
        known = {one.broker_id: one for one in self.kept.brokers}
        for broker_id in known.keys() - self.state.holders():
            del known[broker_id]
        known.update((one.broker_id, one) for one in brokers)
        self._keep(msgspec.structs.replace(self.kept, brokers=tuple(known.values())))

    def was_made(self, stamp: str) -> bool:
        """Whether the change with this stamp is part of the state (ZF4)."""
        return any(entry.stamp == stamp for entry in self.kept.journal.recent)

    def commit(self, state: RegistryState, stamp: str, *, fence: int | None) -> None:
        """Make `state`, one change after the present one, the registry's (ZF3).

        `fence` is the znode version of the epoch that this broker is controller in; None: the
        change does not need a controller.

        Raises:
            Rejected: another change came first, or another controller.
            LinkLost: no answer; `was_made` tells after the next thorough `pull`.
            RegistryRefused: a node would be too large.
            StorageError: it was made, and could not be kept here.
        """
        assert state.version == self.state.version + 1, "a change is one version"
        paths, operations = znodes.changes(self.state, state)
        journal = self.kept.journal.extended(stamp, paths)
        fenced: list[Op] = [] if fence is None else [Check(znodes.CONTROLLER_EPOCH, fence)]
        data = znodes.encode(znodes.TOPICS, journal)
        journalled = SetData(znodes.TOPICS, data, self._znode_version)
        versions = self._link.transact([*fenced, journalled, *operations])
        self._znode_version = versions[len(fenced)]
        self._keep(msgspec.structs.replace(self.kept, state=state, journal=journal))

    def follow(self, kept: KeptRegistry, znode_version: int) -> None:
        """Take what was just written to the registry as what is known. Raises StorageError."""
        self._keep(kept)
        self._znode_version = znode_version
        self.lost = None

    # ---- inside -------------------------------------------------------------------------------

    def _pull_once(self, *, thorough: bool) -> Judgement | None:
        """The verdict on the registry, followed if it may be; None: it changed meanwhile."""
        cluster_id: str | None = self.kept.cluster_id
        if thorough:
            self._link.sync(znodes.ROOT)
            identity = read_identity(self._link)
            cluster_id = None if identity is None else identity.cluster_id
            self._feature_level = 0 if identity is None else identity.feature_level
        # Without a cluster id it is wiped, whatever the journal says.
        node, journal = (None, None) if cluster_id is None else self._read_journal()
        known = Known(self.kept.cluster_id, self.state.version, self.kept.journal.stamp)
        judgement = resync.judge(known, cluster_id, journal)
        if judgement.verdict.is_lost or judgement.verdict is Verdict.SAME:
            if node is not None and not judgement.verdict.is_lost:
                self._take(self.state, self.kept.journal, node)
            return judgement
        assert node is not None
        assert journal is not None
        everything = judgement.verdict is Verdict.GAP
        paths = self._all_paths() if everything else judgement.paths
        state = self._read_items(paths, journal.version, everything=everything)
        again, _ = self._read_journal()
        if again is None or again.version != node.version:
            return None
        if everything:
            names = self._directory.names()
            why = resync.rolled_back(self.state, state, broker_id=self._broker_id, names=names)
            if why:
                return Judgement(Verdict.ROLLED_BACK, why=why)
        self._take(state, journal, node)
        return judgement

    def _read_journal(self) -> tuple[Node | None, Journal | None]:
        node = self._link.get(znodes.TOPICS, watch=Signal.JOURNAL)
        if node is None:
            return None, None
        try:
            return node, znodes.decode_journal(node.data)
        except BadZnode as error:
            raise RegistryRefused(
                f"{error}; topics are served as they were known",
                hint="put the node back as it was, or remove /ringlog with zkCli.sh (deleteall) "
                "and let the broker that knows most run `ringlog cluster republish`",
            ) from error

    def _all_paths(self) -> list[str]:
        """Every topic and deleted topic there is; what cannot be one is left out."""
        paths = []
        for folder in ("topics", "deleted"):
            listed = self._link.children(f"{znodes.ROOT}/{folder}")
            names = [] if listed is None else sorted(listed[0])
            paths += [f"{folder}/{name}" for name in names if znodes.is_item(f"{folder}/{name}")]
        return paths

    def _read_items(self, paths: Sequence[str], version: int, *, everything: bool) -> RegistryState:
        nodes = self._link.get_many([f"{znodes.ROOT}/{path}" for path in paths])
        found: dict[str, TopicInfo | DeletedTopic | None] = {}
        unreadable: dict[str, str] = {}
        for path, node in zip(paths, nodes, strict=True):
            try:
                found[path] = None if node is None else znodes.decode_item(path, node.data)
            except BadZnode as error:
                unreadable[path] = str(error)
        for path, why in unreadable.items():
            if self._unreadable.get(path) != why:
                _log.warning("%s; what is known of it stands", why)
        kept = {} if everything else {p: w for p, w in self._unreadable.items() if p not in paths}
        self._unreadable = {**kept, **unreadable}
        return resync.merged(
            self.state, version, found, unreadable=unreadable, everything=everything
        )

    def _take(self, state: RegistryState, journal: Journal, node: Node) -> None:
        self._keep(
            msgspec.structs.replace(
                self.kept, state=state, journal=journal, feature_level=self._feature_level
            )
        )
        self._znode_version = node.version

    def _keep(self, kept: KeptRegistry) -> None:
        self._keeper.keep(kept)
        self.kept = kept

    def _note(self, judgement: Judgement) -> None:
        if not judgement.verdict.is_lost:
            if self.lost is not None:
                _log.warning("the registry is this cluster's again: it is followed")
            self.lost = None
        else:
            if self.lost is None or self.lost.why != judgement.why:
                _log.error("%s; %s", judgement.why, LOST_HINT)
            self.lost = judgement


def lost_error(judgement: Judgement) -> RegistryLost | RegistryRefused:
    """What a change is refused with while the registry is not followed."""
    if judgement.verdict is Verdict.FOREIGN:
        return RegistryRefused(judgement.why, hint="correct the addresses or path of --zookeeper")
    return RegistryLost(judgement.why, hint=LOST_HINT)
