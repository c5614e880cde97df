"""Held fetches: when the broker sends pulses instead of an empty response, and when it stops."""

import pytest

from ringlog.client.protocol import messages as m
from tests.unit.broker.core_bench import Bench, FakeReply, batch


@pytest.fixture
def bench():
    bench = Bench()
    bench.create("t", 2)
    return bench


@pytest.fixture(params=[7, 0], ids=["session", "ordinary"])
def send(request, bench):
    def send(sender=b"one", *, offset=0, min_bytes=1, hold_ms=20_000, **fields):
        rows = [m.FetchPartition("t", b"", 0, offset, 1 << 20)]
        fields = {"session_id": request.param, "hold_ms": hold_ms} | fields
        body = m.FetchRequest(500, min_bytes, 1 << 20, rows, **fields)
        reply = bench.send(m.ApiKey.FETCH, body, reply=FakeReply(sender))
        bench.settle()
        return reply

    return send


def test_a_pulse_comes_when_the_wait_ends_and_then_each_second(bench, send):
    reply, times_ms = send(), []
    for time_ms in range(100, 20_001, 100):
        assert not reply.done
        bench.advance(100)
        times_ms += [time_ms] * (len(reply.interim) - len(times_ms))
    assert (reply.done, reply.frames, times_ms[0]) == (True, [], 500)
    assert times_ms[1] <= 1_500
    assert times_ms[1:] == list(range(times_ms[1], times_ms[-1] + 1, 1_000))
    assert times_ms[-1] >= 19_000
    assert all(one.body.is_interim and not one.body.results for one in reply.interim)
    assert len(bench.core.partitions.readers) == 0


def test_a_record_ends_a_hold_at_once(bench, send):
    reply = send()
    bench.advance(3_000)
    bench.produce(batch(b"a"))
    assert len(reply.frames) == 1
    bench.advance(30_000)  # the reply would refuse a late pulse


def test_a_client_that_asks_for_no_hold_gets_no_pulse(bench, send):
    reply = send(hold_ms=0)
    bench.advance(500)
    assert (reply.done, reply.interim) == (True, [])


def test_a_fetch_that_waits_for_more_bytes_is_not_held(bench, send):
    reply = send(min_bytes=1_000, session_id=0)
    bench.advance(500)
    assert (reply.done, reply.interim) == (True, [])


def test_the_brokers_longest_wait_limits_a_hold(bench, send):
    reply = send(hold_ms=2**62)
    bench.advance(29_900)
    assert not reply.done
    bench.advance(100)
    assert reply.done


def test_a_client_ends_only_the_holds_of_its_connection(bench, send):
    own, other = send(), send(b"other")
    bench.advance(2_000)
    assert send(hold_ms=m.END_HOLDS).body == m.FetchResponse([], 0)
    assert (own.done, other.done) == (True, False)


def test_a_closed_connection_ends_its_holds(bench, send):
    reply = send()
    bench.advance(2_000)
    reply.is_connected = False
    bench.advance(1_000)
    assert len(bench.core.partitions.readers) == 0


def test_a_new_log_start_is_reported_in_place_of_the_next_pulse(bench, send):
    bench.produce(batch(b"a"))
    reply = send(offset=1)
    bench.advance(2_000)
    bench.delete_records(1)
    bench.advance(1_000)
    assert [one.log_start for one in reply.body.results] == [1]


def test_a_held_fetch_pushes_records_and_its_pulses_name_their_end(bench, send):
    reply = send(session_id=7, max_interim=9)
    bench.advance(2_000)
    bench.produce(batch(b"a"))
    assert len(reply.interim[-1].frames) == 1
    bench.advance(1_000)
    pulse = reply.interim[-1].body
    assert (pulse.results, [one.offset for one in pulse.partitions]) == ([], [1])
    assert not reply.done
