"""Restarts, pauses, clocks and event order of simulated processes."""

import random

from ringlog.tools.simulator.clock import Clock
from ringlog.tools.simulator.cluster.events import EventLoop, Kind
from ringlog.tools.simulator.cluster.process import Process
from ringlog.tools.simulator.scheduler import Action, Scheduler


class Recorder(Process):
    """A process that records the time and argument of each event."""

    def __init__(self, events: EventLoop) -> None:
        super().__init__("p", events, Clock(events, 1_000, 0))
        self.seen: list[tuple[int, object]] = []

    def run_event(self, kind: Kind, action: Action, argument: object) -> None:
        self.seen.append((self.events.now_us, argument))


def make() -> tuple[EventLoop, Recorder]:
    events = EventLoop(random.Random(1))
    return events, Recorder(events)


def nothing(_: object) -> None:
    """Do nothing."""


def run(events: EventLoop) -> None:
    while events.step():
        pass


def test_events_scheduled_before_a_restart_are_dropped() -> None:
    events, process = make()
    process.later(10, Kind.TIMER, nothing, "old")
    process.next_generation()
    process.later(20, Kind.TIMER, nothing, "new")
    run(events)
    assert process.seen == [(20, "new")]


def test_events_during_a_pause_run_in_order_on_resume() -> None:
    events, process = make()
    for number in range(3):
        process.later(10 + number, Kind.MESSAGE, nothing, number)
    process.pause()
    events.at(100, lambda _: process.resume(), None)
    run(events)
    assert process.seen == [(100, 0), (100, 1), (100, 2)]


def test_exit_during_a_pause_drops_the_queued_events() -> None:
    events, process = make()
    process.later(10, Kind.MESSAGE, nothing, "lost")
    process.pause()
    run(events)
    process.next_generation()
    process.resume()
    assert process.seen == []


def test_deadline_is_exact_at_any_clock_rate() -> None:
    for rate in (500, 633, 1_000, 1_999):
        events = EventLoop(random.Random(0))
        clock = Clock(events, rate, 12_345)
        for due_ms in (12_346, 12_400, 13_000, 99_999):
            events.now_us = clock.due_us(due_ms)
            assert clock.monotonic_ms() == due_ms
            events.now_us -= 1
            assert clock.monotonic_ms() == due_ms - 1


def test_delay_in_milliseconds_is_the_shortest_that_reaches_the_deadline() -> None:
    for rate in (500.0, 733.3, 1_000.0, 1_999.9):
        scheduler = Scheduler(random.Random(0))
        clock = Clock(scheduler, rate, 12_345)
        for due_ms in (12_400, 13_001, 99_999):
            delay_ms = clock.delay_ms(due_ms)
            scheduler.run_until_ms(scheduler.now_ms + delay_ms - 1)
            assert clock.monotonic_ms() < due_ms
            scheduler.run_until_ms(scheduler.now_ms + 1)
            assert clock.monotonic_ms() >= due_ms
            assert clock.delay_ms(due_ms - 10) == 0


def test_wall_clock_jump_does_not_affect_the_monotonic_clock() -> None:
    events = EventLoop(random.Random(0))
    clock = Clock(events, 1_000, 5)
    before = clock.wall_ms()
    clock.wall_skew_ms -= 3_600_000
    assert clock.wall_ms() == before - 3_600_000
    assert clock.monotonic_ms() == 5


def test_order_of_simultaneous_events_depends_only_on_the_seed() -> None:
    orders = set()
    for seed in range(10):
        for _ in range(2):
            events, seen = EventLoop(random.Random(seed)), list[object]()
            for number in range(5):
                events.at(7, seen.append, number)
            run(events)
            orders.add((seed, tuple(seen)))
    assert len(orders) == 10
    assert len({order for _, order in orders}) > 5


def test_checksum_covers_time_process_kind_and_output() -> None:
    sums = set()
    for time_us, kind, place, data in (
        (1, Kind.DISK, "b1", b"x"),
        (2, Kind.DISK, "b1", b"x"),
        (1, Kind.CALL, "b1", b"x"),
        (1, Kind.DISK, "b2", b"x"),
        (1, Kind.DISK, "b1", b"y"),
    ):
        events = EventLoop(random.Random(0))
        events.now_us = time_us
        events.record_event(kind, place)
        events.record_output(data)
        sums.add(events.crc)
    assert len(sums) == 5
