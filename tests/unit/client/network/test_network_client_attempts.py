"""Attempts of requests that go nowhere by themselves; a whole session is in `test_session.py`."""

import random

from ringlog.client.errors import NoBrokerReachable
from ringlog.client.network.network_client import Attempts
from ringlog.client.network.pool import Answered, Send
from ringlog.client.network.request_timeouts import no_transit
from ringlog.client.network.requests import ANY_BROKER, Request
from ringlog.client.protocol.groups import GroupHeartbeatRequest
from ringlog.client.protocol.messages import MetadataRequest
from ringlog.client.runtime.backoff import Backoff
from ringlog.client.runtime.timers import Timers
from tests.unit.client.session_world import ready

CUT = NoBrokerReachable("cut")


class Bench:
    """Attempts on the links of a session that has greeted, with timers of their own."""

    def __init__(self) -> None:
        self.pool = ready().session._pool
        self.link = self.pool.link("a:1")
        self.timers = Timers()
        self.due: list[Request] = []
        self.attempts = Attempts(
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


def test_what_is_answered_waits_for_nothing_and_is_neither_sent_nor_answered_again() -> None:
    bench = Bench()
    attempts, pausing, unrouted = bench.attempts, bench.begin(), bench.begin()
    attempts.failed(pausing, CUT, 0)
    attempts.unrouted[unrouted] = None
    attempts.give_up_all(CUT)
    attempts.give_up(pausing, CUT)
    attempts.send(bench.link, pausing, 0)
    attempts.failed(unrouted, CUT, 0)
    assert bench.effects() == [Answered, Answered]
    assert (attempts.unrouted, attempts.pausing, bench.timers.next_ms()) == ({}, {}, None)


def test_a_failed_attempt_is_followed_by_a_pause_or_by_the_answer() -> None:
    bench = Bench()
    again, once = bench.begin(), bench.begin(retry=False)
    for request in (again, once):
        bench.attempts.failed(request, CUT, 0, after_ms=5_000)
    assert (again.done, once.done) == (False, True)
    bench.timers.run(4_999)
    assert bench.due == []
    bench.timers.run(5_000)
    assert bench.due == [again]


def test_each_attempt_has_an_id_of_its_own() -> None:
    bench = Bench()
    first, second = bench.begin(), bench.begin()
    for request in (first, second, first):
        bench.attempts.send(bench.link, request, 0)
    assert bench.effects() == [Send] * 3
    assert list(bench.link.in_flight.values()) == [first, second, first]


def test_a_heartbeat_that_got_no_answer_is_not_held_back_again() -> None:
    """One that was only sent elsewhere is: else a member that is always sent on would not rest."""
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
