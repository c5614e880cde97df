"""A broker process driven by raw requests: produce and fetch, kill -9 and restart."""

import time

import msgspec
import pytest

from ringlog.client.errors import (
    BatchTooLarge,
    CorruptBatch,
    OffsetOutOfRange,
    OutOfOrderSequence,
    StaleTopic,
    UnknownTopic,
)
from ringlog.client.protocol import messages as m
from ringlog.storage.records.codec import Record, encode_batch
from ringlog.storage.types import Offset
from tests.fixtures.processes import CliBroker
from tests.fixtures.wire_client import WireClient, records_in


def batch(*values: bytes, sequence: int | None = None) -> bytes:
    now_ms = time.time_ns() // 1_000_000
    if sequence is None:
        return encode_batch(values, timestamps=now_ms)
    return encode_batch(
        values, timestamps=now_ms, producer_id=9, producer_epoch=0, base_sequence=sequence
    )


def read_all(client: WireClient, topic: str, offset: int = 0) -> list[Record]:
    records: list[Record] = []
    while True:
        _result, data = client.fetch(topic, offset)
        if not data:
            return records
        records += records_in(data)
        offset = records[-1].offset + 1


def test_produce_and_fetch_round_trip_in_order(broker_process: CliBroker) -> None:
    with WireClient(broker_process.address) as client:
        uuid = client.create_topic("orders", 2, {"segment.bytes": "16384"})
        sent = [b"%d" % i * 50 for i in range(200)]
        for i in range(0, 200, 4):
            assert client.produce("orders", batch(*sent[i : i + 4]), topic_uuid=uuid) == i
        assert [record.value for record in read_all(client, "orders")] == sent
        assert [record.offset for record in read_all(client, "orders", 100)] == list(
            range(100, 200)
        )
        assert client.delete_records("orders", 150) == 150
        with pytest.raises(OffsetOutOfRange, match=r"\[150, 200\]"):
            client.fetch("orders", 149)
        with pytest.raises(CorruptBatch):
            client.produce("orders", batch(b"x")[:-1])
        client.create_topic("small", 1, {"max.message.bytes": "1024"})
        with pytest.raises(BatchTooLarge, match="the limit is 1024"):
            client.produce("small", batch(bytes(2000)))
        assert client.list_offset("orders", m.LATEST) == 200


def test_long_poll_returns_when_a_record_arrives(broker_process: CliBroker) -> None:
    with WireClient(broker_process.address) as reader, WireClient(broker_process.address) as writer:
        writer.create_topic("t")
        target = m.FetchPartition("t", b"", 0, 0, 1 << 20)
        reader.send(m.ApiKey.FETCH, m.FetchRequest(20_000, 1, 1 << 20, [target]))
        assert reader.is_silent(200)
        begin = time.monotonic()
        writer.produce("t", batch(b"woken"))
        header, frames = reader.receive()
        assert time.monotonic() - begin < 15
        assert header.error is None
        assert [record.value for record in records_in(frames[0])] == [b"woken"]


def test_recreated_topic_has_new_uuid_and_no_old_records(broker_process: CliBroker) -> None:
    with WireClient(broker_process.address) as client:
        old = client.create_topic("t")
        client.produce("t", batch(b"old"))
        client.delete_topic("t")
        with pytest.raises(UnknownTopic):
            client.fetch("t", 0)
        new = client.create_topic("t")
        assert new != old
        with pytest.raises(StaleTopic):
            client.produce("t", batch(b"x"), topic_uuid=old)
        client.produce("t", batch(b"new"))
    broker_process.stop()
    broker_process.start()
    with WireClient(broker_process.address) as client:
        assert [record.value for record in read_all(client, "t")] == [b"new"]
        assert client.describe_topic("t").topic_uuid == new


def value_of(sequence: int) -> bytes:
    return b"%d" % sequence + b"x" * 100


def send_until_killed(client: WireClient, first: int, count: int) -> dict[int, int]:
    """Produce `count` batches, eight at a time. Return the acked sequence numbers by offset."""
    acked: dict[int, int] = {}
    waiting: dict[int, int] = {}
    for sequence in range(first, first + count):
        body = m.ProduceRequest(-1, 30_000, [m.ProducePartition("t", b"", 0)])
        payload = batch(value_of(sequence), sequence=sequence)
        waiting[client.send(m.ApiKey.PRODUCE, body, [payload])] = sequence
        while len(waiting) >= 8:
            header, _frames = client.receive()
            (result,) = msgspec.msgpack.decode(header.body, type=m.ProduceResponse).results
            assert result.error is None
            acked[result.base_offset] = waiting.pop(header.correlation_id)
    return acked


def test_kill_9_keeps_acked_records_and_producer_sequences(
    broker_process: CliBroker,
) -> None:
    acked: dict[int, int] = {}
    for life in range(3):
        with WireClient(broker_process.address) as client:
            if life == 0:
                client.create_topic("t", 1, {"segment.bytes": "16384"})
            # Up to seven batches after the last ack have an unknown outcome, so resend them all.
            first = max(acked.values(), default=-1) + 1
            acked |= send_until_killed(client, first, 300)
        broker_process.kill()
        broker_process.start()
    with WireClient(broker_process.address) as client:
        stored = {record.offset: record.value for record in read_all(client, "t")}
        for offset, sequence in acked.items():
            assert stored[Offset(offset)] == value_of(sequence)
        # The records are in the order sent, without gaps or duplicates.
        assert list(stored.values()) == [value_of(sequence) for sequence in range(len(stored))]
        with pytest.raises(OutOfOrderSequence):
            client.produce("t", batch(b"x", sequence=100_000))
