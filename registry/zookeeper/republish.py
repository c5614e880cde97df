"""Writing what a broker knows into a registry that was wiped or put back.

Owns that procedure. Must not know when it is asked for.

Invariants:
    RP1 Until its last transaction the registry stays what it was to every broker, wiped or put
        back; that transaction is decided by the journal's znode version. So it may be cut off
        anywhere and repeated.
    RP2 It never replaces a registry that knows more, or another cluster's.
    RP3 It raises the controller epoch first: a controller of the old registry changes nothing.
"""

from collections.abc import Sequence
from typing import Final

import msgspec

from ringlog.registry.errors import RegistryRefused
from ringlog.registry.zookeeper import resync, znodes
from ringlog.registry.zookeeper.bootstrap import FEATURE_LEVEL, read_identity
from ringlog.registry.zookeeper.connection import Node, Reason, Rejected, ZooKeeperLink
from ringlog.registry.zookeeper.local_cache import KeptRegistry
from ringlog.registry.zookeeper.resync import Known, Verdict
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
    link: ZooKeeperLink, kept: KeptRegistry, stamp: str, *, epoch: int
) -> tuple[KeptRegistry, int]:
    """Write `kept` as the next version; what is known then, and the journal's znode version.

    `epoch` is the highest controller epoch this broker has seen.

    Raises:
        RegistryRefused: see RP2; or the registry was not lost; or somebody else writes it.
        LinkLost: no answer; call again after a look.
    """
    if link.chroot:
        link.make_chroot()
    link.sync("/")
    identity = read_identity(link)
    cluster_id = None if identity is None else identity.cluster_id
    node = link.get(znodes.TOPICS)
    _check(kept, cluster_id, None if node is None or cluster_id is None else _journal(node))
    try:
        _write_frame(link, kept.feature_level or FEATURE_LEVEL, epoch)
        node = link.get(znodes.TOPICS)
        if node is None:
            raise _raced()
        _write_items(link, kept)
        journal = kept.journal.extended(stamp, ())
        data = znodes.encode(znodes.TOPICS, journal)
        last: list[Op] = [SetData(znodes.TOPICS, data, node.version)]
        if cluster_id is None:
            last.append(Create(znodes.CLUSTER_ID, znodes.encode_cluster_id(kept.cluster_id)))
        version = link.transact(last)[0]
    except Rejected as error:
        raise _raced() from error
    state = msgspec.structs.replace(kept.state, version=journal.version)
    return msgspec.structs.replace(kept, state=state, journal=journal), version


def _check(kept: KeptRegistry, cluster_id: str | None, journal: Journal | None) -> None:
    known = Known(kept.cluster_id, kept.state.version, kept.journal.stamp)
    judgement = resync.judge(known, cluster_id, journal)
    if judgement.verdict is Verdict.WIPED:
        return
    if judgement.verdict is Verdict.FOREIGN:
        raise RegistryRefused(judgement.why, hint="correct the addresses or path of --zookeeper")
    if judgement.verdict is Verdict.ROLLED_BACK:
        assert journal is not None
        if journal.version <= kept.state.version:
            return
    raise RegistryRefused(
        "the registry is not behind this broker: what it holds would be lost",
        hint="ringlog cluster status shows which broker knows most; if all of them are wrong, "
        "remove /ringlog with zkCli.sh (deleteall) and republish from the right one",
    )


def _write_frame(link: ZooKeeperLink, feature_level: int, epoch: int) -> None:
    """Make what is absent of the fixed nodes, without the cluster id, and raise the epoch."""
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
        last = 0  # whatever stood there, the epoch this broker has seen is a floor
    raised = EpochNode(FORMAT, max(last, epoch, 0) + 1, -1)
    data = znodes.encode(znodes.CONTROLLER_EPOCH, raised)
    link.transact([SetData(znodes.CONTROLLER_EPOCH, data, node.version)])


def _write_items(link: ZooKeeperLink, kept: KeptRegistry) -> None:
    items = znodes.state_items(kept.state)
    present: set[str] = set()
    for folder in ("topics", "deleted"):
        listed = link.children(f"{znodes.ROOT}/{folder}")
        names = [] if listed is None else listed[0]
        present |= {f"{folder}/{name}" for name in names if znodes.is_item(f"{folder}/{name}")}
    operations: list[Op] = [
        Delete(f"{znodes.ROOT}/{path}") for path in sorted(present - set(items))
    ]
    for relative, item in items.items():
        path, data = f"{znodes.ROOT}/{relative}", znodes.encode_item(item)
        operations.append(SetData(path, data) if relative in present else Create(path, data))
    for batch in batches(operations):
        link.transact(batch)


def batches(operations: Sequence[Op]) -> list[list[Op]]:
    """Operations in order, in transactions that ZooKeeper takes (1 MiB each)."""
    found: list[list[Op]] = []
    room_bytes = 0
    for operation in operations:
        size_bytes = len(operation.path) + (
            len(operation.data) if isinstance(operation, Create | SetData) else 0
        )
        if not found or size_bytes > room_bytes or len(found[-1]) == BATCH_OPERATIONS:
            found.append([])
            room_bytes = BATCH_BYTES
        found[-1].append(operation)
        room_bytes -= size_bytes
    return found


def _journal(node: Node) -> Journal:
    try:
        return znodes.decode_journal(node.data)
    except BadZnode as error:
        raise RegistryRefused(
            str(error), hint="remove /ringlog with zkCli.sh (deleteall), then republish"
        ) from error


def _raced() -> RegistryRefused:
    return RegistryRefused(
        "somebody else writes the registry at the same time",
        hint="let one broker at a time republish; run it again",
    )
