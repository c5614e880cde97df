"""What the judges see of a broker or a client that it shows nobody.

Owns every look into private parts of the product, so that there is one place that follows them.
Must not change anything there.
"""

from collections.abc import Mapping
from typing import cast

from ringlog.broker.core import BrokerCore
from ringlog.broker.groups.coordinator import GroupCoordinator
from ringlog.broker.groups.state.group import Groups
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.replicas.raft_group import ReplicaGroup
from ringlog.client.network.connection import LinkState
from ringlog.client.network.network_client import Session
from ringlog.replication.raft import Raft
from ringlog.storage.types import Position

Key = tuple[bytes, int]
"""(topic UUID, partition)."""


def groups_of(core: BrokerCore) -> Mapping[Key, ReplicaGroup]:
    """Every replica that takes part, also of topics that are still being created."""
    links = core.cluster._replica_links  # noqa: SLF001  see the module
    return cast("Mapping[Key, ReplicaGroup]", links._replicas)  # noqa: SLF001  see the module


def partition_of(group: ReplicaGroup) -> Partition:
    """The partition of a replica."""
    return cast("Partition", group._member)  # noqa: SLF001  see the module


def raft_of(group: ReplicaGroup) -> Raft:
    """Its Raft object."""
    return group._raft  # noqa: SLF001  see the module


def seed_of(partition: Partition) -> int:
    """What the checksums of its files start with."""
    return partition.log._disk.place.seed  # noqa: SLF001  see the module


def coordinators_of(core: BrokerCore) -> Mapping[int, tuple[Position, Groups]]:
    """What each coordinator of a broker has appended and applied, by partition of `__groups`."""
    found = {}
    for number, coordinator in core._groups._host.coordinators().items():  # noqa: SLF001  see the module
        assert type(coordinator) is GroupCoordinator
        found[number] = (coordinator.desk.log.end, coordinator.desk.groups)
    return found


def is_reconciling(core: BrokerCore, group_id: str) -> bool:
    """Whether a coordinator of this broker is still bringing a group to its target."""
    for coordinator in core._groups._host.coordinators().values():  # noqa: SLF001  see the module
        attendance = cast("GroupCoordinator", coordinator)._attendance(group_id)  # noqa: SLF001  as above
        if attendance is not None and attendance.reconciler.state == "reconciling":
            return True
    return False


def is_connecting(session: Session) -> bool:
    """Whether an attempt to reach a broker is under way."""
    links = session._pool.links  # noqa: SLF001  see the module
    return any(link.state in {LinkState.OPENING, LinkState.GREETING} for link in links)
