"""Committed offsets of one group as they are named, while this broker coordinates it.

Owns which ones members may name, and the question how far a partition goes before one is taken,
of a member or an administrator, that lies behind all that is known of it. Must not know verdicts
(`broker.groups.ack_handler`), nor how a leader makes sure of its end.

Invariants:
    CE1 An offset is stored only where the log of its partition reaches it. One behind the end
        would pass over records to come, and nobody would ever hear of them.
    CE2 What is known of an end may be old: an offset is refused on the word of the leader alone,
        asked after it was named. Where no leader gives it the member is told why, and to ask again;
        but not where the partition is damaged, which waiting does not mend.
    CE3 What hinders one partition does not hinder the others of the request, and each row of the
        answer says what became of it. A request that is to be sent again is refused as a whole.
    CE4 An offset is stored with the epoch of the end that it was held against, or a later one that
        is known by then: else a change of leaders would look like a loss
        (`broker.groups.truncation`).
"""

from collections.abc import Callable, Iterable, Mapping
from functools import partial

from ringlog.broker.groups.admin import reset
from ringlog.broker.groups.context import Desk
from ringlog.broker.groups.heartbeats import Attendance
from ringlog.broker.groups.log_ends import NewEnd, NewEnds
from ringlog.broker.groups.state.assignors import PartitionKey
from ringlog.broker.groups.truncation import Rewinds
from ringlog.broker.runtime.interface import Reply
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
    CommitOffsetsRequest,
    CommitOffsetsResponse,
    CommitPartition,
    CommitResult,
)
from ringlog.client.protocol.leader_epochs import NO_EPOCH
from ringlog.client.protocol.messages import Done


class Commits:
    """See the module."""

    def __init__(
        self,
        desk: Desk,
        attendance: Attendance,
        rewinds: Rewinds,
        on_moved: Callable[[Iterable[PartitionKey]], None],
    ) -> None:
        """`on_moved` is told where offsets have moved: there may be records to hand out."""
        self._desk = desk
        self._attendance = attendance
        self._group = attendance.group
        self._on_moved = on_moved
        self._rewinds = rewinds
        self._waiting: set[Reply] = set()

    def commit(self, request: CommitOffsetsRequest, reply: Reply) -> None:
        """A member moves committed offsets, or sets the first ones."""
        self._attendance.check(request.member_id, request.member_epoch)
        asked = {
            (row.topic_uuid, row.partition): row.topic
            for row in request.partitions
            if self._is_far(request, row)
        }
        # Of a first offset the refusal is in its row, and a redrive does not ask again.
        go_on = partial(self._commit, request, reply)
        self._with_ends(reply, asked, go_on, is_patient=request.only_first)

    def reset(self, request: ResetGroupRequest, reply: Reply) -> None:
        """An administrator moves those of a topic; whoever reads it is told."""
        # What is refused anyway waits for nobody.
        reset(self._desk, request, self._group, lambda _key: NO_EPOCH)
        asked = {
            (request.topic_uuid, row.partition): request.topic
            for row in request.partitions
            if self._is_beyond((request.topic_uuid, row.partition), row.offset)
        }
        self._with_ends(reply, asked, partial(self._reset, request, reply), is_patient=False)

    def drop(self, error: BrokerError) -> None:
        """Answer everybody who waits with `error`."""
        waiting, self._waiting = self._waiting, set()
        for reply in waiting:
            reply.fail(error)

    def _with_ends(
        self,
        reply: Reply,
        asked: Mapping[PartitionKey, str],
        go_on: Callable[[NewEnds], None],
        *,
        is_patient: bool,
    ) -> None:
        """Go on once leaders have told where partitions, named with their topics, end."""

        def told(ends: NewEnds) -> None:
            if reply in self._waiting:
                self._waiting.remove(reply)
                try:
                    go_on(ends)
                except BrokerError as error:
                    reply.fail(error)

        if not asked:
            go_on({})
            return
        self._waiting.add(reply)
        self._desk.ends.ask_anew(asked, told, is_patient=is_patient)

    def _is_beyond(self, key: PartitionKey, offset: int) -> bool:
        """Whether an offset lies behind all that is known of its partition."""
        ends = self._desk.ends.known(key)
        return offset > (0 if ends is None else ends.high_watermark)

    def _is_far(self, request: CommitOffsetsRequest, row: CommitPartition) -> bool:
        """Whether that is so of an offset that counts."""
        key = (row.topic_uuid, row.partition)
        ledger = self._group.ledgers.get(key)
        if request.only_first and ledger is not None and ledger.has_begun:
            return False
        if not self._is_beyond(key, row.offset):
            return False
        try:
            self._check(request, row)
        except BrokerError:
            return False  # it is refused for that, whatever the end
        return True

    def _reset(self, request: ResetGroupRequest, reply: Reply, ends: NewEnds) -> None:
        if damage := next(filter(None, map(_damage_in, ends.values())), None):
            raise damage  # before any that is silent: that would be waited for in vain
        for row in request.partitions:
            key = (request.topic_uuid, row.partition)
            _refuse_beyond(request.topic, key, row.offset, ends)
            self._rewinds.follow(key)
            if self._group.ledger(key).parking and not self._is_told(ends, key):
                # These outlive the reset, and would pass for records of its epoch.
                self._rewinds.catch_up([key])
                raise _silent(request.topic, row.partition, ends[key])
        commands, keys = reset(self._desk, request, self._group, partial(self._epoch_of, ends))
        self._attendance.change_ledgers(commands, keys)
        self._desk.answer(reply, Done())
        self._on_moved(keys)

    def _commit(self, request: CommitOffsetsRequest, reply: Reply, ends: NewEnds) -> None:
        self._rewinds.hear(request.member_id, request.member_epoch, request.partitions)
        self._attendance.check(request.member_id, request.member_epoch)
        if not request.only_first:
            # Nothing is stored yet, and the client sends all of it again by itself.
            for row in request.partitions:
                key = (row.topic_uuid, row.partition)
                if not (self._is_told(ends, key) or _damage_in(ends[key])):
                    raise _silent(row.topic, row.partition, ends[key])
        results = [self._commit_one(request, row, ends) for row in request.partitions]
        self._desk.answer(reply, CommitOffsetsResponse(results))
        self._on_moved((row.topic_uuid, row.partition) for row in request.partitions)

    def _is_told(self, ends: NewEnds, key: PartitionKey) -> bool:
        """Whether its end is, if that was asked, and the ledger has followed that leader (RW1)."""
        if key not in ends:
            return True
        end, epoch = ends[key], self._group.ledger(key).log_epoch
        return isinstance(end, NewEnd) and (epoch == NO_EPOCH or end.epoch <= epoch)

    def _epoch_of(self, ends: NewEnds, key: PartitionKey) -> int:
        """See CE4."""
        end, ledger, known = ends.get(key), self._group.ledger(key), self._desk.ends.epoch(key)
        if isinstance(end, NewEnd):
            return end.epoch if known is None or end.epoch == NO_EPOCH else max(end.epoch, known)
        return ledger.log_epoch if ledger.has_begun or known is None else known

    def _commit_one(
        self, request: CommitOffsetsRequest, row: CommitPartition, ends: NewEnds
    ) -> CommitResult:
        key = (row.topic_uuid, row.partition)
        ledger, epoch = self._group.ledger(key), self._epoch_of(ends, key)
        try:
            self._check(request, row)
            self._rewinds.refuse_lost(row)
            _refuse_beyond(row.topic, key, row.offset, ends)
            if request.only_first:
                commands = ledger.begin(row.offset, row.leader_epoch, log_epoch=epoch)
            else:
                # What retention has passed meanwhile is no way back.
                known = self._desk.ends_for(ledger)
                log_start = (
                    0 if known is None or row.is_seek else min(known.log_start, ledger.committed)
                )
                offset = max(row.offset, ledger.committed if row.only_forward else log_start)
                commands = ledger.commit(
                    offset, row.leader_epoch, row.metadata, keeps=True, log_epoch=epoch
                )
            first = self._group.meet(row.topic, self._desk.topics()[row.topic])
            self._desk.change(self._attendance.group_id, [*first, *commands])
        except NotLeader:
            raise  # the client asks the next coordinator for all of it: to repeat a row is harmless
        except BrokerError as error:
            return CommitResult(None, error.info())
        return CommitResult(self._group.ledger(key).view(self._desk.log.now_ms()))

    def _check(self, request: CommitOffsetsRequest, row: CommitPartition) -> None:
        """Raise where the member may not speak for a partition, or there is none."""
        if self._group.settings.group_mode != "shared":
            key, name = (row.topic_uuid, row.partition), f"{row.topic}-{row.partition}"
            member_id, epoch = request.member_id, request.member_epoch
            self._group.membership.check_owner(member_id, epoch, key, name=name)
        elif not request.only_first:
            raise InvalidRequest(
                "members of mode `shared` commit no offsets: others hold records below them",
                hint="ack each record, or commit() without offsets; reset_group moves the group",
            )
        shape = self._desk.topics().get(row.topic)
        if shape is None or shape.topic_uuid != row.topic_uuid:
            raise FencedMember(
                f"topic {row.topic!r} was deleted or made again",
                hint="its offsets begin anew: subscribe again",
            )
        if not 0 <= row.partition < shape.partitions:
            raise UnknownPartition(
                f"topic {row.topic!r} has no partition {row.partition}",
                hint=f"it has {shape.partitions}",
            )


def _refuse_beyond(topic: str, key: PartitionKey, offset: int, ends: NewEnds) -> None:
    """Raise OffsetOutOfRange behind an end that was asked for, or why nobody told it."""
    end = ends.get(key, NewEnd(offset, NO_EPOCH))
    if isinstance(end, ErrorInfo):
        raise _damage_in(end) or _silent(topic, key[1], end)
    if offset > end.offset:
        raise OffsetOutOfRange(
            f"offset {offset} of {topic}-{key[1]} lies behind its end, {end.offset}",
            hint=f"name one up to {end.offset}: records to come would be passed over",
        )


def _damage_in(end: NewEnd | ErrorInfo) -> BrokerError | None:
    if isinstance(end, ErrorInfo) and end.code == ErrorCode.PARTITION_DAMAGED:
        return error_from(end)
    return None


def _silent(topic: str, partition: int, end: NewEnd | ErrorInfo) -> Busy:
    why = f": {end.cause}" if isinstance(end, ErrorInfo) else ""
    return Busy(
        f"the leader of {topic}-{partition} does not say how far its log goes{why}",
        hint="try again; see ringlog cluster status for the partition",
    )
