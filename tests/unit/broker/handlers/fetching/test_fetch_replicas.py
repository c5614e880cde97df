"""Fetch on replicated partitions: leader changes and diverged logs."""

import pytest

from ringlog.client.errors import BrokerError, LogDiverged, NotLeader, OffsetOutOfRange, error_from
from ringlog.client.protocol import messages as m
from tests.unit.broker.core_bench import FakeReply, batch, fetched
from tests.unit.broker.replicated import Replicated


@pytest.fixture
def cluster() -> Replicated:
    """Broker 1 wrote offsets 0 and 1 in epoch 1. Broker 2 leads epoch 2 and wrote offset 2."""
    cluster = Replicated()
    cluster.produce(b"a", b"b")
    hand_over(cluster, 2)
    cluster.produce(b"c")
    return cluster


def hand_over(cluster: Replicated, to: int) -> None:
    cluster.partition_on(cluster.leader).group.transfer(f"directory-uuid-{to}")
    cluster.until(lambda: cluster.leaders() == [to] and cluster.partition_on(to).is_ready)


def error_of(reply: FakeReply) -> BrokerError:
    (row,) = reply.result(m.FetchResponse).results
    assert row.error is not None
    return error_from(row.error)


def test_reader_with_a_matching_epoch_continues(cluster: Replicated) -> None:
    for offset, epoch in ((0, -1), (1, 1), (2, 1), (3, 2)):
        reply = cluster.bench(2).send_fetch(offset, epoch=epoch)
        assert fetched(reply) == list(range(offset, 3))


def test_reader_with_a_different_epoch_is_told_where_the_logs_diverge(cluster: Replicated) -> None:
    error = error_of(cluster.bench(2).send_fetch(3, epoch=1, max_wait_ms=1_000))
    assert isinstance(error, LogDiverged)
    assert "read up to offset 3 (exclusive) in epoch 1" in error.cause
    assert "offset 2 now has epoch 2: the records read from offset 2 onwards" in error.cause
    assert "seek to offset 2" in error.hint
    assert not error.retriable
    error = error_of(cluster.bench(2).send_fetch(2, epoch=2))
    assert isinstance(error, LogDiverged)
    assert "records read from offset 2 onwards" in error.cause
    assert isinstance(error_of(cluster.bench(2).send_fetch(2, epoch=0)), LogDiverged)


def test_epoch_is_not_checked_above_the_high_watermark(cluster: Replicated) -> None:
    for number in (1, 3):
        cluster.cut_link(2, number)
    cluster.bench(2).send_produce(batch(b"never committed"))
    reply = cluster.bench(2).send_fetch(4, epoch=1, max_wait_ms=60_000)
    cluster.bench(2).settle()
    assert not reply.done, "this log may yet be truncated"
    cluster.until(lambda: cluster.leaders() not in ([2], []) and 2 not in cluster.leaders())
    assert not reply.done, "there is no leader to redirect to"
    for number in (1, 3):
        cluster.restore_link(2, number)
    cluster.until(lambda: reply.done)
    error = error_of(reply)
    assert isinstance(error, NotLeader)
    assert error.broker_id == cluster.leader != 2


def test_deposed_leader_rejects_readers_of_a_newer_epoch(
    cluster: Replicated,
) -> None:
    error = error_of(cluster.bench(2).send_fetch(3, epoch=7))
    assert isinstance(error, NotLeader)
    assert "epoch 7" in error.cause
    assert error.refresh_metadata


def test_confirmed_leader_reports_an_offset_beyond_the_log_end_as_out_of_range(
    cluster: Replicated,
) -> None:
    reply = cluster.bench(2).send_fetch(4, epoch=2)
    cluster.settle()
    assert isinstance(error_of(reply), OffsetOutOfRange)


def test_unconfirmed_leader_does_not_report_an_offset_as_beyond_the_log_end(
    cluster: Replicated,
) -> None:
    for other in (1, 3):
        cluster.cut_link(2, other)
    reply = cluster.bench(2).send_fetch(4)
    cluster.until(lambda: reply.done)
    assert error_of(reply).retriable


def test_fetch_of_an_uncommitted_offset_waits_through_a_leader_change(
    cluster: Replicated,
) -> None:
    for number in (1, 3):
        cluster.bench(number).hold_flushes = True
    cluster.bench(2).send_produce(batch(b"d"), batch(b"e"), timeout_ms=600_000)
    waits = cluster.bench(2).send_fetch(4, max_wait_ms=600_000)
    cluster.settle()
    assert not waits.done
    assert cluster.partition_on(2).high_watermark == 3
    for number in (1, 3):
        cluster.bench(number).hold_flushes = False
    cluster.settle()
    assert fetched(waits) == [4]
    hand_over(cluster, 3)
    reply = cluster.bench(3).send_fetch(4, epoch=2)
    assert fetched(reply) == [4]


def test_records_committed_before_the_local_write_are_returned_after_it(
    cluster: Replicated,
) -> None:
    waits = cluster.bench(2).send_fetch(3, max_wait_ms=600_000)
    cluster.bench(2).hold_flushes = True
    cluster.bench(2).send_produce(batch(b"d"), timeout_ms=600_000)
    cluster.settle()
    assert cluster.partition_on(2).high_watermark == 4
    assert not waits.done
    cluster.bench(2).hold_flushes = False
    cluster.settle()  # no time passes
    assert fetched(waits) == [3]


def test_all_waiting_fetches_are_redirected_to_the_next_leader_at_once(cluster: Replicated) -> None:
    replies = [cluster.bench(2).send_fetch(3, max_wait_ms=600_000) for _ in range(5)]
    cluster.partition_on(2).group.transfer("directory-uuid-3")
    cluster.settle()  # no time passes
    for reply in replies:
        error = error_of(reply)
        assert isinstance(error, NotLeader)
        assert (error.broker_id, error.endpoint) == (3, "b3:5555")
    assert len(cluster.bench(2).core.partitions.readers) == 0


def test_fetches_are_not_redirected_while_no_other_leader_is_known(cluster: Replicated) -> None:
    reply = cluster.bench(2).send_fetch(3, max_wait_ms=600_000)
    for number in (1, 3):
        cluster.kill(number)
    cluster.until(lambda: not cluster.leaders())
    assert not reply.done
    for number in (1, 3):
        cluster.start(number)
    cluster.until(cluster.leaders)
    if cluster.leader == 2:
        cluster.until(lambda: cluster.partition_on(2).is_ready)
        cluster.produce(b"d")
        assert fetched(reply) == [3]
    else:
        cluster.until(lambda: reply.done)
        assert isinstance(error_of(reply), NotLeader)


def test_reader_beyond_the_log_end_is_told_of_replaced_records(cluster: Replicated) -> None:
    error = error_of(cluster.bench(2).send_fetch(9, epoch=1))
    assert isinstance(error, LogDiverged), "out of range would make it skip offset 2"
    assert "it now ends at offset 3: the records read from offset 2 onwards" in error.cause
    hand_over(cluster, 3)
    reply = cluster.bench(3).send_fetch(9, epoch=2)
    cluster.until(lambda: reply.done)
    assert isinstance(error_of(reply), OffsetOutOfRange), "no records were replaced"
