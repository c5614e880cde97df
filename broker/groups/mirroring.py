"""Exports the progress of groups on a primary site, and imports it on a standby or after a move.

Only finished records are copied: the committed offset and the acked ranges above it. Records that
wait for a retry or for their dead letter count as unfinished, so the other site delivers them again
and starts counting their attempts anew. A group's pause and what it knows of its outputs are copied
with its progress.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import chain

from msgspec.structs import replace

from ringlog.broker.groups.context import CoordinatorContext
from ringlog.broker.groups.coordinator import GroupCoordinator
from ringlog.broker.groups.heartbeats import HeartbeatHandler
from ringlog.broker.groups.shards import MAX_KAFKA_ID_BYTES, is_kafka_group_id
from ringlog.broker.groups.state.commands import (
    NATIVE,
    Command,
    GroupAltered,
    GroupMade,
    GroupPaused,
    GroupResumed,
    Settled,
)
from ringlog.broker.groups.state.group import Group, finished_in
from ringlog.broker.groups.state.settings import Settings, altered
from ringlog.broker.runtime.interface import Reply
from ringlog.client.errors import BrokerError, GroupNotEmpty, InvalidGroup, InvalidRequest
from ringlog.client.group.offset_ranges import RangeSet
from ringlog.client.protocol.groups import coordinator_partition
from ringlog.client.protocol.leader_epochs import NO_EPOCH
from ringlog.client.protocol.mirror import (
    MAX_SETTLED,
    ExportGroupsResponse,
    GroupNotes,
    GroupProgress,
    ImportGroupsRequest,
)

KEEP_ALIVE_MS = 60_000
"""How often an imported group, which has no members, restarts its idle time."""


def export_groups(
    context: CoordinatorContext,
    is_mirrored: Callable[[str], object],
    group_ids: list[str] | None,
    reply: Reply,
) -> None:
    """Reply with the progress of a coordinator's groups in the mirrored topics.

    Each group is read in one turn of the reactor, after leadership has been confirmed.
    """
    rows: list[GroupProgress] = []
    imported: dict[str, bool] = {}
    transactional: dict[str, bool] = {}

    def read_groups() -> Iterator[int]:
        for group_id in context.groups if group_ids is None else sorted(set(group_ids)):
            if (group := context.groups.outline(group_id)) is None:
                continue
            names = {*group.first_seen, *group.topic_names()} & context.topics().keys()
            if group.is_mirrored:
                imported[group_id] = all(map(is_mirrored, names))
            found = _export_group(context, group_id, group, names, is_mirrored)
            if group.has_transactions and found:
                transactional[group_id] = bool(group.held)
            rows.extend(found)
            yield len(found)

    def on_read(error: BrokerError | None) -> None:
        if error is not None:
            reply.fail(error)
            return
        recorded = context.groups.deletions
        deleted = {one: recorded[one].was_mirrored for one in group_ids or () if one in recorded}
        response = ExportGroupsResponse(rows, imported, deleted, transactional)
        context.reply_after_commit(reply, response)

    def on_confirmed(error: BrokerError | None) -> None:
        if error is None:
            context.run_in_slices(read_groups(), on_read)
        else:
            reply.fail(error)

    context.log.confirm(on_confirmed)


def _export_group(
    context: CoordinatorContext,
    group_id: str,
    group: Group,
    names: set[str],
    is_mirrored: Callable[[str], object],
) -> list[GroupProgress]:
    """Return the rows of one group, which reads the topics `names`."""
    topics = context.topics()
    finished = context.groups.finished(group_id)
    progress = partial(
        GroupProgress,
        group_id,
        group.settings.wire(),
        share_from_start=group.settings.share_from_start,
        overridden_rate=group.settings.overridden_rate,
    )
    rows = []
    for name in filter(is_mirrored, names):
        for number in range(topics[name].partitions):
            key = (topics[name].topic_uuid, number)
            if key in finished or group.is_added_later(name, key):
                offset, metadata, settled = finished.get(key, (0, "", []))
                first, later = settled[:MAX_SETTLED], settled[MAX_SETTLED:]
                rows.append(progress(name, *key, offset, metadata, first, later_settled=later))
    # Without topics, a group may be one that each site runs by itself, such as Kafka Connect's.
    is_shared = group.is_mirrored or not (group.membership or group.settings == Settings())
    if not rows and (any(map(is_mirrored, names)) if names else is_shared):
        rows.append(progress("", b"", 0, 0, "", []))
    notes = GroupNotes(group.wire_pause(), group.outputs, group.new_outputs)
    for row in {row.topic: row for row in reversed(rows)}.values():  # a copy may omit any topic
        row.notes = notes
    return rows


def prune_groups(
    coordinator: GroupCoordinator,
    pruned: Mapping[str, list[tuple[str, int]]],
    is_mirrored: Callable[[str], object],
) -> None:
    """Delete each group's offsets in mirrored topics, except in the listed partitions."""
    context, topics = coordinator.context, coordinator.context.topics()
    for group_id, kept in pruned.items():
        if (group := context.groups.get(group_id)) is None:
            continue
        names = {*group.first_seen, *group.topic_names()} & topics.keys()
        heartbeats = coordinator.handlers_of(group_id).heartbeats
        if group.is_mirrored and group.membership.protocol == NATIVE:
            for member_id in list(group.membership.members):  # left over from before a switch
                heartbeats.remove_member(member_id)
        if not kept and not group.membership and all(map(is_mirrored, names)):
            coordinator.delete_group(group_id, "the primary site no longer has it")
            continue
        wanted = set(kept)
        keys = {
            (topics[name].topic_uuid, number)
            for name in filter(is_mirrored, names)
            for number in range(topics[name].partitions)
            if (name, number) not in wanted
        }
        with_offsets = {key for key in keys if group.ledger(key).has_offset}
        context.change(group_id, group.delete_offsets(with_offsets))


def import_groups(coordinator: GroupCoordinator, request: ImportGroupsRequest) -> None:
    """Store the progress in a request. Progress that is already stored is not logged again."""
    context = coordinator.context
    for row in _known_rows(context, request):
        if _is_idle_with(context, row):
            continue
        heartbeats = coordinator.handlers_of(row.group_id, create=True).heartbeats
        group = heartbeats.group
        if group.membership.protocol == NATIVE:
            # They are left over from before a switch, and would delay the switch back.
            for member_id in list(group.membership.members):
                heartbeats.remove_member(member_id)
        context.change(row.group_id, _group_changes(group, row))
        _store_notes(coordinator, row, group, may_resume=True)
        # A group that makes no progress becomes idle here too, unless that would delete it.
        has_moved = _store_progress(context, heartbeats, row)
        if has_moved or context.deletes_idle_groups or not row.topic:
            _keep_alive(context, row.group_id, group)


def _is_idle_with(context: CoordinatorContext, row: GroupProgress) -> bool:
    """Return True if the row changes nothing in an idle group, which can then stay packed."""
    groups = context.groups
    group = groups.outline(row.group_id)
    if group is None or context.deletes_idle_groups or not groups.is_idle(row.group_id):
        return False
    if _note_changes(group, row, may_resume=True):
        return False
    key = (row.topic_uuid, row.partition)
    ledger = group.ledgers.get(key)  # until the next expiry pass packs the group
    if ledger and row.window:
        return False  # `_store_window` compares without copying all ranges for each row
    stored = finished_in(ledger) if ledger else groups.finished(row.group_id).get(key)
    if stored and row.window:
        first, last = (bisect_right(stored.settled, edge) for edge in row.window)
        # An odd index is inside a range, which is then included whole, and so differs.
        stored = stored._replace(settled=stored.settled[first - first % 2 : last + last % 2])
    is_same = stored == (row.offset, row.metadata, row.settled)
    return is_same and not _group_changes(group, row)


def _keep_alive(context: CoordinatorContext, group_id: str, group: Group) -> None:
    since_ms = group.empty_since_ms
    if since_ms is not None and context.log.now_ms() - since_ms > KEEP_ALIVE_MS:
        context.restart_idle_time(group_id)


def load_group(
    coordinator: GroupCoordinator, request: ImportGroupsRequest, topics: set[str]
) -> None:
    """Store an imported group's progress in `topics`. It stays an ordinary, writable group."""
    context = coordinator.context
    checked: set[str] = set()
    for row in _known_rows(context, request):
        if not is_kafka_group_id(row.group_id):
            raise InvalidGroup(
                f"the group id {row.group_id[:255]!r} must have 1 to {MAX_KAFKA_ID_BYTES} bytes"
            )
        context.check_writable(row.group_id, context.groups.get(row.group_id), topics)
        if request.only_checks and context.groups.get(row.group_id) is None:
            continue
        heartbeats = coordinator.handlers_of(row.group_id, create=True).heartbeats
        group = heartbeats.group
        if row.group_id not in checked and any(map(heartbeats.restore_hold.is_read, topics)):
            raise GroupNotEmpty(
                f"group {row.group_id!r} has members that already read these topics here",
                hint="stop them if the group should get the source's offsets",
            )
        checked.add(row.group_id)
        if request.only_checks:
            continue
        _load_settings(context, heartbeats, row)
        if not group.membership or row.topic in group.membership.subscribed():
            _store_notes(coordinator, row, group, may_resume=False)  # a pause made here stays
        _keep_alive(context, row.group_id, group)
        _store_progress(context, heartbeats, row)


def _load_settings(
    context: CoordinatorContext, heartbeats: HeartbeatHandler, row: GroupProgress
) -> None:
    """Give a group its settings, unless it has members that do not wait for this topic."""
    group = heartbeats.group
    new = _settings_of(row, group.settings)
    if group.membership:
        new = replace(new, group_mode=group.settings.group_mode)  # it cannot change under them
    if new == group.settings:
        return
    if not group.membership or row.topic in group.membership.subscribed():
        context.change(row.group_id, [GroupAltered(new)])
        heartbeats.on_altered()


def _known_rows(
    context: CoordinatorContext, request: ImportGroupsRequest
) -> Iterator[GroupProgress]:
    """Yield the rows whose partition exists, or that have none. Raises InvalidRequest."""
    for row in request.rows:
        bounds = [row.offset, *row.settled]
        is_ordered = len(bounds) % 2 == 1 and bounds == sorted(set(bounds))
        if row.window and is_ordered:
            begin, end = row.window
            is_ordered = bool(row.settled) and begin < row.settled[0] and row.settled[-1] <= end
        is_here = coordinator_partition(row.group_id) == request.partition
        if not is_here or not is_ordered or row.later_settled:
            raise InvalidRequest(f"the progress of group {row.group_id[:255]!r} is malformed")
        shape = context.topics().get(row.topic)
        is_known = shape and shape.topic_uuid == row.topic_uuid
        if not row.topic or (shape and is_known and 0 <= row.partition < shape.partitions):
            yield row


def _store_progress(
    context: CoordinatorContext, heartbeats: HeartbeatHandler, row: GroupProgress
) -> bool:
    """Store a row's progress, and return True if that changed anything."""
    if (shape := context.topics().get(row.topic)) is None:
        return False
    if row.window:
        return _store_window(context, heartbeats, row, *row.window)
    key = (row.topic_uuid, row.partition)
    ledger = heartbeats.group.ledger(key)
    stored = (ledger.committed, ledger.metadata, ledger.settled.flat())
    if stored != (row.offset, row.metadata, row.settled) or ledger.retries:
        commands = heartbeats.group.register_topic(row.topic, shape)
        commands += ledger.commit(row.offset, NO_EPOCH, row.metadata)
        commands += [Settled(*key, row.settled)] if row.settled else []
        heartbeats.change_ledgers(commands, [key])
        return True
    return False


def _store_window(
    context: CoordinatorContext,
    heartbeats: HeartbeatHandler,
    row: GroupProgress,
    begin: int,
    end: int,
) -> bool:
    """Like `_store_progress`, but keep the ranges outside [begin, end).

    The primary can be lost between two rows of a partition. So a row never takes back a finished
    record, unless the group itself has gone back in the row's offset or window.
    """
    key = (row.topic_uuid, row.partition)
    ledger = heartbeats.group.ledger(key)
    stored = list(ledger.settled.parts(max(begin, row.offset), end))
    is_same_commit = (ledger.committed, ledger.metadata) == (row.offset, row.metadata)
    if is_same_commit and list(chain(*stored)) == row.settled and not ledger.retries:
        return False
    wanted = RangeSet(row.settled)
    only_adds = (
        ledger.committed <= row.offset
        and all(wanted.covers(*one) for one in stored)
        and not ledger.retries
    )
    outside: list[int] = []
    if not only_adds:  # only a commit that clears all ranges can remove one
        above = row.offset + 1
        outside += chain(*ledger.settled.parts(above, begin))
        outside += chain(*ledger.settled.parts(end, ledger.settled.end))
    commands = heartbeats.group.register_topic(row.topic, context.topics()[row.topic])
    commands += ledger.commit(row.offset, NO_EPOCH, row.metadata, keeps=only_adds)
    heartbeats.change_ledgers([*commands, Settled(*key, row.settled)], [key])
    for at in range(0, len(outside), MAX_SETTLED):
        context.change(row.group_id, [Settled(*key, outside[at : at + MAX_SETTLED])])
    return True


def _settings_of(row: GroupProgress, defaults: Settings) -> Settings:
    settings = altered(defaults, row.settings)
    if row.overridden_rate is not None:
        # This needs no feature level: a broker of 0.14.0 forgets it, and keeps the current rate.
        settings = replace(settings, overridden_rate=row.overridden_rate)
    if row.share_from_start is None:
        return settings
    return replace(settings, share_from_start=row.share_from_start)


def _group_changes(group: Group, row: GroupProgress) -> list[Command]:
    # The mode cannot change under Kafka members, which stay until their next heartbeat.
    settings = group.settings if group.membership else _settings_of(row, Settings())
    if settings != group.settings or not group.is_mirrored:
        return [GroupMade(settings, is_mirrored=True)]
    return []


def _store_notes(
    coordinator: GroupCoordinator, row: GroupProgress, group: Group, *, may_resume: bool
) -> None:
    if commands := _note_changes(group, row, may_resume=may_resume):
        coordinator.context.change(row.group_id, commands)
        coordinator.on_pause_changed(row.group_id)


def _note_changes(group: Group, row: GroupProgress, *, may_resume: bool) -> list[Command]:
    if (notes := row.notes) is None:
        return []
    commands: list[Command] = []
    if (notes.outputs, notes.new_outputs) != (group.outputs, group.new_outputs):
        commands.append(GroupAltered(group.settings, notes.outputs, notes.new_outputs))
    has_kafka_member = any(one.kafka for one in group.membership.members.values())
    if notes.pause and notes.pause != group.wire_pause() and not has_kafka_member:
        commands.append(GroupPaused(*notes.pause))
    elif group.pause and not notes.pause and may_resume:
        commands.append(GroupResumed())
    return commands
