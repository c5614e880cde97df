"""A small in-memory group coordinator whose failures can be scripted.

It implements just enough of the protocol to exercise a member. The real coordinator's decisions are
tested separately.
"""

from collections import Counter

from ringlog.client.errors import BrokerError, Busy, FencedMember, UnknownMember
from ringlog.client.group.offset_ranges import holds
from ringlog.client.protocol.group_admin import (
    DescribeGroupRequest,
    DescribeGroupResponse,
    MemberDescription,
)
from ringlog.client.protocol.groups import (
    END_ISOLATION,
    FAILING,
    JOINING,
    LEAVING,
    NO_OFFSET,
    REJECT,
    RELEASED,
    Acquired,
    AcquireRequest,
    AcquireResponse,
    CommitOffsetsRequest,
    CommitOffsetsResponse,
    CommitResult,
    CommittedPartition,
    FetchCommittedRequest,
    FetchCommittedResponse,
    Grant,
    GroupHeartbeatRequest,
    GroupHeartbeatResponse,
    GroupSettings,
    LedgerView,
    PartitionSet,
    PrepareGroupRequest,
    PrepareGroupResponse,
    Retry,
    SettlePartition,
    SettleRequest,
    SettleResponse,
    SettleResult,
)
from ringlog.client.protocol.messages import Message

UUID = b"u" * 16
BACKOFF_MS = 500
Place = tuple[str, int]


class Ledger:
    """The group's progress in one partition."""

    def __init__(self) -> None:
        self.committed = NO_OFFSET
        self.settled: set[int] = set()
        self.retries: dict[int, int] = {}
        """The next attempt number of each failed offset."""
        self.wait_ms: dict[int, int] = {}
        """The remaining backoff that a new owner sees, by offset."""
        self.parked: list[int] = []
        self.reasons: list[str] = []
        self.acks: Counter[int] = Counter()
        self.careful_until = 0
        self.alone: list[int] = []
        self.isolation_size = 1
        """The size of an isolation batch. A retry is always isolated alone."""
        self.keeps_care = False
        self.handed_end = 0
        self.leased: dict[int, str] = {}

    def settle(self, row: SettlePartition, max_attempts: int) -> SettleResult:
        retries: list[Retry] = []
        parking: list[int] = []
        for start, end in zip(row.acked[::2], row.acked[1::2], strict=True):
            for offset in range(start, end):
                self.acks[offset] += 1
                self.done(offset)
        for failure in row.failed:
            for offset in range(failure.start, failure.end):
                attempt = self.retries.get(offset, 1)
                self.leased.pop(offset, None)
                if failure.kind == RELEASED:
                    continue
                if failure.attempt == attempt:
                    self.reasons.append(failure.reason)
                    attempt += 1
                if failure.kind == REJECT or attempt > max_attempts:
                    self.parked.append(offset)
                    self.done(offset)
                    parking += (offset, offset + 1)
                else:
                    self.retries[offset] = attempt
                    wait_ms = BACKOFF_MS if failure.delay_ms < 0 else failure.delay_ms
                    retries.append(Retry(offset, offset + 1, attempt, wait_ms))
        self.handed_end = row.handed_end
        alone_end = NO_OFFSET
        if row.alone >= 0:
            self.alone.append(row.alone)
            most = 1 if row.alone in self.retries else self.isolation_size
            alone_end = min(row.alone + most, self.careful_until)
        if row.alone == END_ISOLATION and not self.keeps_care:
            self.careful_until = 0
        result = SettleResult(self.committed, retries, parking, is_full=False, alone_end=alone_end)
        result.keeps_care = self.keeps_care
        return result

    def done(self, offset: int) -> None:
        self.retries.pop(offset, None)
        self.leased.pop(offset, None)
        if offset >= self.committed:
            self.settled.add(offset)
        while self.committed in self.settled:
            self.settled.remove(self.committed)
            self.committed += 1

    def view(self) -> LedgerView:
        settled = [edge for offset in sorted(self.settled) for edge in (offset, offset + 1)]
        retries = [
            Retry(one, one + 1, attempt, self.wait_ms.get(one, 0))
            for one, attempt in sorted(self.retries.items())
        ]
        return LedgerView(self.committed, -1, settled, retries, [], self.careful_until)


class Joined:
    """The coordinator's view of one member."""

    def __init__(self, request: GroupHeartbeatRequest) -> None:
        self.epoch = 1
        self.acquires: dict[int, AcquireRequest] = {}
        self.topics = request.topics or []
        self.owned: set[Place] = set()
        """The partitions that the member reported as owned."""
        self.maybe_owned: set[Place] = set()
        """The partitions that the member may believe it owns."""
        self.last_assignment: set[Place] | None = None
        """The last assignment sent to the member."""


class Coordinator:
    """The coordinator of a single group."""

    def __init__(self, topics: dict[str, int], **settings: object) -> None:
        self.topics = topics
        values = {
            "group_mode": "ordered",
            "retry_order": "continue",
            "max_attempts": 4,
            "ack_timeout_ms": 30_000,
            "max_processing_ms": 300_000,
            "session_timeout_ms": 10_000,
            **settings,
        }
        self.settings = GroupSettings(**values)  # type: ignore[arg-type]  # keyword settings
        self.members: dict[str, Joined] = {}
        self.ledgers: dict[Place, Ledger] = {}
        self.pinned: dict[Place, str] | None = None
        """A fixed mapping from partition to member id that overrides round-robin assignment."""
        self.refusal: BrokerError | None = None
        """The error to return for every heartbeat."""
        self.busy_partitions: set[int] = set()
        """The partitions whose acks are refused with a retriable error."""
        self.settle_errors: list[BrokerError] = []
        """The errors to return for the next partitions in settle requests."""
        self.commit_errors: dict[int, BrokerError] = {}
        """The errors to return for explicit commits, by partition."""
        self.missing = False
        """Whether the `__groups` topic has not been created yet."""
        self.newer: set[Place] = set()
        """The partitions that were created after the group started."""
        self.full: set[Place] = set()
        self.ends: dict[Place, int] = {}
        self.prepared: list[PrepareGroupRequest] = []
        self.requests: list[Message] = []
        self.owners_seen: list[dict[Place, set[str]]] = []

    def ledger(self, partition: int = 0, topic: str = "t") -> Ledger:
        return self.ledgers.setdefault((topic, partition), Ledger())

    def reset(self, offset: int, partition: int = 0) -> None:
        """Reset a partition to `offset` and grant it again to its current owner."""
        ledger = self.ledger(partition)
        ledger.committed = offset
        ledger.settled.clear()
        ledger.retries.clear()
        for member in self.members.values():
            member.owned.discard(("t", partition))
            member.last_assignment = None

    def target(self) -> dict[Place, str]:
        if self.pinned is not None:
            return self.pinned
        ids = sorted(self.members)
        places = [(topic, one) for topic in self.topics for one in range(self.topics[topic])]
        return {place: ids[turn % len(ids)] for turn, place in enumerate(places)} if ids else {}

    def owners(self) -> dict[Place, set[str]]:
        """Return the members that may believe they own each partition."""
        found: dict[Place, set[str]] = {}
        for member_id, member in self.members.items():
            for place in member.maybe_owned:
                found.setdefault(place, set()).add(member_id)
        return found

    def serve(self, body: Message) -> Message | BrokerError | None:
        """Return the response to a request, or None to keep it waiting as a long poll."""
        self.requests.append(body)
        match body:
            case GroupHeartbeatRequest():
                return self.heartbeat(body)
            case SettleRequest():
                return self.settle(body)
            case CommitOffsetsRequest():
                return self.commit(body)
            case AcquireRequest():
                return self.acquire(body)
            case FetchCommittedRequest():
                rows = [
                    CommittedPartition(topic, UUID, number, one.committed, -1, "")
                    for (topic, number), one in self.ledgers.items()
                    if one.committed >= 0
                ]
                return FetchCommittedResponse(rows)
            case PrepareGroupRequest():
                self.prepared.append(body)
                self.missing = False
                return PrepareGroupResponse([])
            case _:
                assert isinstance(body, DescribeGroupRequest), body
                return self.describe(body)

    def describe(self, body: DescribeGroupRequest) -> Message:
        """Return the group's state and each member's partitions."""
        rows = [
            MemberDescription(
                name,
                "",
                one.epoch,
                one.topics,
                [PartitionSet(t, UUID, [n]) for t, n in one.maybe_owned],
                0,
            )
            for name, one in self.members.items()
        ]
        is_stable = self.owners() == {place: {name} for place, name in self.target().items()}
        state = "stable" if is_stable else "reconciling"
        return DescribeGroupResponse(body.group_id, state, self.settings, rows, [], 1, "ok", "", "")

    def nothing_new(self, body: Message) -> Message:
        """Return the empty response for a long poll that has timed out."""
        if isinstance(body, AcquireRequest):
            return AcquireResponse([])
        assert isinstance(body, GroupHeartbeatRequest), "no other request long-polls"
        return self.heartbeat_response(self.members[body.member_id], None)

    def heartbeat(self, body: GroupHeartbeatRequest) -> Message | BrokerError | None:
        if self.refusal is not None:
            return self.refusal
        if body.member_epoch in {LEAVING, FAILING}:
            self.members.pop(body.member_id, None)
            return self.heartbeat_response(Joined(body), None)
        if body.member_epoch == JOINING:
            assert body.settings is not None, "a join request carries the settings"
            self.members.setdefault(body.member_id, Joined(body))
        member = self.members.get(body.member_id)
        if member is None:
            return UnknownMember("its session expired")
        if body.topics is not None:
            member.topics = body.topics
        if body.owned is not None:
            member.owned = {(one.topic, number) for one in body.owned for number in one.partitions}
            member.maybe_owned &= member.owned | self.given(body.member_id, member)
        given = self.given(body.member_id, member)
        if body.owned is None and given == member.last_assignment and body.wait_ms > 0:
            return None
        member.last_assignment = given
        member.maybe_owned |= given
        member.epoch += 1
        self.owners_seen.append(self.owners())
        return self.heartbeat_response(member, given)

    def given(self, member_id: str, member: Joined) -> set[Place]:
        """Return the member's target partitions that no other member may still own."""
        shared = self.settings.group_mode == "shared"
        others = {
            place
            for other_id, other in self.members.items()
            if other_id != member_id
            for place in other.maybe_owned
        }
        places = {place for place, owner in self.target().items() if shared or owner == member_id}
        mine = {place for place in places if place[0] in member.topics}
        return mine if shared else mine - others

    def heartbeat_response(
        self, member: Joined, given: set[Place] | None
    ) -> GroupHeartbeatResponse:
        grants = None
        if given is not None:
            grants = [
                Grant(
                    topic,
                    UUID,
                    number,
                    member.epoch,
                    None if (topic, number) in member.owned else self.ledger(number, topic).view(),
                    from_start=(topic, number) in self.newer,
                )
                for topic, number in sorted(given)
            ]
        return GroupHeartbeatResponse(member.epoch, 3_000, self.settings, grants)

    def settle(self, body: SettleRequest) -> Message | BrokerError:
        if body.member_id not in self.members:
            return UnknownMember("its session expired")
        results = []
        for row in body.partitions:
            place = ("t", row.partition)
            error = self.settle_errors.pop(0) if self.settle_errors else None
            if row.acked and row.partition in self.busy_partitions:
                error = Busy("its leader has not reported its end offset")
            if place not in self.members[body.member_id].maybe_owned:
                error = FencedMember("it is another's")
            ledger = self.ledger(row.partition)
            if error is not None:
                results.append(SettleResult(ledger.committed, [], [], False, error.info()))
                continue
            result = ledger.settle(row, self.settings.max_attempts or 4)
            result.is_full = place in self.full
            results.append(result)
        return SettleResponse(results)

    def commit(self, body: CommitOffsetsRequest) -> Message:
        results = []
        for row in body.partitions:
            ledger = self.ledger(row.partition, row.topic)
            error = None if body.only_first else self.commit_errors.get(row.partition)
            if error is not None:
                results.append(CommitResult(None, error.info()))
                continue
            if not body.only_first or ledger.committed == NO_OFFSET:
                ledger.committed = row.offset
                ledger.settled.clear()
                ledger.retries.clear()
            results.append(CommitResult(ledger.view()))
        return CommitOffsetsResponse(results)

    def _is_newest(self, body: AcquireRequest) -> bool:
        """Return True if no later acquire request has replaced this one.

        A new request also releases the leases that it does not list, so that they are sent again.
        """
        asked = self.members[body.member_id].acquires
        if id(body) not in asked:
            asked[id(body)] = body
            in_flight = {row.partition: row.ranges for row in body.held or ()}
            for (_, number), ledger in self.ledgers.items():
                ledger.leased = {
                    at: who
                    for at, who in ledger.leased.items()
                    if who != body.member_id or holds(in_flight.get(number, []), at)
                }
        return next(reversed(asked)) == id(body)

    def acquire(self, body: AcquireRequest) -> Message | BrokerError | None:
        if body.member_id not in self.members:
            return UnknownMember("its session expired")
        if not self._is_newest(body):
            return AcquireResponse([])
        ranges: list[Acquired] = []
        left = body.max_records
        for (topic, number), end in self.ends.items():
            ledger = self.ledger(number, topic)
            for offset in range(max(0, ledger.committed), end):
                if ledger.committed == NO_OFFSET or not left or (UUID, number) in body.paused:
                    break
                if offset in ledger.settled or offset in ledger.leased:
                    continue
                ledger.leased[offset] = body.member_id
                left -= 1
                attempt = ledger.retries.get(offset, 1)
                last = ranges[-1] if ranges else None
                if last is not None and (last.partition, last.end, last.attempt) == (
                    number,
                    offset,
                    attempt,
                ):
                    last.end += 1
                else:
                    ranges.append(Acquired(topic, UUID, number, offset, offset + 1, attempt))
        return AcquireResponse(ranges) if ranges else None
