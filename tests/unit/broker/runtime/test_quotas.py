"""The accounting of byte rates and connections, on a virtual clock."""

import pytest

from ringlog.broker.runtime.quotas import RECHECK_MS, Quotas
from ringlog.broker.runtime.timers import TimerHeap
from ringlog.storage.types import Quota


class World:
    def __init__(self, **limits):
        self.now_ms = 0
        self.timers = TimerHeap()
        self.call_at = self.timers.call_at
        self.limits = {"ann": Quota(**limits)}
        self.quotas = Quotas(self, lambda user: self.limits.get(user, Quota()))
        self.passed, self.timed_out = [], []

    def monotonic_ms(self):
        return self.now_ms

    def advance(self, by_ms):
        for _ in range(by_ms):
            self.now_ms += 1
            self.timers.run_due(self.now_ms)

    def send(self, name, size_bytes, sender=b"a", timeout_ms=None):
        def then(turn):
            (self.passed if turn.passed else self.timed_out).append(name)

        self.quotas.throttle("ann", "in").acquire(sender, size_bytes, then, timeout_ms)


def test_only_limited_directions_of_limited_users_are_throttled():
    quotas = World(bytes_in_per_second=1).quotas
    assert quotas.throttle("ann", "in") is not None
    assert quotas.throttle("ann", "out") is None
    assert quotas.throttle("bob", "in") is None


@pytest.mark.parametrize("size_bytes", [10, 1000, 25_000])
def test_rate_holds_after_one_second_of_burst_whatever_the_request_size(size_bytes):
    world = World(bytes_in_per_second=10_000)
    world.send("first", 0)
    world.advance(60_000)  # idle time saves up no more than the burst
    for number in range(200_000 // size_bytes):
        world.send(number, size_bytes)
    world.advance(9_000)
    assert 100_000 <= (len(world.passed) - 1) * size_bytes <= 100_000 + size_bytes
    assert world.passed[1:] == sorted(world.passed[1:])


def test_connections_take_turns():
    world = World(bytes_in_per_second=1000)
    for _ in range(10):
        world.send("a", 2000)
    world.send("b", 2000, b"b")
    world.advance(3_000)
    assert world.passed == ["a", "b", "a"]


def test_removed_quota_releases_waiting_requests_in_order():
    world = World(bytes_in_per_second=1)
    world.send(1, 1000)
    world.send(2, 1000)
    world.limits.clear()
    world.send(3, 1000)
    assert world.passed == [1]
    world.advance(RECHECK_MS)
    assert world.passed == [1, 2, 3]


def test_timeout_ends_all_waiting_requests_of_one_connection_without_charge():
    world = World(bytes_in_per_second=1000)
    throttle = world.quotas.throttle("ann", "in")
    throttle.charge(3000)
    world.send(1, 5000, timeout_ms=500)
    world.send(2, 5000, timeout_ms=5000)
    world.send("other", 1000, b"b", timeout_ms=5000)
    assert throttle.delay_ms() == 13_000
    world.advance(500)
    assert world.timed_out == [1, 2]
    assert throttle.delay_ms() == 2500
    world.advance(9000)
    assert (world.passed, world.timed_out) == (["other"], [1, 2])


def test_connections_are_limited_for_each_user():
    quotas = World(connections=1).quotas
    assert quotas.connect("ann", b"1") is None
    assert quotas.connect("ann", b"1") is None
    assert "ringlog quota set ann" in str(quotas.connect("ann", b"2"))
    assert quotas.connect("bob", b"3") is None
    quotas.disconnect(b"2")
    assert quotas.connect("ann", b"4") is not None
    quotas.disconnect(b"1")
    assert quotas.connect("ann", b"4") is None
