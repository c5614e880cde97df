"""Batches are stored once and in order, and acknowledged after the flush or rejected."""

import errno
import random

import pytest

from ringlog.client.errors import (
    BatchTooLarge,
    Busy,
    CorruptBatch,
    DiskFull,
    InvalidRequest,
    InvalidTimestamp,
    OutOfOrderSequence,
    ProducerFenced,
    RequestTimedOut,
    StaleTopic,
    UnknownPartition,
    UnknownTopic,
)
from ringlog.client.protocol import messages as m
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import Call, SimulatedCrash
from tests.fixtures.software import COMPILER, needs
from tests.unit.broker.core_bench import NOW_MS, Bench, batch, fetched, ok, sized


@pytest.fixture
def bench() -> Bench:
    bench = Bench()
    bench.create()
    return bench


@pytest.mark.parametrize("acks", [-1, 1])
def test_ack_never_precedes_the_flush(bench: Bench, acks: int) -> None:
    bench.hold_flushes = True
    reply = bench.send_produce(batch(b"a", b"b"), acks=acks)
    bench.settle()
    assert not reply.done
    assert bench.fetch() == []
    bench.flush_one()
    assert [r.base_offset for r in reply.result(m.ProduceResponse).results] == [0]
    assert bench.fetch() == [0]


def send_in_one_iteration(bench: Bench, *batches: bytes) -> list:
    body = m.ProduceRequest(m.ACKS_ALL, 1000, [m.ProducePartition("t", b"", 0)])
    return [bench.send(m.ApiKey.PRODUCE, body, [one]) for one in batches]


def test_small_requests_of_one_iteration_share_a_flush(bench: Bench) -> None:
    bench.hold_flushes = True
    replies = send_in_one_iteration(bench, batch(b"a"), batch(b"b"), batch(b"c"))
    bench.settle()
    assert not any(reply.done for reply in replies)
    bench.flush_one()
    offsets = [reply.result(m.ProduceResponse).results[0].base_offset for reply in replies]
    assert offsets == [0, 1, 2]


@needs(*COMPILER)  # uncompiled, a worker checks the batch first
def test_large_request_is_written_before_the_iteration_ends(bench: Bench) -> None:
    (reply,) = send_in_one_iteration(bench, batch(bytes(200_000)))
    bench.flush_one()
    assert reply.done


def test_clean_stop_stores_a_small_request_of_the_same_iteration(bench: Bench) -> None:
    send_in_one_iteration(bench, batch(b"a"))
    assert bench.restarted().fetch() == [0]


def test_acked_batches_survive_a_power_cut(bench: Bench) -> None:
    bench.produce(batch(b"a"))
    bench.hold_flushes = True
    reply = bench.send_produce(batch(b"b"))
    assert not reply.done
    after = bench.crashed()
    assert after.fetch() == [0]
    assert after.offset_at(m.LATEST) == 1


def test_kill_between_write_and_ack_sends_no_response_and_loses_no_acked_batch(
    bench: Bench,
) -> None:
    bench.produce(batch(b"a"))
    bench.disk.crash_at(bench.disk.call_count + 2, after=False)  # write, then the flush
    reply = bench.send_produce(batch(b"b"))
    with pytest.raises(SimulatedCrash):
        bench.settle()
    assert not reply.done
    assert bench.crashed(CrashMode.KILL).fetch() == [0, 1]


def test_batches_and_results_keep_the_order_of_the_request(bench: Bench) -> None:
    bench.create("u")
    targets = [m.ProducePartition(name, b"", 0) for name in ("t", "nope", "u", "t")]
    body = m.ProduceRequest(-1, 1000, targets)
    batches = [batch(b"1", b"2"), batch(), batch(), batch()]
    results = bench.request(m.ApiKey.PRODUCE, body, m.ProduceResponse, batches).results
    assert [r.base_offset for r in results] == [0, -1, 0, 2]
    with pytest.raises(UnknownTopic, match="'nope' does not exist"):
        ok(results[1])


def test_batch_after_a_retriable_rejection_is_also_rejected() -> None:
    bench = Bench(max_unflushed_bytes=1 << 20)
    bench.create()
    bench.hold_flushes = True
    reply = bench.send_produce(sized(600_000), sized(600_000), sized(10))
    bench.hold_flushes = False
    bench.settle()
    first, second, third = reply.result(m.ProduceResponse).results
    assert ok(first).base_offset == 0
    for refused in (second, third):
        with pytest.raises(Busy, match="max_unflushed_bytes"):
            ok(refused)
    assert bench.produce(sized(10)) == [1]


def test_batch_above_the_unflushed_limit_is_accepted_alone_and_then_released() -> None:
    bench = Bench(max_unflushed_bytes=1 << 20)
    bench.create()
    assert bench.produce(sized(3 << 20)) == [0]
    assert bench.produce(sized(3 << 20)) == [1]
    assert bench.core.metrics.unstored_bytes_now == 0


def test_acks_0_is_answered_before_the_flush_and_without_an_offset(bench: Bench) -> None:
    bench.hold_flushes = True
    reply = bench.send_produce(batch(), acks=0)
    assert reply.result(m.ProduceResponse).results == [m.ProduceResult(-1, 0)]
    bench.settle()
    bench.flush_one()
    assert bench.fetch() == [0]


def idempotent(sequence: int, *values: bytes, epoch: int = 0, producer_id: int = 5) -> bytes:
    return batch(
        *(values or (b"v",)),
        producer_id=producer_id,
        producer_epoch=epoch,
        base_sequence=sequence,
    )


def test_duplicate_gets_the_offset_of_its_original(bench: Bench) -> None:
    assert bench.produce(batch(b"x")) == [0]
    assert bench.produce(idempotent(0, b"a", b"b")) == [1]
    assert bench.produce(idempotent(2)) == [3]
    assert bench.produce(idempotent(0, b"a", b"b")) == [1]
    assert bench.offset_at(m.LATEST) == 4
    assert bench.core.metrics.duplicate_batches == 1


def test_duplicate_of_an_uncommitted_batch_waits_for_it(bench: Bench) -> None:
    bench.hold_flushes = True
    first = bench.send_produce(idempotent(0))
    again = bench.send_produce(idempotent(0))
    bench.settle()
    assert not first.done
    assert not again.done
    bench.hold_flushes = False
    bench.settle()
    for reply in (first, again):
        assert ok(reply.result(m.ProduceResponse).results[0]).base_offset == 0
    assert bench.offset_at(m.LATEST) == 1


@pytest.mark.parametrize("crash", [False, True])
def test_duplicate_is_detected_after_a_restart(bench: Bench, crash: bool) -> None:
    bench.produce(idempotent(0, b"a", b"b"))
    after = bench.crashed() if crash else bench.restarted()
    assert after.produce(idempotent(0, b"a", b"b")) == [0]
    assert after.produce(idempotent(2)) == [2]


def test_sequence_gap_is_rejected(bench: Bench) -> None:
    bench.produce(idempotent(0))
    with pytest.raises(OutOfOrderSequence, match="1 is next"):
        bench.produce(idempotent(2))
    assert bench.offset_at(m.LATEST) == 1


def test_other_records_with_sequence_0_are_rejected_after_the_first_have_committed(bench) -> None:
    bench.hold_flushes = True
    bench.send_produce(idempotent(0, b"a", b"b"))
    retry = bench.send_produce(idempotent(0))
    bench.settle()
    assert not retry.done
    bench.flush_one()
    assert "2 is next" in retry.result(m.ProduceResponse).results[0].error.cause


def test_older_producer_epoch_is_fenced(bench: Bench) -> None:
    bench.produce(idempotent(0, epoch=1))
    with pytest.raises(ProducerFenced, match="epoch 0 is older than 1"):
        bench.produce(idempotent(0, epoch=0))


def _truncated() -> bytes:
    return batch(b"a")[:-1]


def _flipped() -> bytes:
    data = bytearray(batch(b"abc"))
    data[-2] ^= 1
    return bytes(data)


@pytest.mark.parametrize(
    ("payload", "error"),
    [
        (_truncated(), CorruptBatch),
        (_flipped(), CorruptBatch),
        (batch() + batch(), CorruptBatch),
        (b"", CorruptBatch),
        (b"\0" * 100, CorruptBatch),
        (batch(at_ms=NOW_MS + 3_600_001), InvalidTimestamp),
        (sized(2_000), BatchTooLarge),
    ],
    ids=["truncated", "flipped", "two", "empty", "zeros", "future", "oversized"],
)
def test_invalid_batch_is_rejected_and_nothing_is_stored(
    payload: bytes, error: type[Exception]
) -> None:
    bench = Bench()
    bench.create(max_message_bytes="1024")
    with pytest.raises(error):
        bench.produce(payload)
    assert bench.offset_at(m.LATEST) == 0
    assert bench.produce(batch(at_ms=NOW_MS + 3_600_000)) == [0]


def test_timestamp_or_size_rejection_includes_the_limit() -> None:
    bench = Bench()
    bench.create(max_message_bytes="1024")
    limits = [
        bench.send_produce(payload).result(m.ProduceResponse).results[0].limit
        for payload in (batch(at_ms=NOW_MS + 3_600_001), sized(2_000), _flipped())
    ]
    assert limits == [NOW_MS + 3_600_000, 1024, -1]


def test_wrong_topic_or_partition_is_rejected(bench: Bench) -> None:
    with pytest.raises(StaleTopic):
        bench.produce(batch(), uuid=bytes(16))
    for number in (-1, 1):
        with pytest.raises(UnknownPartition, match=f"not {number}"):
            bench.produce(batch(), partition=number)


@pytest.mark.parametrize(
    ("body", "frames"),
    [
        (m.ProduceRequest(2, 10, [m.ProducePartition("t", b"", 0)]), 1),
        (m.ProduceRequest(-1, 10, [m.ProducePartition("t", b"", 0)]), 2),
        (m.ProduceRequest(-1, 10, []), 1),
        (m.ProduceRequest(-1, -1, [m.ProducePartition("t", b"", 0)]), 1),
    ],
)
def test_malformed_request_is_rejected(bench: Bench, body: m.ProduceRequest, frames: int) -> None:
    with pytest.raises(InvalidRequest):
        bench.request(m.ApiKey.PRODUCE, body, m.ProduceResponse, [batch()] * frames)
    assert bench.offset_at(m.LATEST) == 0


def test_empty_request_is_answered(bench: Bench) -> None:
    body = m.ProduceRequest(-1, 1000, [])
    assert bench.request(m.ApiKey.PRODUCE, body, m.ProduceResponse).results == []


def test_timeout_has_an_unknown_outcome(bench: Bench) -> None:
    bench.hold_flushes = True
    reply = bench.send_produce(batch(), timeout_ms=50)
    bench.advance(49)
    assert not reply.done
    bench.advance(1)
    with pytest.raises(RequestTimedOut, match="unknown"):
        ok(reply.result(m.ProduceResponse).results[0])
    bench.hold_flushes = False
    bench.settle()
    assert bench.fetch() == [0]
    assert bench.core.metrics.produce_timeouts == 1


def test_requests_that_share_the_timer_keep_their_own_deadlines(bench: Bench) -> None:
    bench.hold_flushes = True
    replies = [bench.send_produce(batch(), timeout_ms=ms) for ms in (200, 100, 300)]
    for expected in ([False, True, False], [True, True, False], [True, True, True]):
        bench.advance(100)
        assert [reply.done for reply in replies] == expected
    assert bench.core.metrics.produce_timeouts == 3


def test_deadline_after_the_response_is_not_counted_as_a_timeout(bench: Bench) -> None:
    bench.hold_flushes = True
    reply = bench.send_produce(batch(), timeout_ms=50)
    bench.hold_flushes = False
    bench.settle()
    assert reply.done
    bench.advance(50)
    assert bench.core.metrics.produce_timeouts == 0


def test_disk_reserve_rejects_a_batch_before_it_is_written() -> None:
    bench = Bench(disk_reserve_bytes=(1 << 40) - (1 << 20))
    bench.create()
    assert bench.produce(sized(500_000)) == [0]
    with pytest.raises(DiskFull, match="disk_reserve_bytes"):
        bench.produce(sized(600_000))
    assert bench.offset_at(m.LATEST) == 1
    assert bench.fetch() == [0]
    assert bench.core.metrics.disk_full_refusals == 1


def test_failed_flush_stops_the_broker_and_acks_nothing(bench: Bench) -> None:
    bench.disk.fail(Call.SYNC, name=".log")
    reply = bench.send_produce(batch())
    bench.settle()
    assert bench.failure is not None
    assert not reply.done  # the server now calls `abandon` with STORAGE_FAILED
    second = bench.send_produce(batch())
    bench.settle()
    assert not second.done
    assert not bench.flushes, "retried"


def test_write_on_a_full_disk_is_retried_and_then_acked(bench: Bench) -> None:
    bench.disk.fail(Call.WRITE, name=".log", code=errno.ENOSPC, short=10)
    reply = bench.send_produce(batch(b"a"))
    bench.settle()
    assert not reply.done
    assert bench.failure is None
    bench.advance(500)
    assert ok(reply.result(m.ProduceResponse).results[0]).base_offset == 0
    assert bench.crashed().fetch() == [0]


@pytest.mark.parametrize("policy", ["interval", "os"])
def test_weak_flush_policy_acks_from_the_page_cache(policy: str) -> None:
    bench = Bench()
    bench.create(flush_policy=policy)
    bench.produce(batch(b"a"))
    assert bench.fetch() == [0]
    assert bench.partition().log.durable.offset == 0
    assert bench.crashed(CrashMode.KILL).fetch() == [0]


def test_interval_policy_flushes_within_its_interval() -> None:
    bench = Bench()
    bench.create(flush_policy="interval", flush_interval_ms="100")
    bench.produce(batch(b"a"))
    bench.advance(99)
    assert bench.partition().log.durable.offset == 0
    bench.advance(1)
    assert bench.partition().log.durable.offset == 1
    bench.produce(batch(b"b"))
    bench.advance(100)
    assert bench.partition().log.durable.offset == 2
    assert bench.crashed().fetch() == [0, 1]


def test_random_interleavings_ack_only_flushed_batches(bench: Bench) -> None:
    rng = random.Random(3)
    bench.hold_flushes = True
    waiting = []
    for _ in range(200):
        if rng.random() < 0.5:
            waiting.append(bench.send_produce(batch(b"x" * rng.randrange(50))))
        elif bench.flushes:
            bench.flush_one()
        durable = bench.partition().log.durable.offset
        for reply in waiting:
            if reply.done:
                result = ok(reply.result(m.ProduceResponse).results[0])
                assert result.base_offset < durable
    assert fetched(bench.send_fetch()) == list(range(bench.partition().high_watermark))
