"""The one member of a redrive's own group: it joins, keeps what was brought back, and leaves.

Owns what is said to the coordinator. Must not know letters. Its calls are steps
(`client.network.operations`).

Invariants:
    RM1 It is alone: the group's mode is `exclusive`, so of two redrives the second is refused.
    RM2 Before a letter is sent, the coordinator has been told that it may be (`handed_end`): a
        redrive that is killed leaves behind how far it may have come (`Kept.careful_until`).
    RM3 It asks nothing of the leaders of partitions that it is not to work on.
"""

from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise

import msgspec

from ringlog.client.admin.dead_letter_topic import Brought, LetterBox
from ringlog.client.errors import (
    DeadlineExceeded,
    GroupTaken,
    RinglogError,
    UnknownMember,
    error_from,
    reworded,
)
from ringlog.client.network.operations import Steps, ask
from ringlog.client.network.requests import Answer, AtLeader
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

SESSION_MS = 30_000
SILENCE_MS = 5_000
"""It is heard of at least this often."""
JOIN_WAIT_MS = 200
LONGEST_WAIT_MS = 5_000
CLIENT_ID = "ringlog-redrive"


class Kept(msgspec.Struct, frozen=True):
    """What is known of one partition."""

    brought: Brought
    careful_until: int
    """Letters below may have been sent by a redrive that was killed; it ended a batch there."""


class RedriveMember:
    """See the module."""

    def __init__(
        self, box: LetterBox, member_id: str, *, timeout_ms: int, clock: Callable[[], int]
    ) -> None:
        """Nothing is asked yet; `clock`: monotonic ms."""
        self._box = box
        self._group_id = box.redrive_group
        self._member_id = member_id
        self._timeout_ms = timeout_ms
        self._clock = clock
        self._epoch = JOINING
        self._may_be_in = False
        self._starts: Mapping[int, int] = {}
        self.marks: dict[int, str] = {}
        """By partition: tells this life of its ledger from those that were reset or deleted."""
        self._ledgers: dict[int, LedgerView] = {}
        self._heard_ms = clock()

    def join(self, starts: Mapping[int, int]) -> Steps[list[Kept]]:
        """Come in, hold every partition; `starts`: where the letters begin in those to work on.

        Raises:
            GroupTaken: another redrive is under way, or was killed less than a session ago.
            DeadlineExceeded: not every partition was granted in time.
        """
        self._starts, self._epoch, self._ledgers = starts, JOINING, {}
        until_ms = self._clock() + self._timeout_ms
        settings = GroupSettings(
            group_mode="exclusive", session_timeout_ms=SESSION_MS, dead_letter_topic=""
        )
        self._may_be_in = True  # also if this is interrupted before its answer
        try:
            yield from self._beat(0, topics=[self._box.name], settings=settings)
        except RinglogError as error:
            self._may_be_in = False
            if isinstance(error, GroupTaken):
                about = f"another redrive holds group {self._group_id!r}"
                hint = f"let it end; one that was killed is gone after {SESSION_MS // 1000} s"
                raise reworded(error, about=about, hint=hint) from None
            raise
        while len(self._ledgers) < self._box.partitions:
            if self._clock() >= until_ms:
                raise DeadlineExceeded(
                    f"group {self._group_id!r} was granted {len(self._ledgers)} of "
                    f"{self._box.partitions} partitions",
                    hint=f"look with ringlog group describe {self._group_id}",
                )
            yield from self._beat(JOIN_WAIT_MS)
        numbers = list(range(self._box.partitions))
        yield from self._beat(
            0, owned=[PartitionSet(self._box.name, self._box.topic_uuid, numbers)]
        )
        yield from self._begin()
        yield from self._mark()
        return [_kept(self._ledgers[number]) for number in numbers]

    def rejoin(self) -> Steps[list[Kept] | None]:
        """Come in again, if a long wait for a leader has cost the session. None: it has not."""
        try:
            yield from self._beat(0)
        except UnknownMember:
            return (yield from self.join(self._starts))
        return None

    def settle(self, number: int, offsets: Sequence[int], handed_end: int) -> Steps[bool]:
        """Keep that these letters were brought back; those below `handed_end` may be next.

        Returns:
            Whether so much is open that nothing more is taken behind it.
        """
        row = SettlePartition(
            self._box.topic_uuid, number, ranges_of(offsets), [], handed_end=handed_end
        )
        body = SettleRequest(self._group_id, self._member_id, self._epoch, [row])
        answer = yield from self._ask(body)
        (result,) = answer.expect(SettleResponse).results
        if result.error is not None:
            raise error_from(result.error)
        return result.is_full

    def wait(self, until_ms: int) -> Steps[None]:
        """Stay until then (monotonic ms), at the coordinator; at least say that it is alive."""
        while (left_ms := until_ms - self._clock()) > 0:
            yield from self._beat(min(left_ms, LONGEST_WAIT_MS))
        if (silent_ms := self._clock() - self._heard_ms) >= SILENCE_MS:
            try:
                yield from self._beat(0)
            except UnknownMember as error:
                raise DeadlineExceeded(
                    f"the redrive stood still for {silent_ms // 1000} s, and has lost its turn",
                    hint=f"run it again; a call of match or on_progress has "
                    f"{(SESSION_MS - SILENCE_MS) // 1000} s",
                ) from error

    def leave(self) -> Steps[None]:
        """Go. What does not reach the coordinator does not matter: the session ends by itself."""
        if self._may_be_in:
            self._epoch = LEAVING
            yield from self._ask(self._body(0))

    def _begin(self) -> Steps[None]:
        rows = [
            CommitPartition(self._box.name, self._box.topic_uuid, number, start)
            for number, start in self._starts.items()
            if self._ledgers[number].committed == NO_OFFSET
        ]
        yield from self._commit(rows, only_first=True)

    def _mark(self) -> Steps[None]:
        """Learn `marks`. Each is the metadata of an offset: the id of who found none there."""
        answer = yield from self._ask(FetchCommittedRequest(self._group_id, [self._box.name]))
        found = [
            row
            for row in answer.expect(FetchCommittedResponse).partitions
            if row.topic_uuid == self._box.topic_uuid
        ]
        self.marks = {row.partition: row.metadata or self._member_id for row in found}
        rows = [
            CommitPartition(
                row.topic, row.topic_uuid, row.partition, row.offset, metadata=self._member_id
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
        answer = yield from self._ask(body)
        results = answer.expect(CommitOffsetsResponse).results
        for row, result in zip(rows, results, strict=True):
            if result.error is not None:
                raise error_from(result.error)
            if result.ledger is not None:
                self._ledgers[row.partition] = result.ledger

    def _beat(
        self,
        wait_ms: int,
        *,
        topics: list[str] | None = None,
        settings: GroupSettings | None = None,
        owned: list[PartitionSet] | None = None,
    ) -> Steps[None]:
        body = self._body(wait_ms, topics=topics, settings=settings, owned=owned)
        answer = (yield from self._ask(body)).expect(GroupHeartbeatResponse)
        self._epoch = answer.member_epoch
        for grant in answer.assignment or ():
            if grant.ledger is not None and grant.topic_uuid == self._box.topic_uuid:
                self._ledgers[grant.partition] = grant.ledger

    def _body(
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

    def _ask(self, body: Message) -> Steps[Answer]:
        route = AtLeader(GROUPS_TOPIC, coordinator_partition(self._group_id))
        answer = yield from ask(route, body, timeout_ms=self._timeout_ms)
        self._heard_ms = self._clock()
        return answer


def ranges_of(offsets: Sequence[int]) -> list[int]:
    """Ascending offsets as flat ranges."""
    flat: list[int] = []
    for before, offset in pairwise([-2, *offsets]):
        if offset != before + 1:
            flat += (offset, offset)
        flat[-1] = offset + 1
    return flat


def _kept(ledger: LedgerView) -> Kept:
    brought = Brought(max(0, ledger.committed), tuple(ledger.settled))
    return Kept(brought, ledger.careful_until)
