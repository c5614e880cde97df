"""Tests for serializing, validating and partitioning a record."""

import random
import tracemalloc
import weakref
from typing import Any

import pytest

from ringlog.client.errors import (
    BufferFull,
    ClientClosed,
    DeadlineExceeded,
    DiskFull,
    InvalidArgument,
    NoBrokerReachable,
    RecordTooLarge,
    UnknownPartition,
    UnknownTopic,
)
from ringlog.client.network.engine import forked_error
from ringlog.client.network.io_thread import Client
from ringlog.client.network.requests import Response
from ringlog.client.producer.batching.accumulator import ANY_PARTITION, Record, Topic
from ringlog.client.producer.config import ProducerConfig
from ringlog.client.producer.delivery import Delivery
from ringlog.client.producer.send_path import SendPath, closed_error, flush_timeout_error
from ringlog.client.producer.serializers import Serializer
from ringlog.client.protocol.messages import MetadataResponse, PartitionMetadata, TopicMetadata
from ringlog.client.runtime.config import ClientConfig
from ringlog.storage.records.batch import HEADER_SIZE
from ringlog.storage.records.codec import encode_batch


def try_append(send_path, topic, value, key, headers, partition, timestamp_ms):
    found = send_path.appender.append(topic, value, key, headers, partition, timestamp_ms)
    return send_path.to_add(topic, found) if type(found) is tuple else found


def make_send_path(serializer: Serializer | None = None, **settings: int) -> SendPath:
    client = Client(ClientConfig(("a:1",)))
    client.post = lambda *_, **__: None  # type: ignore[method-assign]  # no thread
    return SendPath(
        client,
        ProducerConfig(**settings),  # type: ignore[arg-type]  # by name
        rng=random.Random(1),
        wall_ms=lambda: 5_000,
        partitioner=lambda key, partitions: len(key) % (partitions + 1),
        key_serializer=serializer,
        value_serializer=None,
    )


def record_of(key: bytes | None, size_bytes: int = 10) -> Record:
    return Record(b"", key, (), 0, size_bytes)


def test_str_is_encoded_and_the_size_is_an_upper_bound() -> None:
    record = try_append(make_send_path(), "t", "ü", b"k", {"a": "b"}, None, 7)
    assert isinstance(record, Record)
    assert (record.value, record.key, record.headers) == (b"\xc3\xbc", b"k", (("a", b"b"),))
    assert record.timestamp_ms == 7
    assert record.size_bytes > 5


def test_oversized_record_is_rejected() -> None:
    send_path = make_send_path(buffer_memory=1 << 20)
    with pytest.raises(RecordTooLarge, match="buffer_memory"):
        try_append(send_path, "t", b"x" * (2 << 20), None, None, None, None)
    send_path.agent.max_message_bytes = 500
    with pytest.raises(RecordTooLarge, match=r"max\.message\.bytes"):
        send_path.choose_partition(Topic("t", 1, [0]), Record(b"x" * 600, None, (), 0, 620), None)


@pytest.mark.parametrize("given", [{"value": b"x" * 9_000}, {"headers": [("ä", None)] * 3_000}])
def test_size_check_and_error_use_the_exact_record_size(given: dict[str, Any]) -> None:
    send_path, topic = make_send_path(), Topic("t", 1, [0])
    send_path.topics["t"] = topic
    record = take(send_path, given)
    assert isinstance(record, Record)
    size_bytes = len(encode_batch([record.value], headers=[record.headers], timestamps=5_000))
    send_path.agent.max_message_bytes = size_bytes
    assert send_path.cached_topic("t", record, 0) is topic
    assert send_path.choose_partition(topic, record, 0) == 0
    send_path.agent.max_message_bytes -= 1
    with pytest.raises(RecordTooLarge, match=f"is {size_bytes - HEADER_SIZE} bytes"):
        send_path.choose_partition(topic, record, 0)


def test_too_many_headers_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ringlog.client.producer.send_path.MAX_HEADER_COUNT", 2)
    send_path, topic = make_send_path(), Topic("t", 1, [0])
    assert send_path.choose_partition(topic, Record(b"", None, (("", None),) * 2, 0, 50), 0) == 0
    with pytest.raises(RecordTooLarge, match="has 3 headers"):
        send_path.choose_partition(topic, Record(b"", None, (("", None),) * 3, 0, 50), 0)


def test_partition_is_explicit_or_derived_from_the_key() -> None:
    send_path, topic = make_send_path(), Topic("t", 2, [0, 1])
    assert send_path.choose_partition(topic, record_of(b"kk"), 1) == 1
    assert send_path.choose_partition(topic, record_of(b"k"), None) == 1
    assert send_path.choose_partition(topic, record_of(None), None) == ANY_PARTITION
    for key, partition in ((b"kk", None), (None, 2), (None, -1)):
        with pytest.raises(UnknownPartition, match="has 2"):
            send_path.choose_partition(topic, record_of(key), partition)
    with pytest.raises(InvalidArgument):
        send_path.choose_partition(topic, record_of(None), True)


def take(send_path: SendPath, given: dict[str, Any]) -> Delivery | Record:
    nothing = dict.fromkeys(("key", "headers", "partition", "timestamp_ms"))
    return try_append(send_path, "t", **{**nothing, "value": b"v", **given})


def opened(send_path: SendPath, given: dict[str, Any]) -> Delivery:
    """Add a first record, which opens a batch, and return its delivery."""
    assert isinstance(take(send_path, given), Record), "no such topic yet"
    topic = send_path.topics["t"] = Topic("t", 1, [0])
    record = take(send_path, given)
    assert isinstance(record, Record), "no batch yet"
    partition = send_path.choose_partition(topic, record, given.get("partition"))
    return send_path.accumulator.add(topic, partition, record)


WITH_COLUMNS = [{"key": b"kk"}, {"key": "kk"}, {"headers": {"a": "b"}}, {"timestamp_ms": 0}]
KINDS = [*WITH_COLUMNS, {"value": "text"}, {"value": None}, {"partition": 0}]


@pytest.mark.parametrize("given", KINDS, ids=str)
def test_similar_record_takes_a_spare_slot(given: dict[str, Any]) -> None:
    send_path = make_send_path()
    first, second = opened(send_path, given), take(send_path, given)
    assert isinstance(second, Delivery)
    batch = first.batch
    assert (second.batch, second.index) == (batch, 1)
    for column in (batch.values, batch.packed, batch.timestamps):
        assert column is None or column[1] == column[0]
    batch.values = []
    assert isinstance(take(send_path, given), Record), "the batch was already sent"


@pytest.mark.parametrize("given", WITH_COLUMNS, ids=str)
def test_record_that_needs_a_missing_column_takes_no_slot(given: dict[str, Any]) -> None:
    send_path = make_send_path()
    batch = opened(send_path, {}).batch
    assert isinstance(take(send_path, given), Record)
    assert batch.claimed() == 1


@pytest.mark.parametrize(
    "large",
    [
        {"value": b"x" * 1_000},
        {"key": b"x" * 1_000},
        {"headers": {"a": b"x" * 1_000}},
        {"headers": {"ü" * 500: None}},
        {"headers": [("", None)] * 100},
        {"partition": False},
    ],
)
def test_record_larger_than_a_slot_takes_no_slot(large: dict[str, Any]) -> None:
    send_path = make_send_path()
    small = {"key": b"kk", "headers": {"a": "b"}}
    opened(send_path, small)
    assert isinstance(take(send_path, small | large), Record)


@pytest.mark.parametrize("given", KINDS, ids=str)
def test_forked_child_does_not_append_to_the_parents_batch(given: dict[str, Any]) -> None:
    send_path = make_send_path()
    batch = opened(send_path, given).batch
    send_path.accumulator.on_forked(forked_error())
    assert isinstance(take(send_path, given), Record)
    assert batch.claimed() == 1


def test_topic_is_registered_from_a_metadata_response() -> None:
    send_path = make_send_path()
    entries = [PartitionMetadata(0, 1, 1, [1]), PartitionMetadata(1, -1, 1, [1])]
    found = MetadataResponse("c", 1, [], [TopicMetadata("t", b"u" * 16, entries)])
    topic = send_path.state.register_topic("t", Response(found))
    assert (topic.partitions, list(topic.available)) == (2, [0])
    assert send_path.state.register_topic("t", Response(found)) is topic, (
        "another task may have been quicker"
    )
    info = UnknownTopic("no t").info()
    gone = MetadataResponse("c", 1, [], [TopicMetadata("t", b"", [], info)])
    with pytest.raises(UnknownTopic):
        send_path.state.register_topic("t", Response(gone))


def test_closed_and_flush_timeout_errors() -> None:
    assert isinstance(closed_error(), ClientClosed)
    assert isinstance(flush_timeout_error(3, 1.0), DeadlineExceeded)
    assert "3 deliveries" in flush_timeout_error(3, 1.0).cause


def test_health_reports_a_failed_first_lookup() -> None:
    send_path = make_send_path()
    nobody = NoBrokerReachable("a:1: connection refused", hint="start it")
    for _ in range(2):
        with pytest.raises(NoBrokerReachable):
            send_path.state.register_topic("t", Response(error=nobody))
    found = send_path.state.health()
    assert (found.state, found.why, found.hint) == ("waiting", nobody.cause, "start it")


def test_health_is_stuck_if_a_full_disk_prevents_topic_creation() -> None:
    send_path = make_send_path()
    refused = TopicMetadata("t", b"", [], DiskFull("no room").info())
    with pytest.raises(DiskFull):
        send_path.state.register_topic("t", Response(MetadataResponse("c", 1, [], [refused])))
    assert send_path.state.health().state == "stuck"


@pytest.mark.parametrize("kind", ["headers", "timestamp_ms"])
@pytest.mark.own_process
def test_small_records_with_headers_or_timestamps_stay_within_buffer_memory(kind: str) -> None:
    def fill(send_path) -> None:
        topic = send_path.topics["t"] = Topic("t", 1, [0])
        for number in range(1 << 40, 1 << 41):
            extra = {"a": f"{number}", "b": f"{number}"} if kind == "headers" else number
            record = take(send_path, {"value": b"%d" % number, kind: extra})
            if isinstance(record, Record):
                send_path.accumulator.add(topic, ANY_PARTITION, record)

    def held_bytes() -> int:
        send_path = make_send_path(buffer_memory=1 << 17, batch_bytes=1 << 14, max_block_ms=0)
        take(send_path, {})
        tracemalloc.start()
        try:
            with pytest.raises(BufferFull):
                fill(send_path)
            return tracemalloc.get_traced_memory()[0]
        finally:
            tracemalloc.stop()

    # A measurement also counts other threads, and the growth of caches that all producers share.
    assert min(held_bytes() for _ in range(5)) < 1.4 * (1 << 17)


def test_new_topic_is_rechecked_against_newer_metadata() -> None:
    send_path = make_send_path()
    found = TopicMetadata("t", b"u", [PartitionMetadata(0, 1, 1, [1])])
    send_path.state.register_topic("t", Response(MetadataResponse("c", 1, [], [found])))
    assert send_path.agent.changed_topics == {"t"}


def test_io_objects_do_not_keep_a_serializers_owner_alive() -> None:
    class Owner:
        def encode(self, _value: object) -> bytes:
            return b""

    owner = Owner()
    intake, alive = make_send_path(owner.encode), weakref.ref(owner)
    kept = intake.agent, intake.accumulator, intake.state, intake.lookups
    del intake, owner
    assert kept
    assert alive() is None
