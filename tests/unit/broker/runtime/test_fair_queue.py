"""Tests for the round-robin scheduling of client requests on the workers."""

import tracemalloc
from unittest import mock

import pytest

from ringlog.broker.handlers.fetching import offsets
from ringlog.broker.handlers.fetching.offsets import SEARCHES_PER_JOB
from ringlog.client.errors import Busy, OffsetOutOfRange
from ringlog.client.network.requests import API_OF
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.replicas import DigestReplicaRequest
from ringlog.storage.log.read import ReadPlan, ReadResult
from tests.unit.broker.core_bench import Bench, FakeReply, batch, fetched, sized

SEARCH = m.ListOffsetsRequest([m.ListOffsetsPartition("t", b"", 0, 1)])
FETCH = m.FetchRequest(0, 1, 1 << 20, [m.FetchPartition("t", b"", 0, 0, 1 << 20)])
DIGEST = DigestReplicaRequest("t", b"", 0, 0, 1, 1 << 20)


@pytest.fixture
def bench() -> Bench:
    bench = Bench(worker_threads=1)
    bench.create()
    bench.produce(batch())
    bench.disk.cold = True
    return bench


def send(bench: Bench, body: m.Message, sender: bytes) -> FakeReply:
    return bench.send(API_OF[type(body)], body, reply=FakeReply(sender))


def steps_until(bench: Bench, reply: FakeReply) -> int:
    steps = 0
    while not reply.done:
        bench.step()
        steps += 1
    return steps


@pytest.mark.parametrize("body", [SEARCH, FETCH, DIGEST])
def test_busy_connection_does_not_starve_others(bench: Bench, body: m.Message) -> None:
    many = [send(bench, body, b"greedy") for _ in range(50)]
    other = send(bench, FETCH, b"other")
    assert steps_until(bench, other) == 2
    assert fetched(other) == [0]
    bench.settle()
    assert all(reply.body is not None for reply in many)
    assert not bench.core._fair_queue._waiting


def test_connections_alternate_and_the_pool_queue_stays_short(bench: Bench) -> None:
    many = [send(bench, SEARCH, b"%d" % (number // 10)) for number in range(50)]
    other = send(bench, FETCH, b"other")
    while not other.done:
        assert len(bench.calls) == 2
        bench.step()
    assert [number for number, reply in enumerate(many) if reply.done] == [0, 10, 20, 30, 40]


def test_request_with_many_lookups_does_not_monopolize_a_worker(bench: Bench) -> None:
    count = SEARCHES_PER_JOB // 4 + 1
    bench.create("u", count)
    rows = [m.ListOffsetsPartition("u", b"", number % count, 1) for number in range(4 * count)]
    reply = send(bench, m.ListOffsetsRequest(rows), b"greedy")
    assert steps_until(bench, reply) == 2
    assert len(reply.result(m.ListOffsetsResponse).results) == len(rows)


def test_lookups_of_a_closed_connection_are_skipped(bench: Bench) -> None:
    many = [send(bench, SEARCH, b"gone") for _ in range(20)]
    other = [send(bench, SEARCH, b"other") for _ in range(2)]
    for reply in many:
        reply.is_connected = False
    with mock.patch.object(offsets, "_look_up", wraps=offsets._look_up) as look_up:
        bench.settle()
    assert look_up.call_count == 1 + len(other)
    assert all(isinstance(reply.error, Busy) for reply in many[1:])
    assert all(reply.body is not None for reply in other)


@pytest.mark.own_process
def test_fetches_waiting_for_a_worker_hold_no_records(bench: Bench) -> None:
    bench.disk.cold = False
    bench.create("hot")
    bench.produce(sized(200_000), topic="hot")
    body = m.FetchRequest(
        0, 1, 1 << 20, [m.FetchPartition(name, b"", 0, 0, 1 << 20) for name in ("hot", "t")]
    )
    run = ReadPlan.run

    def with_t_cold(plan: ReadPlan, *, cached_only: bool) -> ReadResult | None:
        return None if cached_only and plan._limit_bytes < 1000 else run(plan, cached_only=False)

    with mock.patch.object(ReadPlan, "run", with_t_cold):
        tracemalloc.start()
        try:
            replies = [send(bench, body, b"%d" % number) for number in range(20)]
            held_bytes, _ = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        bench.settle()
    assert held_bytes < 3 * 200_000
    assert all(len(reply.frames) == 2 and reply.frames == replies[0].frames for reply in replies)


def test_queued_fetch_uses_the_log_and_buffer_space_at_the_time_it_runs(bench: Bench) -> None:
    send(bench, SEARCH, b"one")
    first = bench.calls.popleft()
    late, full = send(bench, FETCH, b"one"), send(bench, FETCH, b"one")
    full.available_bytes = 0
    bench.produce(batch())
    first()
    bench.settle()
    assert fetched(late) == [0, 1]
    assert isinstance(full.error, Busy)


def test_queued_fetch_past_the_log_end_confirms_leadership_before_failing(bench: Bench) -> None:
    bench.produce(batch())
    send(bench, SEARCH, b"client")
    first = bench.calls.popleft()
    reply = bench.send_fetch(1)
    bench.delete()
    bench.create()
    kind = type(bench.partition())
    with mock.patch.object(kind, "confirm", autospec=True, side_effect=kind.confirm) as confirm:
        first()
        bench.settle()
    assert confirm.call_count == 1
    with pytest.raises(OffsetOutOfRange):
        fetched(reply)
