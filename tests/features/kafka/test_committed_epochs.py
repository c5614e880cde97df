"""A committed leader epoch is returned, unless a consumer would take it for truncation."""

from contextlib import closing, contextmanager

import confluent_kafka as ck

from ringlog.broker.kafka.messages import core, groups
from ringlog.client import Consumer
from tests.features.kafka.members import await_coordinator, fetch_offsets
from tests.features.kafka.share import fill
from tests.features.kafka.test_authorization import ask, codes_in
from tests.features.kafka.wire import KafkaBroker
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until


@contextmanager
def started(folder):
    """Start the broker, which begins a new leader epoch."""
    with KafkaBroker(folder) as broker, broker.wire() as wire:
        await_coordinator(wire)
        yield broker, wire


def current_epoch(wire):
    (topic,) = ask(wire, core.MetadataRequest(None)).topics
    return topic.partitions[0].leader_epoch


def commit(wire, offset, epoch, partition=0):
    row = groups.OffsetCommitRequestPartition(partition, offset, epoch)
    topics = [groups.OffsetCommitRequestTopic("t", [row])]
    assert not codes_in(ask(wire, groups.OffsetCommitRequest("g", topics=topics)))


def committed(wire):
    rows = fetch_offsets(wire).topics[0].partitions
    return [(row.committed_offset, row.committed_leader_epoch) for row in rows]


def resumed_offset(broker):
    """Return where librdkafka resumes. It reports truncation as an error."""
    settings = {
        "bootstrap.servers": broker.kafka,
        "group.id": "g",
        "enable.auto.commit": False,
        "auto.offset.reset": "error",
        "fetch.wait.max.ms": 10,
    }
    with closing(ck.Consumer(settings)) as consumer:
        consumer.assign([ck.TopicPartition("t", 0)])
        record = consumer.poll(WAIT_TIMEOUT_S)
        assert not record.error()
        return record.offset()


def test_an_epoch_is_returned_while_the_log_agrees_with_it(tmp_path):
    with started(tmp_path) as (broker, wire):
        broker.create_topic("t")
        fill(wire, 3)
        old = current_epoch(wire)
        commit(wire, 3, old)
    with started(tmp_path) as (broker, wire):
        fill(wire, 3)
        new = current_epoch(wire)
        assert new > old
        assert committed(wire) == [(3, old)]
        own = [(0, 0), (2, old), (3, old), (4, new)]
        of_another_cluster = [(2, old - 1), (4, old), (4, new + 1)]
        for offset, epoch in own + of_another_cluster:
            commit(wire, offset, epoch)
            assert committed(wire) == [(offset, epoch if (offset, epoch) in own else -1)]
            assert resumed_offset(broker) == offset

        commit(wire, 3, old)
        with Consumer("t", group_id="g", bootstrap_servers=broker.address) as native:
            native.ack(next(iter(native)))
        assert committed(wire) == [(4, -1)]
        assert resumed_offset(broker) == 4


def test_a_commit_beyond_the_end_outlasts_leader_changes(tmp_path):
    with started(tmp_path) as (broker, wire):
        broker.create_topic("t", 2)
        commit(wire, 10, 15)
        commit(wire, 0, 15, partition=1)
        assert committed(wire) == [(10, 15), (0, -1)]
    with started(tmp_path) as (broker, wire):
        until(lambda: committed(wire) == [(10, 15), (0, -1)])
        fill(wire, 1)
        until(lambda: committed(wire) == [(10, -1), (0, -1)])
    with started(tmp_path) as (broker, wire):
        assert committed(wire) == [(10, -1), (0, -1)]
