"""Lives, pauses and clocks of simulated processes."""

import random

from ringlog.tools.simulator.clock import Clock
from ringlog.tools.simulator.cluster.events import EventLoop, Kind
from ringlog.tools.simulator.cluster.process import Process
from ringlog.tools.simulator.scheduler import Action


class Recorder(Process):
    """Writes down what happens to it."""

    def __init__(self, events: EventLoop) -> None:
        super().__init__("p", events, Clock(events, 1_000, 0))
        self.seen: list[tuple[int, object]] = []

    def happen(self, kind: Kind, action: Action, argument: object) -> None:
        self.seen.append((self.events.now_us, argument))


def make() -> tuple[EventLoop, Recorder]:
    events = EventLoop(random.Random(1))
    return events, Recorder(events)


def nothing(_: object) -> None:
    """An action."""


def run(events: EventLoop) -> None:
    while events.step():
        pass


def test_what_is_meant_for_a_life_does_not_reach_the_next() -> None:
    events, process = make()
    process.later(10, Kind.TIMER, nothing, "old")
    process.end_life()
    process.later(20, Kind.TIMER, nothing, "new")
    run(events)
    assert process.seen == [(20, "new")]


def test_what_comes_in_a_pause_happens_at_its_end_in_order() -> None:
    events, process = make()
    for number in range(3):
        process.later(10 + number, Kind.MESSAGE, nothing, number)
    process.pause()
    events.at(100, lambda _: process.go_on(), None)
    run(events)
    assert process.seen == [(100, 0), (100, 1), (100, 2)]


def test_a_death_in_a_pause_forgets_what_waited() -> None:
    events, process = make()
    process.later(10, Kind.MESSAGE, nothing, "lost")
    process.pause()
    run(events)
    process.end_life()
    process.go_on()
    assert process.seen == []


def test_a_clock_of_another_rate_reaches_a_deadline_never_early() -> None:
    for rate in (500, 633, 1_000, 1_999):
        events = EventLoop(random.Random(0))
        clock = Clock(events, rate, 12_345)
        for due_ms in (12_346, 12_400, 13_000, 99_999):
            events.now_us = clock.due_us(due_ms)
            assert clock.monotonic_ms() == due_ms
            events.now_us -= 1
            assert clock.monotonic_ms() == due_ms - 1


def test_a_wall_clock_jumps_and_the_monotonic_one_does_not() -> None:
    events = EventLoop(random.Random(0))
    clock = Clock(events, 1_000, 5)
    before = clock.wall_ms()
    clock.wall_skew_ms -= 3_600_000
    assert clock.wall_ms() == before - 3_600_000
    assert clock.monotonic_ms() == 5


def test_events_of_one_moment_are_shuffled_by_the_seed_alone() -> None:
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


def test_the_checksum_covers_time_place_kind_and_effect() -> None:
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
        events.note(kind, place)
        events.effect(data)
        sums.add(events.crc)
    assert len(sums) == 5
