"""Handles the explicit offset commits and offset resets of one group.

- An offset is stored only if the partition's log reaches it. An offset beyond the end would
  silently skip future records. Kafka clients may commit one, as in Kafka. It belongs to no leader
  epoch until the log reaches it.
- The cached end offset may be stale, so an offset is rejected only after asking the leader. If no
  leader responds, the member gets a retriable error. A damaged partition gives a permanent error
  instead, because waiting does not repair it.
- Each partition of a commit succeeds or fails separately. A request that the client should retry is
  rejected as a whole.
- An offset is stored with the leader epoch of the end offset that it was checked against, or with a
  later known epoch. Otherwise `broker.groups.truncation` would mistake a leader change for lost
  records.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import partial

from ringlog.broker.groups.admin import reset
from ringlog.broker.groups.context import CoordinatorContext
from ringlog.broker.groups.heartbeats import HeartbeatHandler
from ringlog.broker.groups.log_ends import LatestEnd, LatestEnds
from ringlog.broker.groups.state.assignors import PartitionKey
from ringlog.broker.groups.state.holds import hold_offset
from ringlog.broker.groups.truncation import TruncationHandler
from ringlog.broker.runtime.interface import Reply
from ringlog.client.admin.dead_letter_topic import dead_letter_topic_name
from ringlog.client.errors import (
    BrokerError,
    Busy,
    ErrorCode,
    ErrorInfo,
    FencedMember,
    InvalidRequest,
    NotLeader,
    OffsetOutOfRange,
    UnknownPartition,
    error_from,
)
from ringlog.client.protocol.group_admin import ResetGroupRequest
from ringlog.client.protocol.groups import (
    JOINING,
    CommitOffsetsRequest,
    CommitOffsetsResponse,
    CommitPartition,
    CommitResult,
)
from ringlog.client.protocol.leader_epochs import NO_EPOCH
from ringlog.client.protocol.messages import Done

_NO_MEMBER = JOINING
"""The member epoch of a Kafka client's commit. A native commit with it fails its member check."""

_Transaction = tuple[int, int]
"""A producer id and the number of its transaction."""


class OffsetCommitHandler:
    """Validates and stores the offsets that members commit and administrators reset."""

    def __init__(
        self,
        context: CoordinatorContext,
        heartbeats: HeartbeatHandler,
        truncation: TruncationHandler,
        on_moved: Callable[[Iterable[PartitionKey]], None],
    ) -> None:
        """Create the handler. `on_moved` receives the partitions whose offsets have moved."""
        self._context = context
        self._heartbeats = heartbeats
        self._group = heartbeats.group
        self._on_moved = on_moved
        self._truncation = truncation
        self._waiting: dict[Reply, None] = {}

    def commit(self, request: CommitOffsetsRequest, reply: Reply) -> None:
        """Commit a member's offsets, or set initial offsets if `only_first` is set."""
        self._check_writable(row.topic for row in request.partitions)
        self._heartbeats.check(request.member_id, request.member_epoch)
        asked = self._ends_to_ask(request)
        # Initial offsets fail per partition and a redrive does not retry them, so wait for an
        # election.
        proceed = partial(self._commit, request, reply)
        self._with_ends(reply, asked, proceed, wait_for_election=request.only_first)

    def commit_for_kafka(
        self,
        rows: list[CommitPartition],
        reply: Reply,
        check: Callable[[], None],
        transaction: _Transaction | None = None,
    ) -> None:
        """Commit offsets for a Kafka client, which need not own the partitions or be a member.

        `check` runs just before the offsets are stored, and may raise BrokerError to prevent that.
        With a `transaction`, the offsets are held until it commits.
        """
        self._check_writable(row.topic for row in rows)
        request = CommitOffsetsRequest(self._heartbeats.group_id, "", _NO_MEMBER, rows)
        keys = [(row.topic_uuid, row.partition) for row in rows]

        def store(ends: LatestEnds) -> None:
            check()
            for key in keys:
                self._truncation.follow_epoch(key)
            self._store(request, reply, ends, transaction)

        def look_up_ends() -> None:
            self._with_ends(reply, self._ends_to_ask(request), store, wait_for_election=False)

        # Without members, nobody has watched these partitions for leader changes.
        self._waiting[reply] = None
        self._truncation.catch_up(keys, partial(self._resume, reply, look_up_ends))

    def reset(self, request: ResetGroupRequest, reply: Reply) -> None:
        """Reset the group's offsets in one topic and notify the affected members."""
        self._check_writable([request.topic])
        # Validate first, so that an invalid request does not wait for leaders.
        reset(self._context, request, self._heartbeats, lambda _key: NO_EPOCH)
        asked = {
            (request.topic_uuid, row.partition): request.topic
            for row in request.partitions
            if self._is_beyond((request.topic_uuid, row.partition), row.offset)
            or self._lacks_copies_end(request.topic, (request.topic_uuid, row.partition))
        }
        self._with_ends(reply, asked, partial(self._reset, request, reply), wait_for_election=False)

    def drop(self, error: BrokerError) -> None:
        """Fail all waiting requests with `error`."""
        waiting, self._waiting = self._waiting, {}
        for reply in waiting:
            reply.fail(error)

    def _check_writable(self, topics: Iterable[str]) -> None:
        self._context.check_writable(self._heartbeats.group_id, self._group, topics)

    def _with_ends(
        self,
        reply: Reply,
        asked: Mapping[PartitionKey, str],
        proceed: Callable[[LatestEnds], None],
        *,
        wait_for_election: bool,
    ) -> None:
        """Fetch the end offsets of the partitions in `asked`, then call `proceed` with them."""

        def on_result(ends: LatestEnds) -> None:
            self._resume(reply, partial(proceed, ends))

        if not asked:
            proceed({})
            return
        self._waiting[reply] = None
        self._context.ends.fetch_latest(asked, on_result, wait_for_election=wait_for_election)

    def _resume(self, reply: Reply, proceed: Callable[[], None]) -> None:
        """Continue a waiting request, unless `drop` has failed it."""
        if reply in self._waiting:
            del self._waiting[reply]
            try:
                proceed()
            except BrokerError as error:
                reply.fail(error)

    def _ends_to_ask(self, request: CommitOffsetsRequest) -> dict[PartitionKey, str]:
        return {
            (row.topic_uuid, row.partition): row.topic
            for row in request.partitions
            if self._needs_latest_end(request, row)
        }

    def _is_beyond(self, key: PartitionKey, offset: int) -> bool:
        """Return True if `offset` is beyond the partition's cached high watermark."""
        ends = self._context.ends.known(key)
        return offset > (0 if ends is None else ends.high_watermark)

    def _may_have_copies(self, topic: str) -> bool:
        """Return False if no redrive can have stored copies for this group in a topic."""
        setting = self._group.settings.dead_letter_topic
        name = dead_letter_topic_name(setting, topic, self._heartbeats.group_id)
        return name in self._context.topics()

    def _lacks_copies_end(self, topic: str, key: PartitionKey) -> bool:
        return self._context.ends.known(key) is None and self._may_have_copies(topic)

    def _copies_end(self, ends: LatestEnds, topic: str, key: PartitionKey) -> int:
        """Return an offset below which the copies of earlier redrives are, or 0 without any."""
        if not self._may_have_copies(topic):
            return 0
        if isinstance(end := ends.get(key), LatestEnd):
            return end.offset
        return self._context.known_end_offset(self._group.ledger(key))

    def _needs_latest_end(self, request: CommitOffsetsRequest, row: CommitPartition) -> bool:
        """Return True if a commit would be stored but is beyond the cached high watermark."""
        key = (row.topic_uuid, row.partition)
        ledger = self._group.ledgers.get(key)
        if request.only_first and ledger is not None and ledger.has_offset:
            return False
        is_start = request.only_first and self._lacks_copies_end(row.topic, key)
        if not (is_start or self._is_beyond(key, row.offset)):
            return False
        try:
            self._check(request, row)
        except BrokerError:
            return False  # it will be rejected regardless of the end offset
        return True

    def _reset(self, request: ResetGroupRequest, reply: Reply, ends: LatestEnds) -> None:
        if damage := next(filter(None, map(_damage_in, ends.values())), None):
            raise damage  # report this first, since retrying other errors would not help
        for row in request.partitions:
            key = (request.topic_uuid, row.partition)
            _check_within_log(request.topic, key, row.offset, ends)
            self._truncation.follow_epoch(key)
            if self._group.ledger(key).parking and not self._has_usable_end(ends, key):
                # Pending dead letters survive the reset and would be attributed to its leader
                # epoch.
                self._truncation.catch_up([key])
                raise _end_unknown_error(request.topic, row.partition, ends[key])
        commands, keys = reset(
            self._context,
            request,
            self._heartbeats,
            partial(self._epoch_of, ends),
            partial(self._copies_end, ends, request.topic),
        )
        self._context.restart_idle_time(self._heartbeats.group_id)
        self._heartbeats.change_ledgers(commands, keys)
        self._context.reply_after_commit(reply, Done())
        self._on_moved(keys)

    def _commit(self, request: CommitOffsetsRequest, reply: Reply, ends: LatestEnds) -> None:
        self._truncation.fence_stale_reader(
            request.member_id, request.member_epoch, request.partitions
        )
        self._heartbeats.check(request.member_id, request.member_epoch)
        self._store(request, reply, ends)

    def _store(
        self,
        request: CommitOffsetsRequest,
        reply: Reply,
        ends: LatestEnds,
        transaction: _Transaction | None = None,
    ) -> None:
        if not request.only_first:
            # Nothing is stored yet, so it is safe to make the client retry the whole request.
            for row in request.partitions:
                key = (row.topic_uuid, row.partition)
                if not (self._has_usable_end(ends, key) or _damage_in(ends[key])):
                    raise _end_unknown_error(row.topic, row.partition, ends[key])
        results = [self._commit_one(request, row, ends, transaction) for row in request.partitions]
        self._context.reply_after_commit(reply, CommitOffsetsResponse(results))
        self._on_moved((row.topic_uuid, row.partition) for row in request.partitions)

    def _has_usable_end(self, ends: LatestEnds, key: PartitionKey) -> bool:
        """Return True if no end offset was requested, or a usable one was received.

        An end offset is usable once the ledger has been checked for truncation against its leader.
        """
        if key not in ends:
            return True
        end, epoch = ends[key], self._group.ledger(key).log_epoch
        return isinstance(end, LatestEnd) and (epoch == NO_EPOCH or end.epoch <= epoch)

    def _epoch_of(self, ends: LatestEnds, key: PartitionKey) -> int:
        """Return the leader epoch to store with a partition's new offset."""
        end, ledger, known = ends.get(key), self._group.ledger(key), self._context.ends.epoch(key)
        if isinstance(end, LatestEnd):
            return end.epoch if known is None or end.epoch == NO_EPOCH else max(end.epoch, known)
        return ledger.log_epoch if ledger.has_offset or known is None else known

    def _commit_one(
        self,
        request: CommitOffsetsRequest,
        row: CommitPartition,
        ends: LatestEnds,
        transaction: _Transaction | None,
    ) -> CommitResult:
        key = (row.topic_uuid, row.partition)
        ledger, epoch = self._group.ledger(key), self._epoch_of(ends, key)
        try:
            self._check(request, row)
            self._truncation.reject_stale_commit(row)
            end, is_kafka = ends.get(key), request.member_epoch == _NO_MEMBER
            if is_kafka and isinstance(end, LatestEnd) and row.offset > end.offset:
                epoch = NO_EPOCH
            else:
                _check_within_log(row.topic, key, row.offset, ends)
            if request.only_first:
                copies_end = self._copies_end(ends, row.topic, key)
                commands = ledger.begin(
                    row.offset, row.leader_epoch, log_epoch=epoch, copies_end=copies_end
                )
            elif transaction is not None:
                commands = [hold_offset(*transaction, row, epoch)]
            else:
                # Do not move the committed offset back into records that retention has deleted.
                known = self._context.ends_for(ledger)
                log_start = (
                    0 if known is None or row.is_seek else min(known.log_start, ledger.committed)
                )
                offset = max(row.offset, ledger.committed if row.only_forward else log_start)
                # A member that seeks back may seek forward again without reading the originals.
                # So it skips only the copies that the group has finished.
                commands = ledger.commit(
                    offset,
                    row.leader_epoch,
                    row.metadata,
                    keeps=True,
                    log_epoch=epoch,
                    copies_end=0 if row.is_seek else None,
                )
            first = self._group.register_topic(row.topic, self._context.topics()[row.topic])
            self._context.change(self._heartbeats.group_id, [*first, *commands])
        except NotLeader:
            raise  # the client resends everything to the next coordinator, which is harmless
        except BrokerError as error:
            return CommitResult(None, error.info())
        return CommitResult(self._group.ledger(key).view(self._context.log.now_ms()))

    def _check(self, request: CommitOffsetsRequest, row: CommitPartition) -> None:
        """Raise an error if the partition does not exist or the member may not commit for it."""
        is_native = request.member_epoch != _NO_MEMBER
        if is_native and self._group.settings.group_mode != "shared":
            key, name = (row.topic_uuid, row.partition), f"{row.topic}-{row.partition}"
            member_id, epoch = request.member_id, request.member_epoch
            self._group.membership.check_owner(member_id, epoch, key, name=name)
        elif is_native and not request.only_first:
            raise InvalidRequest(
                "offsets cannot be committed in shared mode, because other members may "
                "hold earlier records",
                hint="ack each record or call commit(records); use reset_group to move the group",
            )
        shape = self._context.topics().get(row.topic)
        if shape is None or shape.topic_uuid != row.topic_uuid:
            raise FencedMember(
                f"topic {row.topic!r} was deleted or recreated",
                hint="its old offsets no longer apply; subscribe again",
            )
        if not 0 <= row.partition < shape.partitions:
            raise UnknownPartition(
                f"topic {row.topic!r} has no partition {row.partition}",
                hint=f"its partition count is {shape.partitions}",
            )


def _check_within_log(topic: str, key: PartitionKey, offset: int, ends: LatestEnds) -> None:
    """Raise an error if `offset` is beyond the fetched end offset, or the lookup failed."""
    end = ends.get(key, LatestEnd(offset, NO_EPOCH))
    if isinstance(end, ErrorInfo):
        raise _damage_in(end) or _end_unknown_error(topic, key[1], end)
    if offset > end.offset:
        raise OffsetOutOfRange(
            f"offset {offset} is beyond the end offset of {topic}-{key[1]}, which is {end.offset}",
            hint=f"use an offset up to {end.offset}; a higher one would skip future records",
        )


def _damage_in(end: LatestEnd | ErrorInfo) -> BrokerError | None:
    if isinstance(end, ErrorInfo) and end.code == ErrorCode.PARTITION_DAMAGED:
        return error_from(end)
    return None


def _end_unknown_error(topic: str, partition: int, end: LatestEnd | ErrorInfo) -> Busy:
    why = f": {end.cause}" if isinstance(end, ErrorInfo) else ""
    return Busy(
        f"the leader of {topic}-{partition} has not reported its end offset{why}",
        hint="retry, and check the partition with ringlog cluster status",
    )
