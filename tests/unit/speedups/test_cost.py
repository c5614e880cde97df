"""In compiled code, a usual record causes no call of a Python function."""

import sys
import threading
from collections import Counter

import pytest

from ringlog import speedups
from ringlog.client import Admin, BatchProducer, Consumer, InvalidArgument, Record
from ringlog.client.consumer.time_slices import time_slice
from ringlog.client.group.acks.in_flight_blocks import Block
from ringlog.storage.records.codec import decode_records, encode_batch
from ringlog.storage.records.validation import check_some
from ringlog.storage.types import TopicPartition

pytestmark = pytest.mark.skipif(not speedups.COMPILED, reason="needs the compiled modules")

COUNT = 4000
ROWS = range(COUNT)


def assert_few_calls(work):
    """Fail if any Python function runs for as many as one record in ten."""
    calls = Counter()

    def note(frame, event, _):
        calls[frame.f_code.co_qualname] += event == "call"

    sys.setprofile(note)
    try:
        work()
    finally:
        sys.setprofile(None)
    assert [name for name, count in calls.items() if count >= COUNT / 10] == []


@pytest.mark.parametrize(
    ("serializer", "value"), [(None, b"value"), (None, "text"), ("json", {"a": [1, 2.5, None]})]
)
@pytest.mark.own_process
def test_sends(broker, serializer, value):
    with Admin(broker.address) as admin:
        admin.create_topic("t")
    with BatchProducer(broker.address, value_serializer=serializer, linger_ms=60_000) as producer:
        headers = {"trace": "id"}
        assert_few_calls(lambda: [producer.send("t", value, "key", headers) for _ in ROWS])
        assert_few_calls(lambda: [producer.send("t", value, timestamp_ms=2**40) for _ in ROWS])
        assert_few_calls(lambda: [producer.send("t", value, number) for number in ROWS])
        assert_few_calls(lambda: producer.send_many("t", [value] * COUNT, [b"key"] * COUNT))


@pytest.mark.own_process
def test_validating_and_decoding():
    batch = encode_batch([b"value"] * COUNT, headers=[[("n", b"%d" % n)] for n in ROWS])
    assert_few_calls(lambda: check_some([memoryview(batch)]))
    assert_few_calls(lambda: list(time_slice(iter(decode_records(batch)), None, 10**12)))


@pytest.mark.own_process
def test_acks(broker):
    where = TopicPartition("t", 0)
    block = Block(where, 0, COUNT, attempt=1, serial=1, poll_batch=None, from_range_reader=False)
    with Consumer(bootstrap_servers=broker.address) as consumer:
        consumer._in_flight.last = block
        assert_few_calls(lambda: [consumer.ack(Record(*where, offset)) for offset in ROWS])
    assert all(block.marks)


@pytest.mark.parametrize("form", ["run", "run_batches"])
@pytest.mark.own_process
def test_text_keys_and_returned_values(broker, form):
    with Admin(broker.address) as admin:
        admin.create_topic("t", partitions=1)
    with BatchProducer(broker.address, linger_ms=60_000) as producer:
        producer.send_many("t", [b"{}"] * COUNT, [b"key"] * COUNT)
    settings = {"key_deserializer": bytes.decode, "value_deserializer": "json"}
    calls = Counter()

    def note(frame, event, _):
        calls[frame.f_code.co_qualname] += event == "call"

    with Consumer("t", group_id="g", bootstrap_servers=broker.address, **settings) as consumer:
        threading.setprofile_all_threads(note)
        try:
            getattr(consumer, form)(id, until_end=True)
        finally:
            threading.setprofile_all_threads(None)
    assert calls["Workers._handle"]
    assert not {"from_json", "CallEnds.wait", "with_parsed_values"} & {*calls}


def test_int_key_is_its_text_and_int_value_is_refused(broker):
    keys = [0, -7, 2**70]
    with Admin(broker.address) as admin:
        admin.create_topic("t", partitions=1)
    with BatchProducer(broker.address) as producer:
        for key in keys:
            producer.send("t", b"", key)
        for value, key in (7, None), (b"", True):
            with pytest.raises(InvalidArgument, match="unsupported type"):
                producer.send("t", value, key)
    with Consumer(bootstrap_servers=broker.address) as consumer:
        assert [one.key for one in consumer.replay("t")] == [b"%d" % key for key in keys]
