"""The topic requests on a standalone broker: validation and responses."""

import pytest

from ringlog.client.errors import (
    DiskFull,
    InvalidConfig,
    InvalidPartitions,
    InvalidReplicationFactor,
    InvalidRequest,
    InvalidTopicName,
    LimitExceeded,
    RequestTimedOut,
    StaleTopic,
    TopicExists,
    UnknownTopic,
)
from ringlog.client.protocol import messages as m
from ringlog.storage.types import MAX_TOPIC_NAME_LENGTH
from ringlog.tools.simulator.disk.files import SimulatedDisk
from tests.unit.broker.core_bench import Bench, batch

REQUEST_ID = bytes(range(16))


@pytest.fixture
def bench() -> Bench:
    return Bench()


def metadata(bench: Bench, *names: str) -> dict[str, m.TopicMetadata]:
    body = m.MetadataRequest(list(names) or None)
    answer = bench.request(m.ApiKey.METADATA, body, m.MetadataResponse)
    return {topic.name: topic for topic in answer.topics}


def test_created_topic_accepts_records_immediately(bench: Bench) -> None:
    uuid = bench.create(partitions=3)
    assert len(uuid) == 16
    for number in range(3):
        assert bench.produce(batch(), partition=number, uuid=uuid) == [0]


def test_create_responds_only_once_the_directories_are_durable(bench: Bench) -> None:
    bench.create(partitions=2)
    after = bench.crashed()
    assert after.produce(batch(), partition=1) == [0]


def test_retry_with_the_same_request_id_creates_one_topic(bench: Bench) -> None:
    uuid = bench.create(request_id=REQUEST_ID)
    bench.produce(batch())
    assert bench.create(request_id=REQUEST_ID) == uuid
    assert bench.restarted().create(request_id=REQUEST_ID) == uuid


def test_concurrent_creates_of_one_name_create_one_topic(bench: Bench) -> None:
    def body(request_id: bytes) -> m.CreateTopicRequest:
        return m.CreateTopicRequest("t", 2, -1, {}, request_id, 10_000)

    replies = [
        bench.send(m.ApiKey.CREATE_TOPIC, body(request_id))
        for request_id in (REQUEST_ID, REQUEST_ID, bytes(16))
    ]
    bench.settle()
    first, again, other = replies
    uuid = first.result(m.CreateTopicResponse).topic_uuid
    assert again.result(m.CreateTopicResponse).topic_uuid == uuid
    with pytest.raises(TopicExists):
        other.result(m.CreateTopicResponse)
    # One term-start entry each shows that no directory was opened twice.
    assert [p.leader_epoch for p in bench.describe().partitions] == [1, 1]


def test_second_create_without_the_request_id_is_rejected(bench: Bench) -> None:
    bench.create()
    with pytest.raises(TopicExists, match="'t' already exists"):
        bench.create()


@pytest.mark.parametrize("name", ["T", "a_b", "A.b"])
def test_colliding_names_are_rejected(bench: Bench, name: str) -> None:
    bench.create("t")
    bench.create("a.b")
    with pytest.raises(TopicExists, match="collides"):
        bench.create(name)


@pytest.mark.parametrize(
    "name", ["", ".", "..", "a/b", "a b", "ä", "a\n", "x" * (MAX_TOPIC_NAME_LENGTH + 1), "__groups"]
)
def test_invalid_names_are_rejected(bench: Bench, name: str) -> None:
    with pytest.raises(InvalidTopicName):
        bench.create(name)


def test_longest_name_can_be_created_used_and_deleted(bench: Bench) -> None:
    name = "x" * MAX_TOPIC_NAME_LENGTH
    bench.create(name)
    bench.produce(batch(), topic=name)
    bench.delete(name)
    assert bench.disk.directory().names() == ["durable-marks", "registry.json"]


@pytest.mark.parametrize("factor", [0, 2, 3])
def test_more_than_one_replica_needs_a_cluster(bench: Bench, factor: int) -> None:
    with pytest.raises(InvalidReplicationFactor, match="is standalone"):
        bench.create(replication_factor=factor)


@pytest.mark.parametrize("factor", [-1, 1])
def test_standalone_broker_uses_one_replica(bench: Bench, factor: int) -> None:
    bench.create(replication_factor=factor)
    assert bench.describe().replication_factor == 1


def test_unknown_setting_suggests_the_closest_name(bench: Bench) -> None:
    with pytest.raises(InvalidConfig, match=r"did you mean retention\.ms"):
        bench.create(retentionms="1")
    assert not bench.registry.view().topics


@pytest.mark.parametrize("partitions", [0, -1])
def test_topic_needs_at_least_one_partition(bench: Bench, partitions: int) -> None:
    with pytest.raises(InvalidPartitions):
        bench.create(partitions=partitions)


def test_topic_and_partition_limits_name_their_setting() -> None:
    bench = Bench(max_topics=2, max_partitions=5)
    bench.create("a", 3)
    with pytest.raises(LimitExceeded, match="6 partition replicas on 1 broker, and max_"):
        bench.create("b", 3)
    bench.create("b", 2)
    with pytest.raises(LimitExceeded, match="max_topics is 2"):
        bench.create("c", 1)
    bench.delete("a")
    bench.create("c", 1)


def test_retried_create_is_not_checked_against_the_limits() -> None:
    bench = Bench(max_topics=1)
    uuid = bench.create(request_id=REQUEST_ID)
    assert bench.create(request_id=REQUEST_ID) == uuid


def test_batch_size_above_the_brokers_limit_is_rejected() -> None:
    bench = Bench(max_message_bytes=1 << 20, max_session_bytes=1 << 20)
    with pytest.raises(InvalidConfig, match="max_message_bytes"):
        bench.create(max_message_bytes=str(2 << 20))
    bench.create()
    with pytest.raises(InvalidConfig, match="max_message_bytes"):
        bench.alter(max_message_bytes=str(2 << 20))


def test_request_id_has_16_bytes_or_none(bench: Bench) -> None:
    with pytest.raises(InvalidRequest, match="16"):
        bench.create(request_id=b"short")


def test_full_disk_rejects_a_topic_before_anything_is_written() -> None:
    bench = Bench(SimulatedDisk(capacity_bytes=1 << 20), disk_reserve_bytes=(1 << 20) + 1)
    with pytest.raises(DiskFull):
        bench.create()
    assert not bench.registry.view().topics


def test_timeout_has_an_unknown_outcome_and_a_retry_finds_the_topic(bench: Bench) -> None:
    bench.hold_calls = True
    body = m.CreateTopicRequest("t", 1, -1, {}, REQUEST_ID, 50)
    reply = bench.send(m.ApiKey.CREATE_TOPIC, body)
    bench.advance(50)
    with pytest.raises(RequestTimedOut, match="unknown"):
        reply.result(m.CreateTopicResponse)
    bench.hold_calls = False
    bench.settle()
    bench.create(request_id=REQUEST_ID)


# -- delete


def test_delete_removes_the_topic_and_its_files(bench: Bench) -> None:
    bench.create(partitions=3)
    bench.produce(batch())
    bench.delete()
    with pytest.raises(UnknownTopic):
        bench.fetch()
    assert bench.disk.directory().names() == ["durable-marks", "registry.json"]
    assert not bench.marks.keys()
    with pytest.raises(UnknownTopic):
        bench.delete()


def test_recreated_topic_is_a_new_topic(bench: Bench) -> None:
    old = bench.create()
    bench.produce(batch())
    bench.delete()
    new = bench.create()
    assert new != old
    assert bench.fetch() == []
    with pytest.raises(StaleTopic):
        bench.produce(batch(), uuid=old)
    with pytest.raises(StaleTopic):
        bench.delete(topic_uuid=old)
    assert bench.restarted().produce(batch(), uuid=new) == [0]


def test_delete_fails_waiting_produce_requests(bench: Bench) -> None:
    bench.create()
    bench.hold_flushes = True
    first = bench.send_produce(batch())  # being written when the topic is deleted
    second = bench.send_produce(batch())  # still queued
    delete = bench.send(m.ApiKey.DELETE_TOPIC, m.DeleteTopicRequest("t", b"", 1000))
    bench.settle()
    for reply in (first, second):
        error = reply.result(m.ProduceResponse).results[0].error
        assert error is not None
        assert "was deleted" in error.cause
    assert not delete.done, "a write job still uses the files"
    bench.hold_flushes = False
    bench.settle()
    delete.result(m.Done)
    assert bench.core.metrics.unstored_bytes_now == 0


@pytest.mark.parametrize("name", ["__groups", "__consumer_offsets"])
def test_internal_names_cannot_be_deleted_altered_or_grown(bench: Bench, name: str) -> None:
    with pytest.raises(InvalidTopicName):
        bench.delete(name)
    with pytest.raises(InvalidTopicName):
        bench.alter(name)
    with pytest.raises(InvalidTopicName):
        grow(bench, 2, name)


# -- alter


def test_altered_settings_apply_immediately_and_survive_a_restart(bench: Bench) -> None:
    bench.create(retention_ms="1000")
    bench.alter(retention_ms=None, max_message_bytes="2048")
    for _life in range(2):
        described = bench.describe()
        assert described.config["retention.ms"] == "604800000"
        assert described.overrides == ["max.message.bytes"]
        assert bench.partition().settings.log.max_batch_bytes == 2048
        assert bench.partition().log.config.max_batch_bytes == 2048
        bench = bench.restarted()


def test_settings_with_units_are_stored_as_plain_numbers(bench: Bench) -> None:
    bench.create(retention_ms="2d", storage="WAL")
    bench.alter(max_message_bytes="2KiB")
    stored = bench.registry.view().topics.values()
    assert [topic.config for topic in stored] == [
        {"retention.ms": "172800000", "storage": "wal", "max.message.bytes": "2048"}
    ]


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"retention_mss": "1"}, r"did you mean retention\.ms"),
        ({"segment_bytes": "1"}, "outside the range 16384"),
        ({"segment_bytes": "x"}, "not an integer"),
        ({"flush_policy": "never"}, "valid values: majority, interval, os"),
        ({"storage": "memory"}, "cannot be changed after a topic is created"),
    ],
)
def test_invalid_alter_changes_nothing(bench: Bench, changes: dict[str, str], text: str) -> None:
    bench.create()
    before = bench.describe()
    with pytest.raises(InvalidConfig, match=text):
        bench.alter(**changes)
    assert bench.describe() == before


def test_altering_an_unknown_topic_is_rejected(bench: Bench) -> None:
    with pytest.raises(UnknownTopic):
        bench.alter("nope", retention_ms="1")


# -- add partitions


def grow(bench: Bench, total: int, name: str = "t") -> None:
    bench.request(m.ApiKey.ADD_PARTITIONS, m.AddPartitionsRequest(name, total, 1000), m.Done)


def test_added_partitions_accept_records_and_survive_a_restart(bench: Bench) -> None:
    bench.create()
    bench.produce(batch())
    grow(bench, 3)
    assert bench.produce(batch(), partition=2) == [0]
    after = bench.crashed()
    assert after.fetch(partition=2) == [0]
    assert after.fetch() == [0]


@pytest.mark.parametrize("total", [2, 1, 0, -1])
def test_partitions_cannot_be_removed(bench: Bench, total: int) -> None:
    bench.create(partitions=2)
    with pytest.raises(InvalidPartitions, match="added but not removed"):
        grow(bench, total)


def test_add_partitions_respects_the_limit() -> None:
    bench = Bench(max_partitions=3)
    bench.create(partitions=2)
    with pytest.raises(LimitExceeded):
        grow(bench, 4)
    grow(bench, 3)


# -- describe and metadata


def test_describe_lists_all_settings_and_the_stored_data(bench: Bench) -> None:
    uuid = bench.create(partitions=2, retention_ms="5000")
    bench.produce(batch(b"a", b"b"))
    bench.hold_flushes = True
    bench.send_produce(batch())
    described = bench.describe()
    assert described.topic_uuid == uuid
    assert described.state == "online"
    assert described.config["retention.ms"] == "5000"
    assert described.config["flush.policy"] == "majority"
    assert described.overrides == ["retention.ms"]
    first = described.partitions[0]
    assert (first.log_start, first.high_watermark, first.log_end) == (0, 2, 3)
    assert first.size_bytes == len(batch(b"a", b"b")) + len(batch())
    assert (first.leader, first.leader_epoch, first.replicas) == (7, 1, [7])


def test_metadata_lists_brokers_and_the_requested_topics_in_order(bench: Bench) -> None:
    uuid = bench.create("b", 2)
    bench.create("a")
    answer = bench.request(m.ApiKey.METADATA, m.MetadataRequest(["b", "nope"]), m.MetadataResponse)
    assert answer.cluster_id == "cluster"
    assert answer.controller_id == 7
    assert answer.brokers == [m.BrokerEndpoint(7, "127.0.0.1:5555")]
    known, unknown = answer.topics
    assert known.topic_uuid == uuid
    assert [p.leader for p in known.partitions] == [7, 7]
    assert unknown.error is not None
    assert "ringlog topic create nope" in unknown.error.hint
    assert set(metadata(bench)) == {"a", "b"}


def test_unknown_topics_are_not_created_by_default(bench: Bench) -> None:
    assert metadata(bench, "t")["t"].error is not None
    assert not bench.registry.view().topics


def test_metadata_creates_requested_topics_with_auto_create() -> None:
    bench = Bench(auto_create_topics=True, default_partitions=2)
    bench.create("old")
    found = metadata(bench, "old", "new", "a/b", "__mirror", "OLD")
    assert len(found["new"].partitions) == 2
    assert [found[name].error is None for name in ("a/b", "__mirror", "OLD")] == [False] * 3
    error = found["OLD"].error
    assert error is not None
    assert "collides" in error.cause
    assert bench.produce(batch(), topic="new", partition=1) == [0]
    assert set(bench.registry.view().topics) == {"old", "new"}


def test_damaged_partition_has_no_leader_and_reports_why(bench: Bench) -> None:
    bench.create()
    bench.produce(batch(b"value"))
    bench.disk.damage(f"t-0/{0:020d}.log", 65, b"\xff\xff")
    bench.send_fetch()
    partition = metadata(bench, "t")["t"].partitions[0]
    assert partition.leader == -1
    assert partition.error is not None
    assert "damaged" in partition.error.cause


def test_abandoned_operations_are_answered() -> None:
    bench = Bench()
    bench.hold_calls = True
    reply = bench.send(m.ApiKey.CREATE_TOPIC, m.CreateTopicRequest("t", 1, -1, {}, b"", 50))
    bench.core.abandon(StaleTopic("the end"))
    with pytest.raises(StaleTopic, match="the end"):
        reply.result(m.CreateTopicResponse)
    bench.hold_calls = False
    bench.settle()


@pytest.mark.parametrize(("name", "is_advised"), [("t", True), ("t.g.dlq", False)])
def test_hint_does_not_suggest_creating_a_dead_letter_topic(
    bench: Bench, name: str, *, is_advised: bool
) -> None:
    error = metadata(bench, name)[name].error
    assert error is not None
    assert ("topic create" in error.hint) == is_advised
