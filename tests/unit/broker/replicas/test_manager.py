"""Partition lookup, the count of unstored bytes, and containment of damage."""

import pytest

from ringlog.broker.replicas.manager import PartitionManager, unknown_topic
from ringlog.client.errors import Busy, PartitionDamaged, StaleTopic, UnknownPartition, UnknownTopic
from ringlog.client.protocol.groups import GROUPS_TOPIC
from ringlog.storage.errors import DamagedLog, LogDirFailed
from ringlog.storage.types import Offset
from tests.unit.broker.core_bench import NOW_MS, Bench, batch
from tests.unit.broker.groups.fake_coordinator import prepared
from tests.unit.broker.replicated import Waiter


@pytest.fixture
def bench() -> Bench:
    bench = Bench()
    bench.create(partitions=2)
    return bench


def host(bench: Bench) -> PartitionManager:
    return bench.core.partitions


def test_find_checks_name_uuid_and_partition_number(bench: Bench) -> None:
    partitions, uuid = host(bench), bench.describe().topic_uuid
    assert partitions.find("t", b"", 1) is partitions.find("t", uuid, 1)
    with pytest.raises(UnknownTopic, match="auto_create_topics") as caught:
        partitions.find("u", b"", 0)
    assert "ringlog topic create u" in caught.value.hint
    with pytest.raises(StaleTopic):
        partitions.find("t", bytes(16), 0)
    for number in (-1, 2):
        with pytest.raises(UnknownPartition, match="partitions 0 to 1"):
            partitions.find("t", b"", number)


def test_partition_that_is_being_opened_is_busy(bench: Bench) -> None:
    slot = host(bench).topics["t"].slots[0]
    slot.partition = None
    with pytest.raises(Busy, match="being opened"):
        host(bench).find("t", b"", 0)


def test_unstored_bytes_count_appended_batches(bench: Bench) -> None:
    bench.hold_flushes = True
    bench.send_produce(batch(b"a"))
    bench.send_produce(batch(b"b"), partition=1)
    size_bytes = 2 * len(batch(b"a"))
    assert bench.core.metrics.unstored_bytes_now == size_bytes
    bench.flush_one()
    assert bench.core.metrics.unstored_bytes_now == size_bytes // 2
    bench.flush_one()
    assert bench.core.metrics.unstored_bytes_now == 0


def damage() -> DamagedLog:
    return DamagedLog(
        "bad CRC", path="t-0/x.log", position=9, first_offset=Offset(1), end_offset=Offset(4)
    )


def test_damage_is_reported_once_with_file_position_and_offsets(
    bench: Bench, caplog: pytest.LogCaptureFixture
) -> None:
    partition = bench.partition()
    host(bench).damage(partition, damage())
    host(bench).damage(partition, damage())
    assert bench.core.metrics.damaged_partitions == 1
    with pytest.raises(PartitionDamaged, match=r"t-0/x\.log at byte 9.*offsets 1 to 4"):
        bench.fetch()
    assert caplog.text.count("is damaged and offline") == 1
    assert "ringlog log verify" in caplog.text
    assert bench.produce(batch(), partition=1) == [0]


def test_damage_closes_the_partition_and_a_failed_write_stops_the_broker(
    bench: Bench,
) -> None:
    host(bench).on_storage_failed(bench.partition(), damage())
    assert bench.failure is None
    error = LogDirFailed("no")
    host(bench).on_storage_failed(bench.partition(number=1), error)
    assert bench.failure is error


def test_damaged_partition_is_not_marked_clean(bench: Bench) -> None:
    bench.produce(batch())
    bench.produce(batch(), partition=1)
    host(bench).damage(bench.partition(), damage())
    key = host(bench).topics["t"].slots[0].identity.mark_key
    bench.stop()
    mark = bench.marks.get(key)
    assert mark is not None
    assert not mark.clean
    other = bench.marks.get(host(bench).topics["t"].slots[1].identity.mark_key)
    assert other is not None
    assert other.clean


def test_counts_include_damaged_partitions(bench: Bench) -> None:
    host(bench).damage(bench.partition(), damage())
    assert host(bench).count() == 2
    assert [key for key, _error in host(bench).damaged()] == [("t", 0)]


def test_listener_is_notified_of_leader_changes_and_closing(bench: Bench) -> None:
    reported: list[tuple[str, bool]] = []
    partitions = host(bench)
    partitions.on_term = lambda part: reported.append((str(part.key), part.closed_by is None))
    bench.create("u")
    assert ("u-0", True) in reported
    reported.clear()
    partitions.damage(bench.partition("u"), PartitionDamaged("planted"))
    assert reported == [("u-0", False)]
    reported.clear()
    bench.delete("t")
    assert set(reported) == {("t-0", False), ("t-1", False)}


def test_log_start_changes_of_internal_topics_are_not_logged(
    bench: Bench, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    prepared(bench)
    for name in (GROUPS_TOPIC, "t"):
        partition = bench.partition(name)
        partition.produce(batch(), NOW_MS)
        partition.pump()
        bench.settle()
        partition.delete_records(Offset(1), Waiter())
        bench.settle()
        assert partition.log.log_start == 1
    (line,) = [line for line in caplog.messages if "removed the records" in line]
    assert "partition t-0" in line


@pytest.mark.parametrize(("name", "is_advised"), [("t", True), ("__groups", False)])
def test_hint_does_not_suggest_creating_the_groups_topic(name: str, is_advised: bool) -> None:
    assert ("topic create" in unknown_topic(name).hint) == is_advised
