"""DigestReplica: checksums of a broker's own replica."""

from typing import Any

import pytest

from ringlog.broker.handlers.admin.replica_recovery import CHUNK_BYTES, MAX_BYTES
from ringlog.client.errors import InvalidRequest, PartitionDamaged
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.replicas import DigestReplicaRequest, DigestReplicaResponse
from ringlog.storage.types import Offset
from tests.faults.brokers import FIRST, LAST, VALUES, Brokers
from tests.unit.broker.core_bench import Bench, batch
from tests.unit.broker.replicated import Waiter

END = len(VALUES)


def digest(bench: Bench, offset: int = 0, end: int = END, **named: Any) -> DigestReplicaResponse:
    wanted = {"topic": "t", "topic_uuid": b"", "partition": 0, "max_bytes": 1 << 30, **named}
    body = DigestReplicaRequest(offset=offset, end_offset=end, **wanted)
    return bench.request(m.ApiKey.DIGEST_REPLICA, body, DigestReplicaResponse)


@pytest.fixture
def brokers() -> Brokers:
    return Brokers()


def test_equal_replicas_have_equal_digests_despite_different_segments(brokers: Brokers) -> None:
    brokers.partition_on(2).log.roll(1 << 50, if_due=True)
    found = [digest(brokers.bench(number)) for number in (1, 2, 3)]
    assert found[0].next_offset == found[0].high_watermark == END
    assert found[0].size_bytes > sum(map(len, VALUES))
    assert found.count(found[0]) == 3
    part = digest(brokers.bench(1), 3, 5)
    assert part.next_offset == 5
    assert part.crc != found[0].crc


def test_request_reads_a_bounded_amount(brokers: Brokers) -> None:
    bench = brokers.bench(2)
    assert digest(bench, max_bytes=1).next_offset == 1
    bounds = digest(bench, -1)
    assert (bounds.size_bytes, bounds.log_start, bounds.high_watermark) == (0, 0, END)
    assert CHUNK_BYTES < MAX_BYTES


def test_nothing_above_the_high_watermark_is_digested(brokers: Brokers) -> None:
    for number in (2, 3):
        brokers.bench(number).hold_flushes = True
    brokers.bench(1).send_produce(batch(b"open"))
    brokers.settle()
    assert brokers.partition_on(1).log.end.offset == END + 1
    assert digest(brokers.bench(1), end=1 << 40).next_offset == END


def test_batch_that_crosses_the_end_offset_ends_the_request(brokers: Brokers) -> None:
    assert brokers.send(batch(b"one", b"two")) == [END]
    for end, next_offset in ((END, END), (END + 1, END), (END + 2, END + 2)):
        assert digest(brokers.bench(1), end=end).next_offset == next_offset
    within = digest(brokers.bench(1), END, END + 1)
    assert (within.next_offset, within.size_bytes, within.high_watermark) == (END, 0, END + 2)


def test_replica_being_re_replicated_reports_only_what_it_has(brokers: Brokers) -> None:
    brokers.bench(3).hold_flushes = True
    brokers.refetch(3)
    brokers.until(lambda: brokers.is_caught_up(3))
    for offset in (0, 5):
        found = digest(brokers.bench(3), offset)
        assert (found.high_watermark, found.next_offset, found.size_bytes) == (0, offset, 0)


def test_deleted_records_are_not_an_error(brokers: Brokers) -> None:
    brokers.partition_on(1).delete_records(Offset(4), Waiter())
    brokers.settle()
    found = digest(brokers.bench(1), 0)
    assert (found.log_start, found.next_offset, found.size_bytes) == (4, 0, 0)


def test_damage_found_by_a_digest_is_handled_like_any_other(brokers: Brokers) -> None:
    disk = brokers.bench(3).disk
    disk.damage(FIRST, 5_000, b"damage")
    with pytest.raises(InvalidRequest, match="being repaired from other"):  # not retriable
        digest(brokers.bench(3))
    brokers.until(lambda: brokers.repaired_segments(3) == 1)
    assert digest(brokers.bench(3)) == digest(brokers.bench(1))


def test_damaged_replica_awaiting_a_leader_fails_immediately(brokers: Brokers) -> None:
    for number in (1, 2, 3):
        brokers.kill(number)
    brokers.write(3, LAST, 5_000, b"damage")
    brokers.start(3)
    brokers.settle()
    with pytest.raises(InvalidRequest, match="is damaged; it will be re-replicated once"):
        digest(brokers.bench(3), -1)


def test_broker_without_a_replica_says_so(brokers: Brokers) -> None:
    for named in ({"topic": "u"}, {"partition": 7}, {"topic_uuid": b"x" * 16}):
        with pytest.raises(InvalidRequest, match="broker 2 holds no replica"):
            digest(brokers.bench(2), **named)


def test_damaged_replica_reports_its_damage() -> None:
    bench = Bench()
    bench.create()
    bench.produce(batch(b"x" * 1_000))
    bench.disk.damage(FIRST, 500, b"damage")
    for _ in range(2):
        with pytest.raises(PartitionDamaged):
            digest(bench)
