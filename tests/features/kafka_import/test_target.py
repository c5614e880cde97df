"""The side of an import that writes to ringlog."""

import pytest

from ringlog.archive.target import Batch, Chunk, ImportRefused, Target, Topic
from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.client.errors import RinglogError
from ringlog.client.protocol.groups import GroupSettings
from ringlog.client.protocol.mirror import GroupProgress
from ringlog.client.runtime.config import ClientConfig
from ringlog.storage.records.codec import encode_batch
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.mirror import Pair

TOPIC = Topic("t", "somewhere", 1, {"retention.ms": "-1"})
KEY = ("t", 0)


def batch(offset, *values):
    return Batch(offset, offset + len(values), encode_batch(values, base_offset=offset))


def target_of(broker):
    return Target(ClientConfig((broker.address,)))


def stored(broker):
    with Consumer(bootstrap_servers=broker.address) as consumer:
        return [(one.offset, one.value) for one in consumer.replay("t")]


def send(broker, **options):
    with BatchProducer(broker.address, **options) as producer:
        return producer.send("t", b"new").result().offset


@pytest.fixture
def broker(tmp_path, either_registry):
    with InProcessBroker(tmp_path, **either_registry()) as running:
        yield running


def test_an_import_resumes_and_leaves_an_ordinary_topic(broker):
    far = 5_000_000_000
    batches = [batch(far, b"a", b"b"), batch(far + 7, b"c")]
    with target_of(broker) as target:
        target.open([TOPIC])
        target.write({KEY: Chunk(batches[:1], far + 2)})
    with target_of(broker) as target:
        target.open([TOPIC])
        assert target.ends == {KEY: far + 2}
        target.write({KEY: Chunk(batches, far + 10)})
        target.trim({KEY: far + 1})
        row = GroupProgress("g", GroupSettings(), "t", b"", 0, far + 99, "note", [])
        assert target.write_groups([row]) == {}
        assert target.committed("g") == {KEY: far + 10}
        target.finish()
        target.open([TOPIC])
        target.finish()
        assert send(broker) == far + 10
        assert "has been written to since" in target.conflict(TOPIC)
    assert stored(broker) == [(far + 1, b"b"), (far + 7, b"c"), (far + 10, b"new")]


def test_a_topic_with_other_records_stops_the_whole_import(broker):
    with Admin(broker.address) as admin, target_of(broker) as target:
        admin.create_topic("t")
        send(broker)
        with pytest.raises(ImportRefused, match="already holds other records"):
            target.open([TOPIC._replace(name="first"), TOPIC])
        assert admin.list_topics() == ["t"]


def test_an_open_topic_takes_no_producer_and_no_other_source(broker):
    with target_of(broker) as target:
        target.open([TOPIC])
        with pytest.raises(RinglogError, match="is being imported"):
            send(broker, delivery_timeout_ms=1_000, request_timeout_ms=500)
        assert "from another topic" in target.conflict(TOPIC._replace(origin="elsewhere"))


def test_a_group_that_runs_on_the_target_keeps_its_offsets(broker):
    with target_of(broker) as target:
        target.open([TOPIC])
        target.write({KEY: Chunk([batch(0, b"a", b"b")], 2)})
        with Consumer("t", group_id="g", bootstrap_servers=broker.address) as member:
            assert member.poll(timeout=30)
            row = GroupProgress("g", GroupSettings(), "t", b"", 0, 2, "", [])
            assert "already read these topics" in str(target.write_groups([row])["g"])


def test_the_mirror_copies_a_batch_that_is_larger_than_a_frame(tmp_path):
    value = bytes(200_000)
    with Pair(tmp_path, max_message_bytes=1 << 16) as pair, target_of(pair.first) as target:
        target.open([TOPIC])
        target.write({KEY: Chunk([batch(0, value)], 1)})
        target.finish()
        pair.copy("t")
        assert stored(pair.second) == [(0, value)]
