"""WatchEnds reports differing offsets immediately and otherwise waits for a change."""

import pytest

from ringlog.client.errors import Busy, InvalidRequest, LeaderNotAvailable, UnknownTopic, error_from
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.replicas import WatchedPartition, WatchEndsRequest, WatchEndsResponse
from ringlog.storage.records.codec import encode_batch
from tests.faults.brokers import FIRST, VALUES, Brokers, served
from tests.unit.broker.core_bench import Bench, FakeReply
from tests.unit.broker.replicas.test_damage import damage_now


def watch(bench: Bench, *rows: tuple[str, int, int], wait_ms: int = 5_000) -> FakeReply:
    watched = [WatchedPartition(topic, b"", 0, start, end) for topic, start, end in rows]
    return bench.send(m.ApiKey.WATCH_ENDS, WatchEndsRequest(watched, wait_ms))


def changed(reply: FakeReply) -> list[tuple[int, int, int]]:
    rows = reply.result(WatchEndsResponse).changed
    return [(row.index, row.log_start, row.high_watermark) for row in rows]


def test_differing_offsets_are_reported_immediately() -> None:
    bench = Bench()
    bench.create("a")
    bench.create("b")
    bench.produce(encode_batch([b"1", b"2"]), topic="b")
    reply = watch(bench, ("a", 0, 0), ("b", -1, -1))
    assert changed(reply) == [(1, 0, 2)]


def test_waits_count_towards_the_fetch_limit_but_changes_are_still_reported() -> None:
    bench = Bench(max_waiting_fetches=2)
    bench.create("a")
    waiting = [watch(bench, ("a", 0, 0)), bench.send_fetch(topic="a", max_wait_ms=1_000)]
    refusal = watch(bench, ("a", 0, 0)).error
    assert isinstance(refusal, Busy)
    assert "max_waiting_fetches" in refusal.cause
    assert not any(reply.done for reply in waiting)
    assert changed(watch(bench, ("a", -1, -1))) == [(0, 0, 0)]


def test_change_ends_the_wait() -> None:
    bench = Bench()
    bench.create("a")
    reply = watch(bench, ("a", 0, 0))
    bench.advance(4_999)
    assert not reply.done
    bench.produce(encode_batch([b"1"]), topic="a")
    assert changed(reply) == [(0, 0, 1)]


def test_wait_ends_when_the_log_start_moves_or_at_the_deadline() -> None:
    bench = Bench()
    bench.create("a")
    bench.produce(encode_batch([b"1", b"2"]), topic="a")
    reply = watch(bench, ("a", 0, 2))
    body = m.DeleteRecordsRequest("a", b"", 0, 1, 1_000)
    bench.request(m.ApiKey.DELETE_RECORDS, body, m.DeleteRecordsResponse)
    assert changed(reply) == [(0, 1, 2)]
    idle = watch(bench, ("a", 1, 2), wait_ms=10)
    bench.advance(10)
    assert changed(idle) == []


def test_missing_partition_is_reported_and_a_removed_one_ends_the_wait() -> None:
    bench = Bench()
    bench.create("a")
    (row,) = watch(bench, ("nope", 0, 0)).result(WatchEndsResponse).changed
    assert row.error is not None
    assert isinstance(error_from(row.error), UnknownTopic)
    reply = watch(bench, ("a", 0, 0))
    bench.delete("a")
    assert reply.result(WatchEndsResponse).changed[0].error is not None


def test_too_many_partitions_are_rejected() -> None:
    bench = Bench()
    reply = watch(bench, *[("a", 0, 0)] * 100_001)
    assert isinstance(reply.error, InvalidRequest)


def test_new_epoch_is_reported_with_epoch_starts_even_if_offsets_are_equal() -> None:
    bench = Bench()
    bench.create("a")
    bench.produce(encode_batch([b"1", b"2"]), topic="a")
    bench = bench.crashed().crashed()

    def ask(end: int, epoch: int | None) -> FakeReply:
        request = WatchEndsRequest([WatchedPartition("a", b"", 0, 0, end, epoch)], 5_000)
        return bench.send(m.ApiKey.WATCH_ENDS, request)

    (row,) = ask(2, 1).result(WatchEndsResponse).changed
    assert (row.leader_epoch, row.starts) == (3, ((1, 0), (3, 2))), "epoch 2 has no record"
    (row,) = ask(1, 3).result(WatchEndsResponse).changed
    assert (row.leader_epoch, row.starts) == (3, ())
    assert not ask(2, 3).done
    assert not ask(2, None).done, "an older coordinator would poll in a tight loop"


def test_lost_ranges_are_in_every_response_but_do_not_end_the_wait() -> None:
    brokers = Brokers()
    for number in (1, 2, 3):
        damage_now(brokers, number, FIRST)
    bench = brokers.bench(1)
    with pytest.raises(LeaderNotAvailable):
        served(bench)
    (row,) = watch(bench, ("t", -1, -1)).result(WatchEndsResponse).changed
    assert row.lost == (), "another replica may have them"
    brokers.advance(5_000)
    reply = watch(bench, ("t", 0, len(VALUES)))
    assert not reply.done
    brokers.advance(5_000)
    for answered in (reply, watch(bench, ("t", -1, -1))):
        ((lost,),) = [row.lost for row in answered.result(WatchEndsResponse).changed]
        assert (lost.start, lost.end, "are lost" in lost.error.cause) == (0, 1, True)
