"""A simulated application that consumes as a member of a group.

The application takes records, spends time on each one and acknowledges it, or commits the offsets
after a whole poll. Eventually it closes or crashes. The group, fetch and acknowledgement code
underneath is the production code. Every acknowledgement that the consumer accepts is reported to
the checker within the same event.
"""

import random
from collections import deque
from collections.abc import Callable, Sequence
from enum import Enum, auto

from ringlog.client.consumer.config import ConsumerConfig
from ringlog.client.consumer.core import ConsumerCore
from ringlog.client.consumer.group_operations import Group
from ringlog.client.consumer.record_decoder import RecordDecoder
from ringlog.client.errors import RinglogError
from ringlog.client.fetch.fetcher import Fetcher
from ringlog.client.fetch.gaps import BeyondEnd
from ringlog.client.fetch.io_driver import FetchAgent
from ringlog.client.fetch.prefetch import PrefetchQueue
from ringlog.client.group.acks.poll_timeout import PollBatch
from ringlog.client.group.joining.membership import Member, MemberState
from ringlog.client.network.operations import Steps
from ringlog.client.network.requests import Request, Response
from ringlog.client.protocol.groups import ACK_TIMEOUT, RELEASED
from ringlog.client.protocol.messages import EARLIEST
from ringlog.client.record import Record
from ringlog.client.runtime.backoff import Backoff
from ringlog.storage.types import TopicPartition
from ringlog.tools.simulator.cluster.client_process import ClientProcess
from ringlog.tools.simulator.cluster.events import Kind
from ringlog.tools.simulator.cluster.groups.full_scan import ScannedCore
from ringlog.tools.simulator.cluster.groups.group_invariants import GroupChecker
from ringlog.tools.simulator.cluster.groups.group_model import BY_MEMBER, Key
from ringlog.tools.simulator.violation import Violation

CLOSE_TIMEOUT_US = 6_000_000
COMMIT_RETRY_US = 100_000
POLL_RECORDS = 20


class Outcome(Enum):
    """The application's reaction to a record. `SILENCE` means that it never acknowledges."""

    ACK = auto()
    NACK = auto()
    REJECT = auto()
    SILENCE = auto()
    DEATH = auto()


class ConsumeStyle(Enum):
    """Whether the application polls or iterates, and in which order it processes a poll."""

    POLL = auto()
    POLL_SHUFFLED = auto()
    ITERATE = auto()
    COMMIT_OFFSETS = auto()
    """It acks nothing, and commits the offset after each partition's last record of a poll."""


ACKING_STYLES = (ConsumeStyle.POLL, ConsumeStyle.POLL_SHUFFLED, ConsumeStyle.ITERATE)


class _Consumer(ConsumerCore):
    """The production acknowledgement methods, wired to a simulated client."""

    def __init__(self, client: ClientProcess, config: ConsumerConfig, rng: random.Random) -> None:
        group = config.group
        assert group is not None, "the consumer must have a group"
        self._client = client.as_client
        self._clock = client.clock
        self._config = config
        self._fetcher = config.fetcher(client.config, rng)
        self._agent = FetchAgent(
            client.as_client, self._fetcher, max_wait_ms=config.fetch_max_wait_ms
        )
        ranges = config.ranges_fetcher(client.config, rng)
        self._prefetched = PrefetchQueue()
        member = Member(
            group.group_id,
            client.name,
            group.settings,
            new_id=lambda: rng.randbytes(16).hex(),
            backoff=Backoff(client.config.retry_backoff_ms, client.config.retry_backoff_max_ms),
            rng=rng,
        )
        self.core = ScannedCore(
            member,
            self._fetcher,
            ranges,
            reset_ms=EARLIEST,
            request_timeout_ms=client.config.request_timeout_ms,
            prefetched=self._prefetched,
        )
        self._in_flight = self.core.in_flight
        self._agent.finders.append(ranges)
        self._group: Group = Group(
            client.as_client, self._agent, self.core, self._prefetched, self._check_open
        )
        client.attach(self._group.driver)
        client.attach(self._agent)
        self.sources: Sequence[tuple[Fetcher, RecordDecoder]] = [
            (fetcher, RecordDecoder(fetcher, self._agent.changed, None, None))
            for fetcher in (ranges, self._fetcher)
        ]
        self.ahead = self._prefetched

    def _check_open(self) -> None:
        """Skip the check for a closed consumer, which the simulation does not need."""

    def _now_ms(self) -> int:
        return self._clock.monotonic_ms()

    def nudge(self) -> None:
        """Wake the group agent, as the polling thread of a real consumer does."""
        self._group.driver.note_request()

    def commit_steps(
        self, offsets: dict[TopicPartition, int], clock_ms: Callable[[], int]
    ) -> Steps[None]:
        """Return the requests of `commit(offsets)`."""
        try:
            yield from self._group.commit_at(offsets, BY_MEMBER, clock_ms)
        finally:
            self._group.wake()


class GroupMember:
    """One group member and the application that drives it.

    Attributes:
        client: The process that the member runs in.
        has_exited: Whether that process has exited.
    """

    def __init__(
        self,
        client: ClientProcess,
        config: ConsumerConfig,
        checker: GroupChecker,
        rng: random.Random,
        *,
        topics: dict[str, tuple[bytes, int]],
        style: ConsumeStyle,
        outcome_of: Callable[[Record], Outcome],
        busy_us: int,
        on_exit: Callable[[GroupMember], None],
    ) -> None:
        """Create the member and start joining the group.

        Args:
            client: A process for this member alone.
            config: The consumer settings, which must include a group.
            checker: The checker that receives the member's acknowledgements.
            rng: A random generator for this member alone.
            topics: The UUID and partition count of each subscribed topic, by name.
            style: How the application takes records.
            outcome_of: Decides the outcome of each record.
            busy_us: The mean processing time of a record.
            on_exit: Called once, when the process exits.
        """
        self.client = client
        self.has_exited = False
        self._checker = checker
        self._rng = rng
        self._topics = topics
        self._style = style
        self._outcome_of = outcome_of
        self._busy_us = busy_us
        self._on_exit = on_exit
        self._consumer = _Consumer(client, config, rng)
        self.core = self._consumer.core
        self._work: deque[Record] = deque()
        self._polled: list[Record] = []
        self._polled_as = ""
        """The member id at the time of the last poll."""
        self.core.in_flight.timeouts.waits_for_commit = style is ConsumeStyle.COMMIT_OFFSETS
        self._is_busy = False
        self._is_closing = False
        self._flushing: dict[TopicPartition, int] = {}
        self._delivered_ms: dict[tuple[str, int, int], int] = {}
        """The time of each record's last delivery, by (topic, partition, offset)."""
        self._checked_timeouts: list[object] = []
        self._group_id = self.core.member.group_id
        self.core.join(sorted(topics), dict(topics.values()))
        client.on_idle = self._run_application
        client.call(lambda: None)

    # -- shutdown ----------------------------------------------------------------------------

    @property
    def has_joined(self) -> bool:
        """Whether the member has joined the group and is not leaving."""
        return (
            not (self.has_exited or self._is_closing) and self.core.member.state is MemberState.IN
        )

    def crash(self) -> None:
        """Exit without sending a leave request."""
        if not self.has_exited:
            self.has_exited = True
            self.client.on_idle = lambda: False
            self.client.kill()
            self._on_exit(self)

    def close(self) -> None:
        """Flush the acknowledgements and leave the group, as `Consumer.close` does."""
        if self._is_closing or self.has_exited:
            return
        self._is_closing = True
        self._work.clear()
        self.core.stop()
        self._flushing = self.core.flush(self.client.clock.monotonic_ms())
        self.client.later(CLOSE_TIMEOUT_US, Kind.CALL, lambda _: self.crash())
        self.client.call(lambda: None)

    def _continue_closing(self) -> bool:
        member = self.core.member
        if member.state is MemberState.OUT:
            self.crash()
            return False
        if member.state is MemberState.LEAVING or not self.core.is_flushed(self._flushing):
            return False
        member.leave()
        return True

    # -- the application ---------------------------------------------------------------------

    def _run_application(self) -> bool:
        """Run the application while the I/O loop is idle. Return True to rerun the loop."""
        self._report_to_checker()
        if self._is_closing:
            return self._continue_closing()
        if self.core.member.failure is not None:
            self.crash()
            return False
        if self._is_busy:
            return False
        if self.core.has_events and (not self._work or self._style is ConsumeStyle.ITERATE):
            self._handle_rebalance()
            return True
        if self._work or self._take():
            self._next()
        return False

    def _handle_rebalance(self) -> None:
        if (notice := self.core.take_notice(self._consumer.ahead)) is not None:
            self.core.on_notice_reported(notice)

    def _take(self) -> bool:
        consumer, held = self._consumer, self.core.in_flight
        taken: list[Record] = []
        if self._style is ConsumeStyle.ITERATE:
            if not consumer.ahead:
                for _, decoder in consumer.sources:
                    decoder.take(POLL_RECORDS, consumer.ahead.extend)
            taken = consumer.ahead.take(1)
        else:
            self.core.backlog.poll_size = POLL_RECORDS
            listing = held.poll_batch = PollBatch(self._now_ms())
            for _, decoder in consumer.sources:
                decoder.take(POLL_RECORDS - len(taken), taken.extend)
            held.poll_batch = None
            listing.since_ms = self._now_ms()
        for fetcher, _ in consumer.sources:
            self._check_fetcher(fetcher)
        if not taken:
            consumer.nudge()
            return False
        held.current = taken[-1]
        for record in taken:
            self._delivered_ms[record.topic, record.partition, record.offset] = self._now_ms()
        if self._style is ConsumeStyle.POLL_SHUFFLED:
            self._rng.shuffle(taken)
        if self._style is ConsumeStyle.COMMIT_OFFSETS:
            self._polled = taken
            self._note_polled()
        self._work.extend(taken)
        return True

    def _check_fetcher(self, fetcher: Fetcher) -> None:
        lost, fetcher.lost = fetcher.lost, []
        for event in lost:
            if isinstance(event, BeyondEnd):
                raise Violation("GR8", f"{self.client.name} was past the end of the log: {event}")
        if fetcher.take_error() is not None:
            # React to a fetch error as an operator would, by restarting the consumer.
            self.client.later(200_000, Kind.CALL, lambda _: self.close())

    def _next(self) -> None:
        self._is_busy = True
        busy_us = 1 + int(self._rng.expovariate(1.0) * self._busy_us)
        self.client.later(busy_us, Kind.CALL, self._finish, self._work.popleft())

    def _finish(self, record: Record) -> None:
        self._is_busy = False
        if self._is_closing:
            return
        if self._style is not ConsumeStyle.COMMIT_OFFSETS:
            self._acknowledge(record)
        elif not self._work:
            self._commit_polled()

    def _acknowledge(self, record: Record) -> None:
        key, member_id = self._key(record), self.core.member.member_id
        consumer, checker = self._consumer, self._checker
        match self._outcome_of(record):
            case Outcome.ACK:
                if consumer.ack(record):
                    checker.note_acked(key, record.offset, member_id)
            case Outcome.NACK:
                if consumer.nack(record, reason="it was not to be"):
                    checker.note_failed(key, record.offset, member_id)
            case Outcome.REJECT:
                if consumer.reject(record, reason="never"):
                    checker.note_rejected(key, record.offset, member_id)
            case Outcome.DEATH:
                self.crash()
            case Outcome.SILENCE:
                pass

    def _note_polled(self) -> None:
        """Allow a commit of the polled records. A later reset withdraws that permission."""
        self._polled_as = self.core.member.member_id
        for record in self._polled:
            self._checker.note_acked(self._key(record), record.offset, self._polled_as)

    def _commit_polled(self) -> None:
        if self._polled_as != self.core.member.member_id:
            # A member whose session has ended cannot see a reset into the records that it holds.
            self._note_polled()
        offsets: dict[TopicPartition, int] = {}
        for record in self._polled:
            partition = TopicPartition(record.topic, record.partition)
            offsets[partition] = max(record.offset + 1, offsets.get(partition, 0))
        self._is_busy = True
        self._continue_commit(self._consumer.commit_steps(offsets, self._now_ms), None)

    def _continue_commit(self, steps: Steps[None], response: Response | None) -> None:
        try:
            action = next(steps) if response is None else steps.send([response])
        except StopIteration:
            self._is_busy = False
            return
        except RinglogError:
            # Records of a partition that is still assigned stay in flight, with no ack timeout.
            # Only a commit finishes them, and no later poll may have a record of that partition.
            self.client.later(COMMIT_RETRY_US, Kind.CALL, self._finish, self._polled[-1])
            held = self.core.partitions
            self._polled = [one for one in self._polled if (one.topic, one.partition) in held]
            return

        def on_done(response: Response, _now_ms: int) -> None:
            self.client.call(lambda: self._continue_commit(steps, response))

        route, body = action.requests[0][:2]
        self.client.submit(Request(route, body, timeout_ms=action.timeout_ms, on_done=on_done))

    def _key(self, record: Record) -> Key:
        return self._topics[record.topic][0], record.partition

    def _now_ms(self) -> int:
        return self.client.clock.monotonic_ms()

    # -- reports to the checker --------------------------------------------------------------

    def _report_to_checker(self) -> None:
        """Report committed offsets, ack timeouts and returned records to the checker."""
        # A record can be delivered again before the response that confirms its timeout arrives.
        checked, self._checked_timeouts = self._checked_timeouts, []
        for holding in self.core.partitions.values():
            self._checker.check_committed_offset(self._group_id, holding.key, holding.committed)
            for failure in holding.outbox.unstored_failures:
                if failure.kind == ACK_TIMEOUT:
                    self._checked_timeouts.append(failure)
                    if any(failure is one for one in checked):
                        continue
                    self._check_ack_timeout(
                        holding.partition, holding.key, failure.start, failure.end
                    )
                elif failure.kind == RELEASED:
                    for offset in range(failure.start, failure.end):
                        self._checker.note_returned(holding.key, offset, self.core.member.member_id)

    def _check_ack_timeout(self, partition: TopicPartition, key: Key, start: int, end: int) -> None:
        timeout_ms = self.core.ack_timeout_ms
        for offset in range(start, end):
            seen_ms = self._delivered_ms.get((*partition, offset))
            if seen_ms is None or self._now_ms() < seen_ms + timeout_ms:
                raise Violation(
                    "GR3", f"{partition}@{offset} timed out too early (delivery time: {seen_ms})"
                )
            self._checker.note_failed(key, offset, self.core.member.member_id)
