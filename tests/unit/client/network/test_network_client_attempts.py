"""Request attempts in isolation. `test_network_client.py` covers routing."""

import random

from ringlog.client.errors import NoBrokerReachable
from ringlog.client.network.connections.pool import Completed, Send
from ringlog.client.network.network_client import RequestTracker
from ringlog.client.network.request_timeouts import no_transit
from ringlog.client.network.requests import ANY_BROKER, Request
from ringlog.client.protocol.groups import GroupHeartbeatRequest
from ringlog.client.protocol.messages import MetadataRequest
from ringlog.client.runtime.backoff import Backoff
from ringlog.client.runtime.timers import Timers
from tests.unit.client.session_world import ready

CUT = NoBrokerReachable("cut")


class Bench:
    """A request tracker with a ready connection and its own timers."""

    def __init__(self) -> None:
        self.pool = ready().session._pool
        self.link = self.pool.connection("a:1")
        self.timers = Timers()
        self.due: list[Request] = []
        self.attempts = RequestTracker(
            self.timers,
            self.pool,
            no_transit,
            backoff=Backoff(),
            rng=random.Random(1),
            client_version="0.1.0",
            on_due=lambda request, _: self.due.append(request),
            on_late=lambda *_: None,
        )

    def begin(self, *, retry: bool = True) -> Request:
        body = MetadataRequest([])
        request = Request(ANY_BROKER, body, timeout_ms=60_000, on_done=lambda *_: None, retry=retry)
        self.attempts.begin(request, 0)
        return request

    def effects(self) -> list[type]:
        return [type(effect) for effect in self.pool.effects]


def test_completed_request_is_not_sent_or_completed_again() -> None:
    bench = Bench()
    attempts, pausing, unrouted = bench.attempts, bench.begin(), bench.begin()
    attempts.on_attempt_failed(pausing, CUT, 0)
    attempts.unrouted[unrouted] = None
    attempts.fail_all(CUT)
    attempts.fail(pausing, CUT)
    attempts.send(bench.link, pausing, 0)
    attempts.on_attempt_failed(unrouted, CUT, 0)
    assert bench.effects() == [Completed, Completed]
    assert (attempts.unrouted, attempts.backing_off, bench.timers.next_ms()) == ({}, {}, None)


def test_failed_attempt_backs_off_or_fails_the_request() -> None:
    bench = Bench()
    again, once = bench.begin(), bench.begin(retry=False)
    for request in (again, once):
        bench.attempts.on_attempt_failed(request, CUT, 0, after_ms=5_000)
    assert (again.done, once.done) == (False, True)
    bench.timers.run(4_999)
    assert bench.due == []
    bench.timers.run(5_000)
    assert bench.due == [again]


def test_each_attempt_has_a_unique_correlation_id() -> None:
    bench = Bench()
    first, second = bench.begin(), bench.begin()
    for request in (first, second, first):
        bench.attempts.send(bench.link, request, 0)
    assert bench.effects() == [Send] * 3
    assert list(bench.link.in_flight.values()) == [first, second, first]


def test_lost_heartbeat_is_resent_without_long_polling() -> None:
    """A redirected heartbeat still long-polls, or repeated redirects would cause a busy loop."""
    bench = Bench()
    body = GroupHeartbeatRequest("g", "m", 1, "c", 3_000)
    request = Request(ANY_BROKER, body, timeout_ms=15_000, on_done=lambda *_: None)
    bench.attempts.begin(request, 0)
    for _ in range(2):
        bench.attempts.send(bench.link, request, 0)
        assert request.body == body
    bench.timers.run(5_000)
    bench.attempts.send(bench.link, request, 5_000)
    assert request.body == GroupHeartbeatRequest("g", "m", 1, "c", 0)
