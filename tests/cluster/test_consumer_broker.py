"""The consumer's public behaviour against a real broker."""

import os
import threading
from collections import Counter

import pytest

from ringlog.client import Admin, BatchProducer, Consumer, Record, TopicPartition
from ringlog.client.errors import (
    ClientClosed,
    CorruptRecord,
    DeserializationFailed,
    InvalidArgument,
    OffsetOutOfRange,
    RinglogError,
    UnknownPartition,
    UnknownTopic,
)
from ringlog.client.fetch.gaps import Lost
from ringlog.client.runtime.units import unambiguous_time
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.processes import CliBroker
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until


def fill(address: str, topic: str, count: int, partitions: int = 1) -> None:
    """Create a topic with `count` records per partition.

    Each value is `<partition>:<offset>`, and each timestamp is 1,000 times the offset.
    """
    with Admin(address) as admin:
        admin.create_topic(topic, partitions=partitions)
    with BatchProducer(address, batch_size=7) as producer:
        for offset in range(count):
            for partition in range(partitions):
                producer.send(
                    topic,
                    b"%d:%d" % (partition, offset),
                    partition=partition,
                    timestamp_ms=1000 * offset,
                )
        producer.flush(WAIT_TIMEOUT_S)


def take(consumer: Consumer, count: int) -> list[Record]:
    records: list[Record] = []
    while len(records) < count:
        got = consumer.poll(WAIT_TIMEOUT_S, count - len(records))
        assert got, f"{len(records)} of {count} records within {WAIT_TIMEOUT_S} s"
        records += got
    return records


def test_reads_every_partition_in_order(broker: InProcessBroker) -> None:
    fill(broker.address, "many", 100, partitions=5)
    with Consumer(
        "many", bootstrap_servers=broker.address, auto_offset_reset="earliest"
    ) as consumer:
        records = take(consumer, 500)
        assert all(r.value == b"%d:%d" % (r.partition, r.offset) for r in records)
        assert Counter(r.partition for r in records) == dict.fromkeys(range(5), 100)
        for partition in range(5):
            offsets = [r.offset for r in records if r.partition == partition]
            assert offsets == list(range(100))
        assert consumer.poll(0.1) == []
        assert set(consumer.lag().values()) == {0}
        until(lambda: consumer.health().state == "ok")


def test_latest_offset_is_resolved_in_the_constructor(broker: InProcessBroker) -> None:
    fill(broker.address, "t", 10)
    with (
        Consumer("t", bootstrap_servers=broker.address) as consumer,
        BatchProducer(broker.address) as sender,
    ):
        sender.send("t", b"new").result(WAIT_TIMEOUT_S)
        assert [r.value for r in take(consumer, 1)] == [b"new"]


def test_seek_pause_and_positions(broker: InProcessBroker) -> None:
    fill(broker.address, "t", 50, partitions=2)
    one, two = TopicPartition("t", 0), TopicPartition("t", 1)
    with Consumer(bootstrap_servers=broker.address, auto_offset_reset="earliest") as consumer:
        consumer.assign([one, two])
        consumer.pause(two)
        assert {r.partition for r in take(consumer, 50)} == {0}
        assert consumer.poll(0.1) == []
        assert consumer.paused == {two}
        assert (consumer.position(*one), consumer.position(*two)) == (50, 0)
        consumer.seek("t", 0, 45)
        assert [r.offset for r in take(consumer, 5)] == [45, 46, 47, 48, 49]
        consumer.seek_to_timestamp(unambiguous_time(20_000), one)
        assert take(consumer, 1)[0].offset == 20
        consumer.seek_to_end(one)
        assert consumer.position(*one) == 50
        consumer.seek_to_beginning(one)
        assert take(consumer, 1)[0].offset == 0
        consumer.resume(two)
        consumer.seek_to_end(one)
        assert {r.partition for r in take(consumer, 50)} == {1}
        assert consumer.offsets_for_times(
            {one: unambiguous_time(30_000), two: unambiguous_time(10**9)}
        ) == {one: 30, two: None}
        assert consumer.end_offsets([one]) == {one: 50}
        assert consumer.beginning_offsets([two]) == {two: 0}


def test_iteration_advances_position_per_record(broker: InProcessBroker) -> None:
    fill(broker.address, "t", 30)
    with Consumer("t", bootstrap_servers=broker.address, auto_offset_reset="earliest") as consumer:
        for record in consumer:
            assert consumer.position("t", 0) == record.offset + 1
            if record.offset == 4:
                consumer.seek("t", 0, 20)
            if record.offset == 22:
                consumer.pause()
                assert consumer.poll(0.1) == []
                consumer.resume()
            if record.offset == 29:
                break
            assert record.offset in {*range(5), *range(20, 30)}


def test_replay_reads_a_range_without_moving_positions(broker: InProcessBroker) -> None:
    fill(broker.address, "t", 40, partitions=2)
    with Consumer("t", bootstrap_servers=broker.address) as consumer:
        by_offset = [(r.partition, r.offset) for r in consumer.replay("t", {0: 35}, {0: 38, 1: 2})]
        assert sorted(by_offset) == [(0, 35), (0, 36), (0, 37), (1, 0), (1, 1)]
        by_time = [
            r.offset
            for r in consumer.replay("t", unambiguous_time(10_000), unambiguous_time(12_000))
        ]
        assert sorted(by_time) == [10, 10, 11, 11]
        assert len(list(consumer.replay("t"))) == 80
        assert consumer.position("t", 0) == 40


def test_deleted_offsets_call_on_lost_or_raise(broker: InProcessBroker) -> None:
    fill(broker.address, "t", 20)
    with Admin(broker.address) as admin:
        admin.delete_records("t", 0, 12)
    seen: list[Lost] = []
    with Consumer(
        "t", bootstrap_servers=broker.address, auto_offset_reset="earliest", on_lost=seen.append
    ) as consumer:
        consumer.seek("t", 0, 3)
        assert take(consumer, 1)[0].offset == 12
        assert seen == [Lost(TopicPartition("t", 0), 3, 12)]
    with Consumer("t", bootstrap_servers=broker.address, auto_offset_reset="none") as consumer:
        consumer.seek("t", 0, 3)
        with pytest.raises(OffsetOutOfRange, match="12"):
            consumer.poll(WAIT_TIMEOUT_S)
        assert consumer.health().state == "stuck"
        consumer.seek("t", 0, 19)
        assert take(consumer, 1)[0].offset == 19


def test_failing_deserializer_blocks_at_its_record_until_seek(broker: InProcessBroker) -> None:
    def picky(value: bytes | None) -> str:
        assert value is not None
        if value == b"0:5":
            raise ValueError("no five")
        return value.decode()

    with (
        Consumer(bootstrap_servers=broker.address, value_deserializer=picky) as consumer,
    ):
        fill(broker.address, "t", 8)
        consumer.subscribe("t")
        consumer.seek_to_beginning()
        assert [r.value for r in take(consumer, 5)] == [f"0:{number}" for number in range(5)]
        for _ in range(2):
            with pytest.raises(DeserializationFailed, match="seek to offset 6") as caught:
                consumer.poll(WAIT_TIMEOUT_S)
            assert isinstance(caught.value.record, Record)
            assert caught.value.record.value == b"0:5"
        consumer.seek("t", 0, 6)
        assert [r.value for r in take(consumer, 2)] == ["0:6", "0:7"]


def test_added_partitions_are_read_from_the_beginning(broker: InProcessBroker) -> None:
    fill(broker.address, "t", 1)
    assigned: list[list[TopicPartition]] = []
    with Consumer(bootstrap_servers=broker.address, metadata_max_age_ms=100) as consumer:
        consumer.subscribe("t", on_assign=assigned.append)
        with Admin(broker.address) as admin:
            admin.add_partitions("t", 3)
        with BatchProducer(broker.address) as producer:
            producer.send("t", b"early", partition=2).result(WAIT_TIMEOUT_S)
        assert [(r.partition, r.offset) for r in take(consumer, 1)] == [(2, 0)]
        assert [TopicPartition("t", 1), TopicPartition("t", 2)] in assigned


def test_consumer_resumes_after_broker_kill_9(broker_process: CliBroker) -> None:
    fill(broker_process.address, "t", 500)
    with Consumer(
        "t",
        bootstrap_servers=broker_process.address,
        auto_offset_reset="earliest",
        max_partition_fetch_bytes=500,
    ) as consumer:
        records = take(consumer, 50)
        broker_process.kill()
        broker_process.start()
        records += take(consumer, 450)
        assert [r.offset for r in records] == list(range(500))


def test_corrupt_records_are_never_delivered(broker_process: CliBroker) -> None:
    address = broker_process.address
    fill(address, "good", 5)
    fill(address, "bad", 500)
    with Consumer(
        ["bad", "good"], bootstrap_servers=address, auto_offset_reset="earliest"
    ) as consumer:
        take(consumer, 505)
        (segment,) = broker_process.data.glob("bad-0/*.log")
        with segment.open("r+b") as file:
            file.seek(segment.stat().st_size // 2)
            byte = file.read(1)
            file.seek(-1, os.SEEK_CUR)
            file.write(bytes([byte[0] ^ 1]))
        consumer.seek_to_beginning()
        records: list[Record] = []
        error = None
        while error is None:
            try:
                records += consumer.poll(WAIT_TIMEOUT_S)
            except RinglogError as caught:
                error = caught
        assert error.code in {"PARTITION_DAMAGED", CorruptRecord.__name__}
        offsets = [record.offset for record in records if record.topic == "bad"]
        assert offsets == list(range(len(offsets)))
        assert len(offsets) < 500
        assert all(record.value == b"0:%d" % record.offset for record in records)
        goods = sum(record.topic == "good" for record in records)
        take(consumer, 5 - goods)


def test_invalid_arguments_raise_and_close_interrupts_poll(broker: InProcessBroker) -> None:
    with pytest.raises(UnknownTopic, match="ringlog topic create"):
        Consumer("nope", bootstrap_servers=broker.address)
    with pytest.raises(UnknownTopic, match="ringlog topic create"):
        Consumer("nope", bootstrap_servers=broker.address, group_id="g")
    with pytest.raises(InvalidArgument, match="earliest, latest, none"):
        Consumer(
            "nope",
            bootstrap_servers=broker.address,
            auto_offset_reset="middle",  # type: ignore[arg-type]  # deliberately invalid
        )
    consumer = Consumer(bootstrap_servers=broker.address)
    with pytest.raises(UnknownPartition, match=r"call assign\(\) or subscribe\(\)"):
        consumer.seek("t", 0, 0)
    fill(broker.address, "t", 1)
    consumer.subscribe("t")
    failed: list[RinglogError] = []

    def wait() -> None:
        try:
            consumer.poll(WAIT_TIMEOUT_S)
        except ClientClosed as error:
            failed.append(error)

    waiter = threading.Thread(target=wait)
    waiter.start()
    consumer.close()
    waiter.join(WAIT_TIMEOUT_S)
    assert len(failed) == 1
    consumer.close()


@pytest.mark.parametrize("is_replay", [False, True])
def test_leases_and_replays_do_not_wait_for_fetch_min_bytes(
    broker: InProcessBroker, is_replay: bool
) -> None:
    fill(broker.address, "few", 20)
    with Consumer(
        "few",
        bootstrap_servers=broker.address,
        group_id="g",
        group_mode="shared",
        fetch_min_bytes=1 << 20,
        fetch_max_wait_ms=60_000,
        request_timeout_ms=15_000,
    ) as consumer:
        assert list(consumer.replay("few")) if is_replay else consumer.poll(15)
