"""How a broker that finds another cluster's registry tells that cluster.

Either ZooKeeper lost its data and a broker with a new disk founded a second cluster in it, or the
refused broker has a wrong `--zookeeper`. Nobody can tell which. So unlike an objection, the notice
in the `second_cluster` znode stops nothing, and only becomes a problem in the status.

The znode is persistent, because the refused broker exits. It counts for `LIFETIME_MS`, or until an
operator deletes it or its broker joins this cluster. There is only one, however many are refused.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec

from ringlog.registry.model import BrokerInfo
from ringlog.registry.zookeeper import znodes
from ringlog.registry.zookeeper.connection import Rejected, Signal, ZooKeeperLink
from ringlog.registry.zookeeper.znodes import SECOND_CLUSTER, BadZnode, Create, Delete, SetData

FORMAT: Final = 1
LIFETIME_MS: Final = 86_400_000
RENEW_AFTER_MS: Final = 3_600_000
"""A broker that is refused again and again rewrites the notice only this often."""


class Notice(msgspec.Struct, frozen=True):
    """The data of the znode: the refused broker, its cluster, and the Unix time."""

    format: int
    broker_id: znodes.BrokerId
    endpoint: znodes.ShortText
    cluster_id: znodes.ShortText
    refused_ms: znodes.Count

    def age_ms(self, now_ms: int) -> int:
        """Return the notice's age. A time in the future counts too, so that each one expires."""
        return abs(now_ms - self.refused_ms)


class SecondClusterNotice:
    """Writes and watches the notice. Methods raise LinkLost or RegistryRefused."""

    def __init__(self, link: ZooKeeperLink, me: BrokerInfo, now_ms: Callable[[], int]) -> None:
        """`now_ms` returns the Unix time."""
        self._now_ms = now_ms
        self._link = link
        self._me = me
        self._notice: Notice | None = None

    def leave(self, cluster_id: str) -> None:
        """Tell the registry's cluster that this broker, of cluster `cluster_id`, was refused."""
        present = self._get()
        if present is not None and present.age_ms(self._now_ms()) < RENEW_AFTER_MS:
            return
        notice = Notice(
            format=FORMAT,
            broker_id=self._me.broker_id,
            endpoint=self._me.endpoint,
            cluster_id=cluster_id,
            refused_ms=self._now_ms(),
        )
        write = Create if self._link.owner(SECOND_CLUSTER) is None else SetData
        with suppress(Rejected):  # another refused broker was first, or the root is gone
            self._link.transact([write(SECOND_CLUSTER, znodes.encode(SECOND_CLUSTER, notice))])

    def read(self, cluster_id: str) -> None:
        """Read and watch the notice, as a registered broker of cluster `cluster_id`."""
        exists = self._link.owner(SECOND_CLUSTER, watch=Signal.SECOND_CLUSTER) is not None
        notice = self._get() if exists else None
        me = self._me
        if notice is not None and (
            notice.cluster_id == cluster_id
            or (notice.broker_id, notice.endpoint) == (me.broker_id, me.endpoint)
        ):
            notice = None
            with suppress(Rejected):  # it is gone already
                self._link.transact([Delete(SECOND_CLUSTER)])
        self._notice = notice

    def problem(self) -> str:
        """Describe the notice that was last read, or return "" if none counts."""
        notice = self._notice
        if notice is None or notice.age_ms(self._now_ms()) >= LIFETIME_MS:
            return ""
        return (
            f"broker {notice.broker_id} at {notice.endpoint} has the data of another cluster, "
            f"{notice.cluster_id}, and was refused at this ZooKeeper path; correct that broker's "
            f"--zookeeper, and delete {self._link.chroot}{SECOND_CLUSTER} or wait a day; if its "
            "--zookeeper is right, this is a second cluster, founded after ZooKeeper lost its "
            "data: see docs/reference/cluster.md"
        )

    def _get(self) -> Notice | None:
        node = self._link.get(SECOND_CLUSTER)
        with suppress(BadZnode):  # no broker wrote it
            if node is not None:
                return znodes.decode(SECOND_CLUSTER, node.data, Notice, FORMAT)
        return None
