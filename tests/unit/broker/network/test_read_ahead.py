"""Tests for estimating each connection's backlog and flagging floods."""

import pytest

from ringlog.broker.network.read_ahead import (
    CONNECTIONS_PER_CHECK,
    FRAME_BYTES,
    QUIET_BYTES,
    QUIET_CPU_NS,
    QUIET_MS,
    SAMPLE_FRAMES,
    CheckPacer,
    ReadAhead,
)
from ringlog.client.network.connections.traffic import wire_bytes

LIMIT = 1_000_000
PEER = b"peer"


class World:
    """Fake connections whose received byte counts the test controls."""

    def __init__(self, *descriptors: int) -> None:
        self.read_ahead = ReadAhead(LIMIT)
        self.received: dict[int, int] = {}
        self.now_ms = 0
        for descriptor in descriptors:
            self.read_ahead.opened(descriptor, 0)

    def look(self) -> list[tuple[int, int]]:
        return self.read_ahead.check(lambda descriptor: self.received[descriptor], self.now_ms)

    def took(self, descriptor: int, size_bytes: int, frames: int = 1) -> bool:
        return self.read_ahead.record_read(PEER, descriptor, size_bytes, frames)


@pytest.mark.parametrize(("size", "wire"), [(0, 2), (255, 257), (256, 265), (1 << 20, 1_048_585)])
def test_frame_length_is_encoded_in_one_or_eight_bytes(size: int, wire: int) -> None:
    assert wire_bytes(size) == wire


def test_backlog_over_the_limit_is_flagged_once() -> None:
    world = World(5, 6)
    world.received = {5: LIMIT, 6: 3 * LIMIT}
    world.took(6, 2 * LIMIT)
    assert world.look() == []
    world.received = {5: LIMIT + 1, 6: 3 * LIMIT}
    assert world.look() == [(5, LIMIT + 1)]
    assert world.look() == []


def test_messages_of_a_flagged_connection_are_discarded_even_after_it_closes() -> None:
    world = World(5)
    assert world.took(5, 10)
    world.received = {5: LIMIT + 11}
    assert world.look()
    assert not world.took(5, 10)
    world.read_ahead.closed(5)
    assert not world.took(5, 10)
    assert world.read_ahead.record_read(b"another", 5, 10, 1)
    world.read_ahead.record_drained()
    assert world.took(5, 10)


def test_reused_descriptor_gets_no_credit_from_the_previous_connection() -> None:
    world = World()
    world.took(5, 10 * LIMIT)  # late messages from the descriptor's previous connection
    world.read_ahead.opened(5, 0)
    world.received = {5: 1000}
    assert world.look() == []
    world.received = {5: 1000 + LIMIT + 1}
    assert world.look() == [(5, LIMIT + 1)]


def test_bytes_read_before_the_accept_event_are_counted() -> None:
    world = World()
    world.took(5, 1000)
    world.read_ahead.opened(5, 0)
    world.received = {5: 1000 + LIMIT}
    assert world.look() == []


def test_heartbeat_allowance_covers_years_but_does_not_accumulate() -> None:
    world = World(5)
    world.received = {5: 0}
    for _ in range(10_000):
        world.now_ms += 1000
        world.received[5] += 160  # ten pings and pongs
        assert world.look() == []
    world.received[5] += LIMIT + 1000
    assert world.look()


def test_small_frames_count_more_but_only_after_two_samples() -> None:
    world = World(5)
    frame_bytes = 3
    waiting_bytes = (LIMIT // FRAME_BYTES + 1) * frame_bytes
    for outcome in (False, True):
        world.took(5, SAMPLE_FRAMES * frame_bytes, SAMPLE_FRAMES)
        world.received = {5: world.read_ahead.taken_bytes + waiting_bytes}
        assert bool(world.look()) == outcome
    world.read_ahead.closed(5)
    assert world.read_ahead.orphaned_bytes > LIMIT


def test_few_small_frames_before_large_ones_are_not_flagged() -> None:
    world = World(5)
    world.took(5, SAMPLE_FRAMES * 3, SAMPLE_FRAMES)
    world.received = {5: SAMPLE_FRAMES * 3 + LIMIT}
    assert world.look() == []
    world.took(5, SAMPLE_FRAMES * 1000, SAMPLE_FRAMES)
    assert world.look() == []
    world.took(5, SAMPLE_FRAMES * 3 - 3, SAMPLE_FRAMES - 1)
    assert world.look() == []


def test_backlog_of_closed_connections_counts_until_it_is_read() -> None:
    world = World(5, 6)
    world.received = {5: 1000, 6: 500}
    world.look()
    world.read_ahead.closed(5)
    world.read_ahead.closed(6)
    assert world.read_ahead.orphaned_bytes == 1500
    world.took(5, 1000)
    assert world.read_ahead.orphaned_bytes == 500
    world.read_ahead.record_drained()
    assert world.read_ahead.orphaned_bytes == 0


def test_many_connections_are_checked_round_robin() -> None:
    count = CONNECTIONS_PER_CHECK + 10
    world = World(*range(count))
    world.received = dict.fromkeys(range(count), LIMIT + 1)
    assert [descriptor for descriptor, _ in world.look()] == list(range(CONNECTIONS_PER_CHECK))
    assert [descriptor for descriptor, _ in world.look()] == list(
        range(CONNECTIONS_PER_CHECK, count)
    )
    world.read_ahead.closed(3)
    world.read_ahead.closed(4711)
    assert len(world.read_ahead) == count - 1


def test_the_backlogs_of_open_connections_are_added_up():
    world = World(1, 2)
    world.received = {1: 500, 2: 700}
    world.look()
    world.took(1, 200)
    assert world.read_ahead.unread_bytes == 1_000
    world.look()
    world.read_ahead.closed(2)
    assert world.read_ahead.unread_bytes == 300


@pytest.mark.parametrize("cause", ["cpu", "bytes", "time"])
def test_checks_of_idle_connections_are_skipped_until_something_may_have_arrived(cause):
    world, cpu_ns = World(*range(20)), 0
    pacer = CheckPacer(world.read_ahead, lambda: cpu_ns)
    assert pacer.is_due(0)
    cpu_ns = QUIET_CPU_NS - 1
    world.took(1, QUIET_BYTES // 2)
    assert not pacer.is_due(QUIET_MS - 1)
    cpu_ns += cause == "cpu"
    if cause == "bytes":
        world.took(1, QUIET_BYTES // 2)
    now_ms = QUIET_MS - (cause != "time")
    assert [pacer.is_due(now_ms), pacer.is_due(now_ms)] == [True, False]
