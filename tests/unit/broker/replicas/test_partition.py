"""Appending, waiting, reading and closing on one partition."""

import pytest

from ringlog.broker.replicas.partition import Partition
from ringlog.client.errors import BrokerError, BrokerStopping, NotLeader, StaleTopic
from ringlog.storage.errors import BadTimestamp, OffsetOutOfRange, TooLarge
from ringlog.storage.types import Offset, Position
from tests.unit.broker.core_bench import NOW_MS, Bench, batch, sized


class Waiter:
    def __init__(self) -> None:
        self.ends: list[BrokerError | None] = []

    def on_complete(self, error: BrokerError | None) -> None:
        self.ends.append(error)


@pytest.fixture
def bench() -> Bench:
    bench = Bench()
    bench.create()
    return bench


def produce(partition: Partition, *values: bytes, sequence: int = -1) -> tuple[int, Position]:
    named = {}
    if sequence >= 0:
        named = {"producer_id": 1, "producer_epoch": 0, "base_sequence": sequence}
    produced = partition.produce(batch(*values, **named), NOW_MS)
    return produced.base_offset, produced.end


def test_wait_ends_when_its_batch_commits(bench: Bench) -> None:
    partition, waiter = bench.partition(), Waiter()
    offset, end = produce(partition, b"a", b"b")
    assert (offset, end) == (0, Position(Offset(2), 0))
    partition.await_commit(end, waiter)
    partition.pump()
    assert waiter.ends == []
    bench.settle()
    assert waiter.ends == [None]


def test_wait_for_a_committed_position_ends_immediately(bench: Bench) -> None:
    bench.produce(batch(producer_id=1, producer_epoch=0, base_sequence=0))
    partition, waiter = bench.partition(), Waiter()
    offset, end = produce(partition, sequence=0)
    assert offset == 0
    partition.await_commit(end, waiter)
    assert waiter.ends == [None]


def test_duplicate_is_detected_and_has_the_end_of_its_original(bench: Bench) -> None:
    partition = bench.partition()
    first = partition.produce(
        batch(b"a", b"b", producer_id=1, producer_epoch=0, base_sequence=0), NOW_MS
    )
    again = partition.produce(
        batch(b"a", b"b", producer_id=1, producer_epoch=0, base_sequence=0), NOW_MS
    )
    assert not first.is_duplicate
    assert again.is_duplicate
    assert (again.base_offset, again.end) == (first.base_offset, first.end)
    assert partition.log.end.offset == 2


def test_retry_is_deduplicated_even_if_the_limits_have_changed(bench: Bench) -> None:
    partition = bench.partition()
    sent = batch(b"a" * 2_000, producer_id=1, producer_epoch=0, base_sequence=0)
    new = batch(b"a" * 2_000, producer_id=1, producer_epoch=0, base_sequence=1)
    first = partition.produce(sent, NOW_MS)
    bench.alter(max_message_bytes="1024")
    for now_ms in (NOW_MS, NOW_MS - 10**12):
        assert partition.produce(sent, now_ms).base_offset == first.base_offset
        with pytest.raises(TooLarge):
            partition.produce(new, now_ms)
    bench.alter(max_message_bytes=None)
    with pytest.raises(BadTimestamp):
        partition.produce(new, NOW_MS - 10**12)


def test_produce_is_rejected_while_the_producer_state_is_loading(bench: Bench) -> None:
    # After a deep truncation, a replica may be elected before its producer state is rebuilt.
    partition = bench.partition()
    produce(partition, sequence=0)
    partition.log._history.is_known = False
    with pytest.raises(NotLeader, match="still loading") as caught:
        produce(partition, sequence=1)
    assert caught.value.retriable
    assert partition.log.end.offset == 1
    partition.log._history.is_known = True
    produce(partition, sequence=1)


def test_readers_are_notified_only_of_committed_bytes(bench: Bench) -> None:
    partition = bench.partition()
    heard: list[int] = []
    bench.core.partitions.on_readable = (  # type: ignore[method-assign]  # a spy
        lambda partition, size_bytes: heard.append(size_bytes)
    )
    produce(partition, b"a")
    produce(partition, b"bb")
    partition.pump()
    assert heard == []
    bench.settle()
    assert sum(heard) == len(batch(b"a")) + len(batch(b"bb"))


def test_readable_means_committed_and_not_deleted(bench: Bench) -> None:
    bench.produce(batch(), batch())
    partition = bench.partition()
    bench.hold_flushes = True
    bench.send_produce(batch())
    assert [partition.readable_from(Offset(i)) for i in range(4)] == [True, True, False, False]
    for offset in (-1, 4):
        with pytest.raises(OffsetOutOfRange, match=r"\[0, 2\]"):
            partition.readable_from(Offset(offset))


def test_close_ends_each_wait_once_and_rejects_new_requests(bench: Bench) -> None:
    bench.produce(batch())
    partition = bench.partition()
    bench.hold_flushes = True
    commit, delete = Waiter(), Waiter()
    _offset, end = produce(partition)
    partition.await_commit(end, commit)
    partition.delete_records(Offset(1), delete)
    error = BrokerStopping("bye")
    partition.close(error)
    bench.hold_flushes = False
    bench.settle()
    assert commit.ends == [error]
    assert delete.ends == [error]
    for request in (
        lambda: produce(partition),
        lambda: partition.readable_from(Offset(0)),
        lambda: partition.delete_records(Offset(0), Waiter()),
    ):
        with pytest.raises(BrokerStopping):
            request()


def test_retention_skips_a_closed_partition(bench: Bench) -> None:
    bench.alter(segment_bytes="16384", retention_bytes="0")
    for _ in range(3):
        bench.produce(sized(10_000))
    partition = bench.partition()
    partition.close(StaleTopic("gone"))
    partition.apply_retention(NOW_MS)
    bench.settle()
    assert partition.log.log_start == 0


def test_same_log_start_is_proposed_only_once(bench: Bench) -> None:
    bench.alter(segment_bytes="16384", retention_bytes="0")
    for _ in range(3):
        bench.produce(sized(10_000))
    partition = bench.partition()
    own = partition.log.end.own
    for _ in range(5):
        partition.apply_retention(NOW_MS)
    assert partition.log.end.own == own + 1
    bench.settle()
    assert partition.log.log_start == 3
