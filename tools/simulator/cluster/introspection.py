"""Read-only access to private broker and client state, for the invariant checkers.

All such access is kept in this module, so that only one place has to follow internal changes.
"""

from collections.abc import Mapping
from typing import cast

from ringlog.broker.core import BrokerCore
from ringlog.broker.groups.coordinator import GroupCoordinator
from ringlog.broker.groups.state.group import Groups
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.replicas.raft_group import RaftGroup
from ringlog.client.network.connections.connection import ConnectionState
from ringlog.client.network.network_client import NetworkClient
from ringlog.replication.raft import Raft
from ringlog.storage.types import Position

Key = tuple[bytes, int]
"""A partition, identified by topic UUID and partition number."""


def groups_of(core: BrokerCore) -> Mapping[Key, RaftGroup]:
    """Return the broker's active replicas, including those of topics still being created."""
    links = core.cluster._replica_links
    return cast("Mapping[Key, RaftGroup]", links._replicas)


def partition_of(group: RaftGroup) -> Partition:
    """Return the partition that a replica belongs to."""
    return cast("Partition", group._listener)


def raft_of(group: RaftGroup) -> Raft:
    """Return the Raft state machine of a replica."""
    return group._raft


def seed_of(partition: Partition) -> int:
    """Return the initial value of the checksums in the partition's files."""
    return partition.log._disk.files.seed


def coordinators_of(core: BrokerCore) -> Mapping[int, tuple[Position, Groups]]:
    """Return the log end and groups of each coordinator, by partition of `__groups`."""
    found = {}
    for number, coordinator in core._groups._shards.coordinators().items():
        assert type(coordinator) is GroupCoordinator
        found[number] = (coordinator.context.log.end, coordinator.context.groups)
    return found


def is_reconciling(core: BrokerCore, group_id: str) -> bool:
    """Return True if a coordinator on this broker is still rebalancing the group."""
    for coordinator in core._groups._shards.coordinators().values():
        attendance = cast("GroupCoordinator", coordinator)._heartbeats_of(group_id)
        if attendance is not None and attendance.reconciler.state == "reconciling":
            return True
    return False


def is_connecting(session: NetworkClient) -> bool:
    """Return True if the session is connecting to a broker or is in the handshake."""
    links = session._pool.connections
    return any(link.state in {ConnectionState.OPENING, ConnectionState.GREETING} for link in links)
