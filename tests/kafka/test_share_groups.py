"""Kafka's share consumers on a group in shared mode."""

import confluent_kafka as ck
import pytest

from ringlog.broker.kafka.errors import Code
from ringlog.broker.kafka.messages import admin, share
from tests.fixtures.waiting import until
from tests.kafka.clients import consume, produce
from tests.kafka.test_authorization import ask, codes_in
from tests.kafka.wire import KafkaBroker

pytestmark = pytest.mark.full


def prepare(broker, lock_ms):
    produce(broker.kafka, [{"value": b"%d" % n, "partition": 0} for n in range(3)])
    values = {"share.auto.offset.reset": "earliest", "share.record.lock.duration.ms": str(lock_ms)}
    rows = [admin.IncrementalAlterConfigsRequestAlterableConfig(k, 0, v) for k, v in values.items()]
    group = admin.IncrementalAlterConfigsRequestAlterConfigsResource(32, "g", rows)
    with broker.wire() as wire:
        assert not codes_in(ask(wire, admin.IncrementalAlterConfigsRequest([group])))


def start_offset(wire):
    request = share.DescribeShareGroupOffsetsRequest(
        [share.DescribeShareGroupOffsetsRequestGroup("g")]
    )
    topics = ask(wire, request).groups[0].topics
    return topics[0].partitions[0].start_offset if topics else None


def test_accept_release_reject_and_reset(broker):
    prepare(broker, 30_000)
    settings = {
        "bootstrap.servers": broker.kafka,
        "group.id": "g",
        "share.acknowledgement.mode": "explicit",
    }
    failures = {(1, 1): ck.AcknowledgeType.RELEASE, (2, 1): ck.AcknowledgeType.REJECT}
    seen = []
    with broker.wire() as wire:
        with ck.ShareConsumer(settings) as consumer:
            consumer.subscribe(["t"])

            def work():
                for record in consumer.poll(0.2):
                    seen.append((record.offset(), record.delivery_count()))
                    consumer.acknowledge(record, failures.get(seen[-1], ck.AcknowledgeType.ACCEPT))
                assert not any(consumer.commit_sync().values())
                return start_offset(wire) == 3

            until(work)
            assert len(ask(wire, share.ShareGroupDescribeRequest(["g"])).groups[0].members) == 1
        assert seen == [(0, 1), (1, 1), (2, 1), (1, 2)]
        assert [one.value() for one in consume(broker.kafka, 1, "t.g.dlq")] == [b"2"]
        topic = share.AlterShareGroupOffsetsRequestTopic(
            "t", [share.AlterShareGroupOffsetsRequestPartition(0, 1)]
        )
        until(lambda: not codes_in(ask(wire, share.AlterShareGroupOffsetsRequest("g", [topic]))))
        assert start_offset(wire) == 1
        ask(
            wire,
            share.DeleteShareGroupOffsetsRequest(
                "g", [share.DeleteShareGroupOffsetsRequestTopic("t")]
            ),
        )
        assert start_offset(wire) is None


def test_locks_expire_after_a_restart_and_bad_acks_lose_nothing(tmp_path):
    def fetch():
        ask(wire, join)
        topics = [share.FetchTopic(uuid, [share.FetchPartition(0)])]
        response = ask(
            wire, share.ShareFetchRequest("g", "m", 0, 200, max_records=9, topics=topics)
        )
        got.extend(
            one.delivery_count
            for one in response.responses[0].partitions[0].acquired_records
            if one.first_offset == 0
        )
        return got

    def accept(epoch, last):
        row = share.AcknowledgePartition(
            0, [share.ShareAcknowledgeRequestAcknowledgementBatch(0, last, [1])]
        )
        return codes_in(
            ask(
                wire,
                share.ShareAcknowledgeRequest(
                    "g", "m", epoch, [share.AcknowledgeTopic(uuid, [row])]
                ),
            )
        )

    got = []
    join = share.ShareGroupHeartbeatRequest("g", "m", 0, None, ["t"])
    with KafkaBroker(tmp_path) as broker, broker.wire() as wire:
        broker.create_topic("t")
        prepare(broker, 2_000)
        uuid = ask(wire, join).assignment.topic_partitions[0].topic_id
        until(fetch)
        assert accept(7, 0) == {Code.INVALID_SHARE_SESSION_EPOCH}
        assert accept(1, 3) == {Code.INVALID_RECORD_STATE}
    with KafkaBroker(tmp_path) as broker, broker.wire() as wire:
        assert accept(2, 0) == {Code.SHARE_SESSION_NOT_FOUND}
        until(lambda: fetch() == [1, 2])
        assert not accept(1, 0)
        assert accept(2, 0) == {Code.INVALID_RECORD_STATE}
        assert start_offset(wire) == 1
