"""Fetch returns only committed, intact batches, within its size and wait limits."""

import errno
import tracemalloc

import pytest

from ringlog.client.errors import (
    Busy,
    InvalidRequest,
    OffsetOutOfRange,
    PartitionDamaged,
    StaleTopic,
    UnknownTopic,
)
from ringlog.client.network.requests import API_OF
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.replicas import WatchedPartition, WatchEndsRequest
from ringlog.storage.records.batch import iter_batches
from ringlog.tools.simulator.disk.files import Call
from tests.unit.broker.core_bench import Bench, FakeReply, batch, fetched, ok, sized


@pytest.fixture
def bench() -> Bench:
    bench = Bench()
    bench.create()
    return bench


def fetch_many(
    bench: Bench,
    *targets: tuple[str, int],
    max_bytes: int = 1 << 20,
    max_wait_ms: int = 0,
    min_bytes: int = 1,
    each: int = 1 << 20,
) -> FakeReply:
    parts = [m.FetchPartition(name, b"", 0, offset, each) for name, offset in targets]
    return bench.send(m.ApiKey.FETCH, m.FetchRequest(max_wait_ms, min_bytes, max_bytes, parts))


def lengths(reply: FakeReply) -> list[int]:
    """Return the number of batches in each result."""
    counts = []
    for result in reply.result(m.FetchResponse).results:
        frame = reply.frames[result.frame] if result.frame >= 0 else b""
        counts.append(len(list(iter_batches(frame))))
    return counts


def test_fetch_starts_at_the_batch_that_contains_the_offset(bench: Bench) -> None:
    bench.produce(batch(b"0", b"1"), batch(b"2", b"3"), batch(b"4"))
    assert bench.fetch(0) == [0, 2, 4]
    assert bench.fetch(3) == [2, 4]
    assert bench.fetch(5) == []


def test_uncommitted_records_are_not_read(bench: Bench) -> None:
    bench.produce(batch())
    bench.hold_flushes = True
    bench.send_produce(batch())
    bench.settle()
    reply = bench.send_fetch()
    assert fetched(reply) == [0]
    assert reply.result(m.FetchResponse).results[0].high_watermark == 1


def test_out_of_range_error_names_the_valid_range(bench: Bench) -> None:
    bench.produce(batch(), batch(), batch())
    bench.delete_records(1)
    for offset in (-1, 0, 4):
        with pytest.raises(OffsetOutOfRange, match=r"of t-0 is outside \[1, 3\]"):
            bench.fetch(offset)


def test_offset_between_high_watermark_and_log_end_waits(bench: Bench) -> None:
    bench.hold_flushes = True
    bench.send_produce(batch(), batch())
    bench.settle()
    reply = bench.send_fetch(1, max_wait_ms=1000)
    assert not reply.done
    bench.hold_flushes = False
    bench.settle()
    assert fetched(reply) == [1]


def test_waiting_fetch_responds_as_soon_as_a_record_arrives(bench: Bench) -> None:
    reply = bench.send_fetch(max_wait_ms=777)
    bench.advance(500)
    assert not reply.done
    bench.produce(batch())
    assert fetched(reply) == [0]
    assert bench.timers.next_deadline_ms() != 777, "the timer was not cancelled"


def test_fetch_returns_empty_at_its_deadline(bench: Bench) -> None:
    reply = bench.send_fetch(max_wait_ms=1000)
    bench.advance(999)
    assert not reply.done
    bench.advance(1)
    assert fetched(reply) == []
    assert len(bench.core.partitions.readers) == 0


def test_min_bytes_counts_over_all_partitions(bench: Bench) -> None:
    bench.create("u")
    size_bytes = len(batch(b"v"))
    bench.produce(batch(b"v"))
    reply = fetch_many(bench, ("t", 0), ("u", 0), max_wait_ms=1000, min_bytes=3 * size_bytes)
    bench.settle()
    assert not reply.done
    bench.produce(batch(b"v"), topic="u")
    assert not reply.done
    bench.produce(batch(b"v"), topic="u")
    assert lengths(reply) == [1, 2]


def test_fetch_does_not_wait_if_a_size_limit_keeps_it_below_min_bytes(bench: Bench) -> None:
    bench.produce(batch())
    bench.produce(batch())
    replies = [
        fetch_many(bench, ("t", offset), max_wait_ms=1000, min_bytes=10_000, each=1)
        for offset in (0, 1)
    ]
    bench.settle()
    assert [reply.done for reply in replies] == [True, False]


def test_woken_fetch_returns_what_is_available(bench: Bench) -> None:
    # The first batch counts towards min_bytes when it commits, but is below the fetch offset.
    bench.hold_flushes = True
    bench.send_produce(batch(), batch())
    bench.settle()
    reply = bench.send_fetch(1, max_wait_ms=1000, min_bytes=2 * len(batch()))
    bench.hold_flushes = False
    bench.settle()
    assert fetched(reply) == [1]


def test_fewer_than_min_bytes_are_returned_at_the_deadline(bench: Bench) -> None:
    reply = bench.send_fetch(max_wait_ms=100, min_bytes=10_000)
    bench.produce(batch())
    assert not reply.done
    bench.advance(100)
    assert fetched(reply) == [0]


def test_wait_is_capped_by_the_broker() -> None:
    bench = Bench(fetch_max_wait_ms=50)
    bench.create()
    reply = bench.send_fetch(max_wait_ms=1_000_000)
    bench.advance(50)
    assert fetched(reply) == []


def test_max_bytes_limits_the_response_but_the_first_batch_always_fits(bench: Bench) -> None:
    bench.create("u")
    bench.produce(sized(1000), sized(1000), sized(1000))
    bench.produce(sized(5000), sized(1000), topic="u")
    assert lengths(fetch_many(bench, ("t", 0), ("u", 0), max_bytes=2500)) == [2, 0]
    assert lengths(fetch_many(bench, ("u", 0), ("t", 0), max_bytes=2500)) == [1, 0]
    assert lengths(fetch_many(bench, ("t", 0), ("u", 1), max_bytes=10_000, each=1)) == [1, 1]
    assert lengths(fetch_many(bench, ("t", 3), ("u", 0), max_bytes=1)) == [0, 1]
    assert lengths(fetch_many(bench, ("t", 0), ("u", 0), max_bytes=0)) == [1, 0]


def test_response_fits_the_connections_outbound_limit(bench: Bench) -> None:
    bench.produce(*[sized(1000)] * 5)
    reply = FakeReply()
    reply.available_bytes = 2200
    body = m.FetchRequest(0, 1, 1 << 20, [m.FetchPartition("t", b"", 0, 0, 1 << 20)])
    bench.handlers[m.ApiKey.FETCH](body, [], reply, 0)
    assert len(fetched(reply)) == 2


def test_error_in_one_partition_ends_the_wait_and_does_not_hide_the_others(bench: Bench) -> None:
    bench.produce(batch())
    reply = fetch_many(bench, ("nope", 0), ("t", 0), max_wait_ms=1000, min_bytes=10_000)
    first, second = reply.result(m.FetchResponse).results
    with pytest.raises(UnknownTopic):
        ok(first)
    assert second.frame == 0


def test_stale_topic_uuid_is_rejected(bench: Bench) -> None:
    with pytest.raises(StaleTopic, match="recreated"):
        bench.fetch(uuid=bytes(16))


def test_deleting_a_topic_wakes_waiting_fetches(bench: Bench) -> None:
    reply = bench.send_fetch(max_wait_ms=10_000)
    bench.delete()
    with pytest.raises(UnknownTopic):
        fetched(reply)
    assert bench.clock_ms == 0


def test_fetch_waiting_by_uuid_is_stale_after_the_topic_is_recreated(bench: Bench) -> None:
    uuid = bench.describe().topic_uuid
    reply = bench.send_fetch(max_wait_ms=10_000, uuid=uuid)
    bench.delete()
    assert reply.done
    bench.create()
    with pytest.raises(StaleTopic):
        bench.fetch(uuid=uuid)


def test_waiting_fetches_are_bounded() -> None:
    bench = Bench(max_waiting_fetches=2)
    bench.create()
    replies = [bench.send_fetch(max_wait_ms=1000) for _ in range(3)]
    assert [reply.done for reply in replies] == [False, False, True]
    with pytest.raises(Busy, match="max_waiting_fetches"):
        fetched(replies[2])
    bench.produce(batch())
    assert fetched(replies[0]) == fetched(replies[1]) == [0]


@pytest.mark.parametrize("cold", [False, True])
def test_uncached_data_is_read_on_a_worker(bench: Bench, cold: bool) -> None:
    bench.create("u")
    bench.produce(batch(), batch())
    bench.produce(batch(), topic="u")
    bench.disk.cold = cold
    bench.hold_calls = True
    reply = fetch_many(bench, ("t", 0), ("u", 0))
    assert reply.done is not cold
    bench.hold_calls = False
    bench.settle()
    assert lengths(reply) == [2, 1]
    assert bench.core.metrics.cold_reads == cold


def test_topic_deleted_during_a_disk_read_is_not_damage(bench: Bench) -> None:
    bench.produce(batch())
    bench.disk.cold = True
    bench.hold_calls = True
    reply = bench.send_fetch()
    read = bench.calls.popleft()
    bench.hold_calls = False
    bench.delete()
    read()
    bench.settle()
    with pytest.raises(UnknownTopic, match="was deleted"):
        fetched(reply)
    assert bench.core.metrics.damaged_partitions == 0


def test_log_start_advancing_during_a_disk_read_is_not_damage(bench: Bench) -> None:
    bench.alter(segment_bytes="16384")
    for _ in range(4):
        bench.produce(sized(10_000))
    bench.disk.cold = True
    bench.hold_calls = True
    reply = bench.send_fetch(0)
    read = bench.calls.popleft()
    bench.hold_calls = False
    assert bench.delete_records(3) == 3
    read()
    bench.settle()
    with pytest.raises(OffsetOutOfRange):
        fetched(reply)
    assert bench.fetch(3) == [3]


def segment_path(bench: Bench, topic: str = "t") -> str:
    return f"{topic}-0/{0:020d}.log"


def test_damage_is_never_served_and_affects_only_one_partition(bench: Bench) -> None:
    bench.create("u")
    bench.produce(batch(b"good"), batch(b"bad"))
    bench.produce(batch(), topic="u")
    waiting = bench.send_fetch(2, max_wait_ms=10_000)
    first_size = len(batch(b"good"))
    bench.disk.damage(segment_path(bench), first_size + 70, b"\xff")
    with pytest.raises(PartitionDamaged, match="partition t-0 is damaged") as caught:
        bench.fetch(1)
    text = str(caught.value)
    assert "00000000000000000000.log" in text
    assert f"at byte {first_size}" in text
    assert "offsets 1 to" in text
    assert "ringlog log verify" in caught.value.hint
    for again in (waiting, bench.send_fetch(0), bench.send_produce(batch())):
        body = again.result(m.Message)
        with pytest.raises(PartitionDamaged):
            ok(body.results[0])  # type: ignore[attr-defined]  # both response types have results
    assert bench.fetch(topic="u") == [0]
    assert bench.produce(batch(), topic="u") == [1]
    assert bench.core.partitions.damaged()[0][0] == ("t", 0)
    assert bench.describe().partitions[0].error is not None


def test_read_error_affects_only_one_partition(bench: Bench) -> None:
    bench.produce(batch())
    bench.disk.fail(Call.READ, name="t-0", code=errno.EIO)
    with pytest.raises(PartitionDamaged):
        bench.fetch(0)
    assert bench.failure is None


def test_fetch_without_partitions_or_with_payload_frames_is_rejected(bench: Bench) -> None:
    with pytest.raises(InvalidRequest):
        bench.request(m.ApiKey.FETCH, m.FetchRequest(0, 1, 1, []), m.FetchResponse)
    body = m.FetchRequest(0, 1, 1, [m.FetchPartition("t", b"", 0, 0, 1)])
    with pytest.raises(InvalidRequest):
        bench.request(m.ApiKey.FETCH, body, m.FetchResponse, [b"x"])


def test_shutdown_wakes_waiting_fetches(bench: Bench) -> None:
    reply = bench.send_fetch(max_wait_ms=10_000)
    bench.stop()
    error = reply.result(m.FetchResponse).results[0].error
    assert error is not None
    assert "shutting down" in error.cause


def test_out_of_range_error_has_the_high_watermark_at_the_time_of_the_check(bench: Bench) -> None:
    bench.create("u")
    bench.produce(batch(), topic="u")
    bench.disk.cold = bench.hold_calls = True
    reply = fetch_many(bench, ("t", 1), ("u", 0))
    bench.settle()
    read = bench.calls.popleft()
    bench.hold_calls = False
    bench.produce(batch(b"0", b"1", b"2"))
    read()
    bench.settle()
    row = reply.result(m.FetchResponse).results[0]
    with pytest.raises(OffsetOutOfRange):
        ok(row)
    assert row.high_watermark == 0


@pytest.mark.own_process
def test_waiting_fetch_holds_no_records(bench: Bench) -> None:
    bench.produce(sized(200_000))
    tracemalloc.start()
    try:
        replies = [bench.send_fetch(max_wait_ms=1_000, min_bytes=1 << 20) for _ in range(20)]
        held_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert held_bytes < 1_000_000
    bench.advance(1_000)
    assert all(fetched(reply) == [0] for reply in replies)


@pytest.mark.parametrize("is_cold", [False, True])
def test_fetch_gets_no_records_when_the_outbound_buffers_are_full(
    bench: Bench, *, is_cold: bool
) -> None:
    bench.produce(batch())
    bench.disk.cold = is_cold
    reply = bench.send_fetch(max_wait_ms=1_000, min_bytes=1 << 20)
    reply.available_bytes = 0
    bench.settle()
    bench.advance(1_000)
    assert fetched(reply) == [] if is_cold else isinstance(reply.error, Busy)


def test_expensive_fetches_that_wake_together_do_not_starve_the_event_loop(bench: Bench) -> None:
    handler = bench.core.fetch
    began_ms = bench.clock_ms

    def attempt() -> None:
        bench.clock_ms += 50

    for _ in range(5):
        handler.resume(attempt)
    assert bench.clock_ms - began_ms == 100
    bench.settle()
    assert bench.clock_ms - began_ms == 250


def test_fetch_with_too_many_partitions_is_rejected(bench: Bench) -> None:
    assert isinstance(fetch_many(bench, *[("t", 0)] * 5_000).error, InvalidRequest)


def test_repeated_entries_do_not_multiply_the_work_of_other_requests(bench: Bench) -> None:
    reported = bench.request(m.ApiKey.METADATA, m.MetadataRequest(["t"] * 9), m.MetadataResponse)
    assert len(reported.topics) == 1
    for body in (
        m.MetadataRequest(list(map(str, range(30_000)))),
        m.ListOffsetsRequest([m.ListOffsetsPartition("t", b"", 0, at) for at in range(5)]),
        WatchEndsRequest(wait_ms=0, partitions=[WatchedPartition("t", b"", 0, 0, 0)] * 2),
    ):
        assert isinstance(bench.send(API_OF[type(body)], body).error, InvalidRequest)
