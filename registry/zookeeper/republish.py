"""Restoration of a wiped or rolled-back ZooKeeper from a broker's cached registry.

The controller epoch is incremented before any topic is written, which fences off the old
controller. Brokers keep treating the registry as lost until the final transaction, which is
conditional on the journal's znode version. The procedure can therefore be interrupted at any point
and repeated. It never overwrites a newer registry or one that belongs to another cluster, and
is refused while a broker with a newer copy is running.
"""

from collections.abc import Sequence
from typing import Final

import msgspec

from ringlog.registry.balance import Balance
from ringlog.registry.errors import REPLACING, RegistryRefused
from ringlog.registry.model import FIRST_FEATURE_LEVEL
from ringlog.registry.zookeeper import resync, znodes
from ringlog.registry.zookeeper.bootstrap import read_identity
from ringlog.registry.zookeeper.connection import Node, Reason, Rejected, ZooKeeperLink
from ringlog.registry.zookeeper.local_cache import CachedRegistry
from ringlog.registry.zookeeper.objections import newest_objection
from ringlog.registry.zookeeper.resync import Known, SyncStatus
from ringlog.registry.zookeeper.topic_watcher import lost_error
from ringlog.registry.zookeeper.znodes import (
    FORMAT,
    BadZnode,
    Create,
    Delete,
    EpochNode,
    Journal,
    Op,
    SetData,
)

BATCH_BYTES: Final = 400_000
BATCH_OPERATIONS: Final = 100


def republish(
    link: ZooKeeperLink, cached: CachedRegistry, stamp: str, *, epoch: int
) -> tuple[CachedRegistry, int]:
    """Write the cached registry to ZooKeeper as its next version.

    Return the updated cache and the journal's znode version. `epoch` is the highest controller
    epoch that this broker has seen.

    Raises:
        RegistryRefused: The registry is intact, is newer than the cache, belongs to another cluster
            or is being written concurrently.
        LinkLost: ZooKeeper did not respond. Retry after a resync.
    """
    if link.chroot:
        link.make_chroot()
    link.sync("/")
    identity = read_identity(link)
    cluster_id = None if identity is None else identity.cluster_id
    node = link.get(znodes.TOPICS)
    present = None if node is None or cluster_id is None else _journal(node)
    newest = newest_objection(link, cluster_id, present)
    if newest and newest.cluster_id == cached.cluster_id and newest.version > cached.state.version:
        dispute = newest.as_comparison(cluster_id)
        raise RegistryRefused(dispute.why, hint=dispute.hint)
    _check(cached, cluster_id, present)
    try:
        _write_fixed_nodes(link, cached.feature_level or FIRST_FEATURE_LEVEL, epoch)
        node = link.get(znodes.TOPICS)
        if node is None:
            raise _raced()
        _write_items(link, cached)
        journal = cached.journal.extended(stamp, ())
        data = znodes.encode(znodes.TOPICS, journal)
        last: list[Op] = [SetData(znodes.TOPICS, data, node.version)]
        # No broker caches this record, so which brokers are drained may have been lost.
        paused = znodes.encode(znodes.BALANCE, Balance(heals_by_default=True, is_paused=True))
        write = Create if link.get(znodes.BALANCE) is None else SetData
        last.append(write(znodes.BALANCE, paused))
        if cluster_id is None:
            last.append(Create(znodes.CLUSTER_ID, znodes.encode_cluster_id(cached.cluster_id)))
        version = link.transact(last)[0]
    except Rejected as error:
        raise _raced() from error
    access = msgspec.structs.replace(cached.state.access, error="")
    state = msgspec.structs.replace(cached.state, version=journal.version, access=access)
    return msgspec.structs.replace(cached, state=state, journal=journal), version


def _check(cached: CachedRegistry, cluster_id: str | None, journal: Journal | None) -> None:
    known = Known(cached.cluster_id, cached.state.version, cached.journal.stamp)
    comparison = resync.compare(known, cluster_id, journal)
    if comparison.verdict is SyncStatus.WIPED:
        return
    if comparison.verdict is SyncStatus.FOREIGN:
        raise lost_error(comparison)
    if comparison.verdict is SyncStatus.ROLLED_BACK:
        assert journal is not None
        if journal.version <= cached.state.version:
            return
    raise RegistryRefused(
        "the registry is not older than this broker's copy, so republishing would lose data",
        hint="find the broker with the newest copy with ringlog cluster status; to override "
        f"the registry, {REPLACING}",
    )


def _write_fixed_nodes(link: ZooKeeperLink, feature_level: int, epoch: int) -> None:
    """Create any missing fixed znodes except the cluster id, and increment the epoch."""
    for operation in znodes.root_operations("-", feature_level, Journal()):
        if operation.path == znodes.CLUSTER_ID:
            continue
        try:
            link.transact([operation])
        except Rejected as error:
            if error.reason is not Reason.EXISTS:
                raise
    node = link.get(znodes.CONTROLLER_EPOCH)
    if node is None:
        raise _raced()
    try:
        last = znodes.decode(znodes.CONTROLLER_EPOCH, node.data, EpochNode).epoch
    except BadZnode:
        last = 0  # unreadable, so continue from the highest epoch that this broker has seen
    raised = EpochNode(FORMAT, max(last, epoch, 0) + 1, -1)
    data = znodes.encode(znodes.CONTROLLER_EPOCH, raised)
    link.transact([SetData(znodes.CONTROLLER_EPOCH, data, node.version)])


def _write_items(link: ZooKeeperLink, cached: CachedRegistry) -> None:
    items = znodes.state_items(cached.state)
    present = set() if link.get(znodes.ACCESS) is None else {znodes.ACCESS_ITEM}
    for parent_name in ("topics", "deleted"):
        listed = link.children(f"{znodes.ROOT}/{parent_name}")
        names = [] if listed is None else listed[0]
        present |= {
            f"{parent_name}/{name}" for name in names if znodes.is_item(f"{parent_name}/{name}")
        }
    operations: list[Op] = [
        Delete(f"{znodes.ROOT}/{path}") for path in sorted(present - set(items))
    ]
    for relative, item in items.items():
        path, data = f"{znodes.ROOT}/{relative}", znodes.encode_item(item)
        operations.append(SetData(path, data) if relative in present else Create(path, data))
    for batch in batches(operations):
        link.transact(batch)


def batches(operations: Sequence[Op]) -> list[list[Op]]:
    """Split the operations, in order, into transactions within ZooKeeper's 1 MiB limit."""
    found: list[list[Op]] = []
    remaining_bytes = 0
    for operation in operations:
        size_bytes = len(operation.path) + (
            len(operation.data) if isinstance(operation, Create | SetData) else 0
        )
        if not found or size_bytes > remaining_bytes or len(found[-1]) == BATCH_OPERATIONS:
            found.append([])
            remaining_bytes = BATCH_BYTES
        found[-1].append(operation)
        remaining_bytes -= size_bytes
    return found


def _journal(node: Node) -> Journal:
    try:
        return znodes.decode_journal(node.data)
    except BadZnode as error:
        raise RegistryRefused(str(error), hint=REPLACING) from error


def _raced() -> RegistryRefused:
    return RegistryRefused(
        "another process is writing to the registry at the same time",
        hint="republish from one broker at a time, and run the command again",
    )
