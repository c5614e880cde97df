"""Hung handlers, and the work that continues without them."""

import logging

import pytest

from ringlog.client.consumer.handlers.scheduler import HandlerScheduler
from ringlog.client.fetch.prefetch import RunningRecord
from ringlog.client.group.processing_limits import (
    HINT,
    MAX_ATTEMPTS,
    MAX_PROCESSING_MS,
    ProcessingLimits,
    limits_of,
)
from ringlog.client.protocol.groups import (
    ACK_TIMEOUT,
    REJECT,
    AcquireRequest,
    GroupSettings,
    PartitionSet,
)
from tests.property.test_handler_scheduler import NoOpSync
from tests.unit.client.group.group_world import GroupWorld
from tests.unit.client.group.scripted_coordinator import UUID

LATE_MS = 1_000
LOST_MS = 3 * LATE_MS


class Run:
    """One `run` call of one member, with its handlers identified by number."""

    def __init__(
        self, handlers: int, *, records: int = 6, keys: int = 0, **settings: object
    ) -> None:
        self.world = GroupWorld(1, max_processing_ms=LATE_MS, max_attempts=3, **settings)
        self.client = self.world.client()
        self.client.join()
        self.world.leader.keys = keys
        self.world.append(records)
        self.start(handlers)

    def start(self, handlers: int) -> None:
        """Start a new set of handlers."""
        self.crew = HandlerScheduler(
            self.client.core, self.client.prefetched, NoOpSync(), NoOpSync(), handlers
        )
        self.busy: dict[int, RunningRecord | None] = {}

    def look(self, ms: int = 0) -> None:
        """Advance the clock and run the polling thread's checks."""
        self.world.run(ms)
        self.crew.check_handlers(self.world.now_ms)
        self.client.handle_events()
        if not self.client.prefetched:
            self.client.fill()
        self.world.run()

    def begin(self, handler: int) -> int | None:
        """Ack the handler's previous record, and return the offset of its next one."""
        before = self.busy.get(handler)
        if before is not None:
            self.client.core.in_flight.ack(before.record)
        turn = self.busy[handler] = self.crew.next(before, self.world.now_ms)
        self.world.run()
        return None if turn is None else turn.record.offset

    @property
    def why(self) -> str:
        hanging = self.client.core.member.hanging
        return "" if hanging is None else hanging.why


def test_limits_follow_the_settings_and_drop_nothing_without_dead_letters() -> None:
    assert limits_of(GroupSettings()) == ProcessingLimits(
        MAX_PROCESSING_MS, MAX_ATTEMPTS * MAX_PROCESSING_MS, REJECT
    )
    settings = GroupSettings(max_processing_ms=5, max_attempts=2, dead_letter_topic="")
    assert limits_of(settings) == ProcessingLimits(5, 10, ACK_TIMEOUT)


def test_hung_only_handler_is_reported_and_its_record_later_dead_lettered(
    caplog: pytest.LogCaptureFixture,
) -> None:
    run = Run(1)
    run.look()
    assert run.begin(0) == 0
    run.look(LATE_MS - 1)
    assert run.why == ""
    with caplog.at_level(logging.WARNING):
        run.look(1)
        run.look(1)
    assert "t-0 at offset 0" in run.why
    assert [HINT in message for message in caplog.messages] == [True]
    member = run.client.core.member
    assert member.hanging is not None
    assert member.hanging.keeps == [PartitionSet("t", UUID, [0])]
    ledger = run.world.coordinator.ledger()
    run.look(LOST_MS - LATE_MS - 100)
    assert ledger.parked == []
    run.look(200)
    assert (ledger.parked, ledger.committed) == ([0], 1)
    run.look()
    assert "t-0 at offset 0" in run.why
    assert member.hanging.keeps == []
    assert run.begin(0) == 1, "the handler finally returned"
    run.look()
    assert run.why == ""


def test_handler_abandoned_by_an_earlier_run_does_not_count_for_the_next() -> None:
    run = Run(1)
    run.look()
    run.begin(0)
    run.look(LATE_MS)
    run.crew.end()
    run.start(1)
    run.look(100)
    assert run.why == ""
    assert run.begin(0) == 1
    run.look(LATE_MS)
    assert run.why != ""


def test_later_records_of_the_key_continue_once_the_hung_one_is_dead_lettered() -> None:
    run = Run(2, records=3, keys=1)
    run.look()
    assert (run.begin(0), run.begin(1)) == (0, None)
    run.look(LOST_MS - 100)
    assert run.why == "", "one handler is free"
    assert run.begin(1) is None
    run.look(200)
    assert [run.begin(1) for _ in range(3)] == [1, 2, None]
    assert run.begin(0) is None
    assert run.world.coordinator.ledger().parked == [0]
    assert run.client.prefetched.running == 0


def test_handler_can_extend_its_time() -> None:
    run = Run(1)
    run.look()
    run.begin(0)
    turn = run.busy[0]
    assert turn is not None
    run.look(LATE_MS - 1)
    in_flight = run.client.core.in_flight
    assert in_flight.extend(turn.record, run.world.now_ms, 10 * LATE_MS)
    run.look(10 * LATE_MS - 1)
    assert run.why == ""
    run.look(100)
    assert run.why != ""
    assert run.world.coordinator.ledger().parked == []
    run.look(LOST_MS - LATE_MS)
    assert run.world.coordinator.ledger().parked == [0]


def test_shared_mode_returns_unstarted_leases_at_once() -> None:
    run = Run(1, records=50, group_mode="shared")
    run.look()
    assert run.begin(0) == 0
    run.look(LATE_MS + 100)
    run.look(100)  # and the leases from a request that was outstanding
    run.world.coordinator.requests.clear()
    run.look(100)
    asked = [one for one in run.world.coordinator.requests if isinstance(one, AcquireRequest)]
    assert all(one.paused == ((UUID, 0),) for one in asked)
    other = run.world.client()
    other.join()
    assert sorted(other.later(100)) == [(offset, 1) for offset in range(1, 50)]


def test_without_dead_letters_the_record_is_redelivered_after_its_handler_returns() -> None:
    run = Run(2, records=1, dead_letter_topic="")
    run.look()
    assert run.begin(0) == 0
    run.look(LOST_MS + 2_000)
    run.look()
    assert run.begin(1) is None
    assert run.begin(0) == 0
    assert run.world.coordinator.ledger().parked == []
