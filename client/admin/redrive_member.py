"""The consumer group member through which a redrive stores its progress.

The member joins `<group id>.redrive` and acks each dead letter that has been redriven. The group's
mode is `exclusive`, so a second concurrent redrive is rejected.

Before a batch is sent, the member reports the offset up to which dead letters may be sent
(`handed_end`). If the redrive is killed, the coordinator passes that offset to the next one as
`careful_until`.

The member commits offsets only for the partitions to be redriven, so it does not depend on the
leaders of the others.
"""

from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise

import msgspec

from ringlog.client.admin.dead_letter_topic import DeadLetterTopic, RedrivenOffsets
from ringlog.client.errors import (
    DeadlineExceeded,
    GroupTaken,
    RinglogError,
    UnknownMember,
    error_from,
    reworded,
)
from ringlog.client.network.operations import Steps, send_request
from ringlog.client.network.requests import AtLeader, Response
from ringlog.client.protocol.groups import (
    GROUPS_TOPIC,
    JOINING,
    LEAVING,
    NO_OFFSET,
    CommitOffsetsRequest,
    CommitOffsetsResponse,
    CommitPartition,
    FetchCommittedRequest,
    FetchCommittedResponse,
    GroupHeartbeatRequest,
    GroupHeartbeatResponse,
    GroupSettings,
    LedgerView,
    PartitionSet,
    SettlePartition,
    SettleRequest,
    SettleResponse,
    coordinator_partition,
)
from ringlog.client.protocol.messages import Message
from ringlog.storage.shell import shell_command

SESSION_MS = 30_000
HEARTBEAT_INTERVAL_MS = 5_000
"""A heartbeat is due after this many milliseconds without a request to the coordinator."""
JOIN_WAIT_MS = 200
MAX_WAIT_MS = 5_000
CLIENT_ID = "ringlog-redrive"
LARGE_BLOCKS = "-large"
"""Ends a generation in which no batch of a small block (`OLD_BLOCK`) is in doubt."""


class PartitionCheckpoint(msgspec.Struct, frozen=True):
    """The progress of earlier redrives in one dead-letter partition."""

    brought: RedrivenOffsets
    careful_until: int
    """A killed redrive may have sent dead letters below this offset, and ended a batch here."""


class RedriveMember:
    """The only member of a redrive group. Its methods are generators that yield requests."""

    def __init__(
        self,
        dlq: DeadLetterTopic,
        member_id: str,
        *,
        timeout_ms: int,
        clock: Callable[[], int],
        verb: str = "redrive",
    ) -> None:
        """Prepare a member that has not joined yet. `clock` returns monotonic ms."""
        self._dlq = dlq
        self._purpose = f"{verb} {dlq.name}"
        self._group_id = dlq.redrive_group
        self._member_id = member_id
        self._new_generation = member_id + LARGE_BLOCKS
        self._timeout_ms = timeout_ms
        self._clock = clock
        self._epoch = JOINING
        self._may_have_joined = False
        self._starts: Mapping[int, int] = {}
        self.generations: dict[int, str] = {}
        """A token for each partition that changes when the redrive group is reset or deleted.

        It is hashed into the producer id, so that dead letters redriven again after a reset are not
        dropped as duplicates.
        """
        self._ledgers: dict[int, LedgerView] = {}
        self._handed_ends: dict[int, int] = {}
        self._last_request_ms = clock()

    @property
    def is_heartbeat_due(self) -> bool:
        """Whether `wait` would send a heartbeat at once."""
        return self._clock() - self._last_request_ms >= HEARTBEAT_INTERVAL_MS

    def has_reported(self, number: int, handed_end: int) -> bool:
        """Return True if the last `ack` of a partition in this session had this `handed_end`."""
        return self._handed_ends.get(number) == handed_end

    def join(self, starts: Mapping[int, int]) -> Steps[list[PartitionCheckpoint]]:
        """Join the group, wait for all partitions and return the progress of each.

        `starts` holds the log start offset of each partition to be redriven.

        Raises:
            GroupTaken: Another redrive is running, or was killed and its session has not expired.
            DeadlineExceeded: Not all partitions were assigned in time.
        """
        self._starts, self._epoch, self._ledgers = starts, JOINING, {}
        self._handed_ends = {}
        until_ms = self._clock() + self._timeout_ms
        settings = GroupSettings(
            group_mode="exclusive", session_timeout_ms=SESSION_MS, dead_letter_topic=""
        )
        self._may_have_joined = (
            True  # set first, so that an interrupted join still leaves the group
        )
        try:
            yield from self._heartbeat(0, topics=[self._dlq.name], settings=settings)
        except RinglogError as error:
            self._may_have_joined = False
            if isinstance(error, GroupTaken):
                about = f"another redrive is using group {self._group_id!r}"
                hint = (
                    f"wait for it to finish; a killed redrive expires after {SESSION_MS // 1000} s"
                )
                raise reworded(error, about=about, hint=hint) from None
            raise
        while len(self._ledgers) < self._dlq.partitions:
            if self._clock() >= until_ms:
                raise DeadlineExceeded(
                    f"group {self._group_id!r} assigned only {len(self._ledgers)} of "
                    f"{self._dlq.partitions} partitions in time",
                    hint="inspect it with "
                    + shell_command("ringlog group describe", self._group_id),
                )
            yield from self._heartbeat(JOIN_WAIT_MS)
        numbers = list(range(self._dlq.partitions))
        yield from self._heartbeat(
            0, owned=[PartitionSet(self._dlq.name, self._dlq.topic_uuid, numbers)]
        )
        yield from self._commit_start_offsets()
        yield from self._load_generations()
        return [_checkpoint_of(self._ledgers[number]) for number in numbers]

    def rejoin(self) -> Steps[list[PartitionCheckpoint] | None]:
        """Join again and return the progress if the session has expired. Otherwise return None."""
        try:
            yield from self._heartbeat(0)
        except UnknownMember:
            return (yield from self.join(self._starts))
        return None

    def ack(self, number: int, offsets: Sequence[int], handed_end: int) -> Steps[None]:
        """Ack `offsets` as redriven, and report that offsets below `handed_end` may be sent."""
        row = SettlePartition(
            self._dlq.topic_uuid, number, ranges_of(offsets), [], handed_end=handed_end
        )
        body = SettleRequest(
            self._group_id, self._member_id, self._epoch, [row], purpose=self._purpose
        )
        self._handed_ends[number] = handed_end  # before a rejoin during the request can reset it
        response = yield from self._ask(body)
        (result,) = response.expect(SettleResponse).results
        if result.error is not None:
            raise error_from(result.error)

    def has_old_generation(self, number: int) -> bool:
        """Return True if a partition's generation began with small blocks (`OLD_BLOCK`)."""
        return not self.generations[number].endswith(LARGE_BLOCKS)

    def renew_generation(self, number: int) -> Steps[None]:
        """Replace the generation of a partition that has no batch in doubt. Its acks stay."""
        dlq = self._dlq
        row = CommitPartition(
            dlq.name, dlq.topic_uuid, number, 0, metadata=self._new_generation, only_forward=True
        )
        yield from self._commit([row], only_first=False)
        self.generations[number] = self._new_generation

    def wait(self, until_ms: int) -> Steps[None]:
        """Wait until `until_ms` (monotonic) in long-polling heartbeats.

        If that time has already passed, only send a heartbeat if one is due.
        """
        while (left_ms := until_ms - self._clock()) > 0:
            yield from self._heartbeat(min(left_ms, MAX_WAIT_MS))
        if (silent_ms := self._clock() - self._last_request_ms) >= HEARTBEAT_INTERVAL_MS:
            try:
                yield from self._heartbeat(0)
            except UnknownMember as error:
                raise DeadlineExceeded(
                    f"the redrive stalled for {silent_ms // 1000} s and its group session expired",
                    hint="run it again; each call of match or on_progress must return "
                    f"within {(SESSION_MS - HEARTBEAT_INTERVAL_MS) // 1000} s",
                ) from error

    def leave(self) -> Steps[None]:
        """Leave the group. A failed request is ignored, because the session then expires."""
        if self._may_have_joined:
            self._epoch = LEAVING
            yield from self._ask(self._heartbeat_request(0))

    def _commit_start_offsets(self) -> Steps[None]:
        rows = [
            CommitPartition(self._dlq.name, self._dlq.topic_uuid, number, start)
            for number, start in self._starts.items()
            if self._ledgers[number].committed == NO_OFFSET
        ]
        yield from self._commit(rows, only_first=True)

    def _load_generations(self) -> Steps[None]:
        """Load `generations` from the metadata of the committed offsets.

        Where an offset has no metadata yet, commit a new generation as its metadata.
        """
        response = yield from self._ask(FetchCommittedRequest(self._group_id, [self._dlq.name]))
        found = [
            row
            for row in response.expect(FetchCommittedResponse).partitions
            if row.topic_uuid == self._dlq.topic_uuid
        ]
        self.generations = {row.partition: row.metadata or self._new_generation for row in found}
        rows = [
            CommitPartition(
                row.topic, row.topic_uuid, row.partition, row.offset, metadata=self._new_generation
            )
            for row in found
            if not row.metadata and row.partition in self._starts
        ]
        yield from self._commit(rows, only_first=False)

    def _commit(self, rows: list[CommitPartition], *, only_first: bool) -> Steps[None]:
        if not rows:
            return
        body = CommitOffsetsRequest(
            self._group_id, self._member_id, self._epoch, rows, only_first=only_first
        )
        response = yield from self._ask(body)
        results = response.expect(CommitOffsetsResponse).results
        for row, result in zip(rows, results, strict=True):
            if result.error is not None:
                raise error_from(result.error)
            if result.ledger is not None:
                self._ledgers[row.partition] = result.ledger

    def _heartbeat(
        self,
        wait_ms: int,
        *,
        topics: list[str] | None = None,
        settings: GroupSettings | None = None,
        owned: list[PartitionSet] | None = None,
    ) -> Steps[None]:
        body = self._heartbeat_request(wait_ms, topics=topics, settings=settings, owned=owned)
        response = (yield from self._ask(body)).expect(GroupHeartbeatResponse)
        self._epoch = response.member_epoch
        for grant in response.assignment or ():
            if grant.ledger is not None and grant.topic_uuid == self._dlq.topic_uuid:
                self._ledgers[grant.partition] = grant.ledger

    def _heartbeat_request(
        self,
        wait_ms: int,
        *,
        topics: list[str] | None = None,
        settings: GroupSettings | None = None,
        owned: list[PartitionSet] | None = None,
    ) -> GroupHeartbeatRequest:
        return GroupHeartbeatRequest(
            self._group_id,
            self._member_id,
            self._epoch,
            CLIENT_ID,
            wait_ms,
            topics,
            settings,
            owned,
        )

    def _ask(self, body: Message) -> Steps[Response]:
        route = AtLeader(GROUPS_TOPIC, coordinator_partition(self._group_id))
        response = yield from send_request(route, body, timeout_ms=self._timeout_ms)
        self._last_request_ms = self._clock()
        return response


def ranges_of(offsets: Sequence[int]) -> list[int]:
    """Convert ascending offsets to half-open ranges, flattened as `[start, end, ...]`."""
    flat: list[int] = []
    for before, offset in pairwise([-2, *offsets]):
        if offset != before + 1:
            flat += (offset, offset)
        flat[-1] = offset + 1
    return flat


def _checkpoint_of(ledger: LedgerView) -> PartitionCheckpoint:
    redriven = RedrivenOffsets(max(0, ledger.committed), tuple(ledger.settled))
    return PartitionCheckpoint(redriven, ledger.careful_until)
