"""A simulated application that consumes as a member of a group.

The application takes records, spends time on each one and acknowledges it. Eventually it closes or
crashes. The group, fetch and acknowledgement code underneath is the production code. Every
acknowledgement that the consumer accepts is reported to the checker within the same event.
"""

import random
from collections import deque
from collections.abc import Callable, Sequence
from enum import Enum, auto

from ringlog.client.consumer.config import ConsumerConfig
from ringlog.client.consumer.core import Reader
from ringlog.client.consumer.group_operations import Group
from ringlog.client.consumer.record_decoder import HandOut
from ringlog.client.fetch.fetcher import BehindEnd, Fetcher
from ringlog.client.fetch.io_driver import FetchAgent
from ringlog.client.fetch.prefetch import Ahead
from ringlog.client.group.member import GroupCore
from ringlog.client.group.membership import Member, MemberState
from ringlog.client.group.poll_timeout import Listing
from ringlog.client.protocol.groups import ACK_TIMEOUT, GIVEN_BACK
from ringlog.client.protocol.messages import EARLIEST
from ringlog.client.record import Record
from ringlog.client.runtime.backoff import Backoff
from ringlog.storage.types import TopicPartition
from ringlog.tools.simulator.cluster.client_process import ClientProcess
from ringlog.tools.simulator.cluster.events import Kind
from ringlog.tools.simulator.cluster.group_invariants import GroupJudge
from ringlog.tools.simulator.cluster.group_model import Key
from ringlog.tools.simulator.raft.violation import Broken

GOODBYE_US = 6_000_000
POLL_RECORDS = 20


class Fate(Enum):
    """The application's reaction to a record. `SILENCE` means that it never acknowledges."""

    ACK = auto()
    NACK = auto()
    REJECT = auto()
    SILENCE = auto()
    DEATH = auto()


class Habits(Enum):
    """Whether the application polls or iterates, and in which order it processes a poll."""

    POLL = auto()
    POLL_SHUFFLED = auto()
    ITERATE = auto()


class _Consumer(Reader):
    """The production acknowledgement methods, wired to a simulated client."""

    def __init__(self, client: ClientProcess, config: ConsumerConfig, rng: random.Random) -> None:
        group = config.group
        assert group is not None, "the consumer must have a group"
        self._client = client.as_client
        self._config = config
        self._fetcher = config.fetcher(client.config, rng)
        self._agent = FetchAgent(
            client.as_client, self._fetcher, max_wait_ms=config.fetch_max_wait_ms
        )
        ranges = config.ranges_fetcher(client.config, rng)
        self._ahead = Ahead()
        self._known_topics, self._topic_uuids = {}, {}
        member = Member(
            group.group_id,
            client.place,
            group.settings,
            new_id=lambda: rng.randbytes(16).hex(),
            backoff=Backoff(client.config.retry_backoff_ms, client.config.retry_backoff_max_ms),
            rng=rng,
        )
        self.core = GroupCore(
            member,
            self._fetcher,
            ranges,
            reset_ms=EARLIEST,
            request_timeout_ms=client.config.request_timeout_ms,
        )
        self._marks = self.core.held
        self._agent.finders.append(ranges)
        self._group = Group(client.as_client, self._agent, self.core, self._ahead, self._check_open)
        client.attach(self._group.driver)
        client.attach(self._agent)
        self.sources: Sequence[tuple[Fetcher, HandOut]] = [
            (fetcher, HandOut(fetcher, self._agent.changed, None, None))
            for fetcher in (ranges, self._fetcher)
        ]
        self.ahead = self.core.stock.ahead = self._ahead

    def _check_open(self) -> None:
        """Skip the check for a closed consumer, which the simulation does not need."""

    def nudge(self) -> None:
        """Wake the group agent, as the polling thread of a real consumer does."""
        assert self._group is not None, "the consumer must have a group"
        self._group.driver.nudge()


class GroupMember:
    """One group member and the application that drives it.

    Attributes:
        client: The process that the member runs in.
        is_gone: Whether that process has exited.
    """

    def __init__(
        self,
        client: ClientProcess,
        config: ConsumerConfig,
        judge: GroupJudge,
        rng: random.Random,
        *,
        topics: dict[str, tuple[bytes, int]],
        habits: Habits,
        fate: Callable[[Record], Fate],
        busy_us: int,
        on_gone: Callable[["GroupMember"], None],
    ) -> None:
        """Create the member and start joining the group.

        Args:
            client: A process for this member alone.
            config: The consumer settings, which must include a group.
            judge: The checker that receives the member's acknowledgements.
            rng: A random generator for this member alone.
            topics: The UUID and partition count of each subscribed topic, by name.
            habits: How the application takes records.
            fate: Decides the outcome of each record.
            busy_us: The mean processing time of a record.
            on_gone: Called once, when the process exits.
        """
        self.client = client
        self.is_gone = False
        self._judge = judge
        self._rng = rng
        self._topics = topics
        self._habits = habits
        self._fate = fate
        self._busy_us = busy_us
        self._on_gone = on_gone
        self._consumer = _Consumer(client, config, rng)
        self.core = self._consumer.core
        self._work: deque[Record] = deque()
        self._is_busy = False
        self._closes = False
        self._flushing: dict[TopicPartition, int] = {}
        self._seen: dict[tuple[str, int, int], int] = {}
        """The time of each record's last delivery, by (topic, partition, offset)."""
        assert config.group is not None, "the consumer must have a group"
        self._group_id = config.group.group_id
        self.core.join(sorted(topics), dict(topics.values()))
        client.after_turn = self._turn
        client.call(lambda: None)

    # -- shutdown ----------------------------------------------------------------------------

    @property
    def is_in(self) -> bool:
        """Whether the member has joined the group and is not leaving."""
        return not (self.is_gone or self._closes) and self.core.member.state is MemberState.IN

    def crash(self) -> None:
        """Exit without sending a leave request."""
        if not self.is_gone:
            self.is_gone = True
            self.client.after_turn = lambda: False
            self.client.vanish()
            self._on_gone(self)

    def close(self) -> None:
        """Flush the acknowledgements and leave the group, as `Consumer.close` does."""
        if self._closes or self.is_gone:
            return
        self._closes = True
        self._work.clear()
        self.core.stop()
        self._flushing = self.core.flush(self.client.clock.monotonic_ms())
        self.client.later(GOODBYE_US, Kind.CALL, lambda _: self.crash())
        self.client.call(lambda: None)

    def _go_on_closing(self) -> bool:
        member = self.core.member
        if member.state is MemberState.OUT:
            self.crash()
            return False
        if member.state is MemberState.LEAVING or not self.core.is_flushed(self._flushing):
            return False
        member.leave()
        return True

    # -- the application ---------------------------------------------------------------------

    def _turn(self) -> bool:
        """Run the application while the I/O loop is idle. Return True to rerun the loop."""
        self._tell_judge()
        if self._closes:
            return self._go_on_closing()
        if self.core.member.failure is not None:
            self.crash()
            return False
        if self._is_busy:
            return False
        if self.core.attention and (not self._work or self._habits is Habits.ITERATE):
            self._attend()
            return True
        if not self._work and not self._take():
            return False
        self._next()
        return False

    def _attend(self) -> None:
        notice = self.core.take_notice(self._consumer.ahead)
        if notice is None:
            return
        for holding in notice.revoked:
            holding.is_reported = True
        self.core.held.hurried = True

    def _take(self) -> bool:
        consumer, held = self._consumer, self.core.held
        taken: list[Record] = []
        if self._habits is Habits.ITERATE:
            if not consumer.ahead:
                for _, hand_out in consumer.sources:
                    hand_out.take(POLL_RECORDS, consumer.ahead.extend)
            taken = consumer.ahead.take(1)
        else:
            self.core.stock.list_size = POLL_RECORDS
            listing = held.listing = Listing(self._now_ms())
            for _, hand_out in consumer.sources:
                hand_out.take(POLL_RECORDS - len(taken), taken.extend)
            held.listing = None
            listing.since_ms = self._now_ms()
        for fetcher, _ in consumer.sources:
            self._look_at(fetcher)
        if not taken:
            consumer.nudge()
            return False
        held.current = taken[-1]
        for record in taken:
            self._seen[record.topic, record.partition, record.offset] = self._now_ms()
        if self._habits is Habits.POLL_SHUFFLED:
            self._rng.shuffle(taken)
        self._work.extend(taken)
        return True

    def _look_at(self, fetcher: Fetcher) -> None:
        lost, fetcher.lost = fetcher.lost, []
        for event in lost:
            if isinstance(event, BehindEnd):
                raise Broken("GR8", f"{self.client.place} was past the end of the log: {event}")
        if fetcher.take_error() is not None:
            # React to a fetch error as an operator would, by restarting the consumer.
            self.client.later(200_000, Kind.CALL, lambda _: self.close())

    def _next(self) -> None:
        self._is_busy = True
        busy_us = 1 + int(self._rng.expovariate(1.0) * self._busy_us)
        self.client.later(busy_us, Kind.CALL, self._finish, self._work.popleft())

    def _finish(self, record: Record) -> None:
        self._is_busy = False
        if self._closes:
            return
        key, member_id = self._key(record), self.core.member.member_id
        consumer, judge = self._consumer, self._judge
        match self._fate(record):
            case Fate.ACK:
                if consumer.ack(record):
                    judge.note_acked(key, record.offset, member_id)
            case Fate.NACK:
                if consumer.nack(record, reason="it was not to be"):
                    judge.note_failed(key, record.offset, member_id)
            case Fate.REJECT:
                if consumer.reject(record, reason="never"):
                    judge.note_rejected(key, record.offset, member_id)
            case Fate.DEATH:
                self.crash()
            case Fate.SILENCE:
                pass

    def _key(self, record: Record) -> Key:
        return self._topics[record.topic][0], record.partition

    def _now_ms(self) -> int:
        return self.client.clock.monotonic_ms()

    # -- reports to the checker --------------------------------------------------------------

    def _tell_judge(self) -> None:
        """Report committed offsets, ack timeouts and returned records to the checker."""
        for holding in self.core.holdings.values():
            self._judge.note_told(self._group_id, holding.key, holding.committed)
            failures = [*holding.handed.failures, *(holding.sent.failed if holding.sent else ())]
            for failure in failures:
                if failure.kind == ACK_TIMEOUT:
                    self._check_late(holding.partition, holding.key, failure.start, failure.end)
                elif failure.kind == GIVEN_BACK:
                    for offset in range(failure.start, failure.end):
                        self._judge.note_given_back(holding.key, offset, self.core.member.member_id)

    def _check_late(self, partition: TopicPartition, key: Key, start: int, end: int) -> None:
        timeout_ms = self.core.ack_timeout_ms
        for offset in range(start, end):
            seen_ms = self._seen.get((*partition, offset))
            if seen_ms is None or self._now_ms() < seen_ms + timeout_ms:
                raise Broken(
                    "GR3", f"{partition}@{offset} timed out too early (delivery time: {seen_ms})"
                )
            self._judge.note_failed(key, offset, self.core.member.member_id)
