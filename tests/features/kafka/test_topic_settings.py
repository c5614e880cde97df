"""Kafka's topic settings are implemented, stored without effect, or refused."""

import os
import time

import pytest

from ringlog.broker.kafka.errors import Code
from ringlog.broker.kafka.messages import admin as kafka
from ringlog.client import Admin, BatchProducer, Consumer, InvalidTimestamp
from ringlog.storage.records.codec import encode_batch
from tests.features.kafka.wire import KafkaBroker, batch
from tests.fixtures.waiting import until

DAY_MS = 86_400_000


def alter(wire, name, value, *, dry_run=False):
    change = kafka.IncrementalAlterConfigsRequestAlterableConfig(name, 0, value)
    rows = [kafka.IncrementalAlterConfigsRequestAlterConfigsResource(2, "t", [change])]
    request = kafka.IncrementalAlterConfigsRequest(rows, dry_run)
    return wire.ask(request, kafka.IncrementalAlterConfigsResponse).responses[0]


def timestamps(broker):
    with Consumer(bootstrap_servers=broker.address) as consumer:
        return [one.timestamp for one in consumer.replay("t")]


def test_a_dry_run_agrees_with_the_change_and_what_is_accepted_reads_back(broker):
    accepted = {"compression.type": "lz4", "min.insync.replicas": "1", "segment.ms": "100"}
    refused = {"unclean.leader.election.enable": "true", "max.message.bytes": str(1 << 29)}
    with broker.wire() as wire, Admin(broker.address) as admin:
        for name, value in (accepted | refused).items():
            dry, real = alter(wire, name, value, dry_run=True), alter(wire, name, value)
            assert (dry, real.error_code != 0) == (real, name in refused)
        topic = admin.describe_topic("t")
        assert {name: topic.config[name] for name in topic.overrides} == accepted


def test_append_time_replaces_any_timestamp_and_a_retry_is_stored_once(broker):
    before_ms = int(time.time() * 1000)
    data = encode_batch(
        [b"a", b"b"], timestamps=[5, 2**45], producer_id=7, producer_epoch=0, base_sequence=0
    )
    with broker.wire() as wire:
        assert alter(wire, "message.timestamp.type", "LogAppendTime").error_code == 0
        first, again = wire.produce(data), wire.produce(data)
    with BatchProducer(broker.address) as producer:
        assert producer.send("t", b"c", partition=0, timestamp_ms=9).result().offset == 2
    assert (first.base_offset, again.base_offset) == (0, 0)
    *stamped, native = timestamps(broker)
    assert stamped == [first.log_append_time_ms] * 2
    assert before_ms <= first.log_append_time_ms <= native


def test_only_the_records_outside_the_timestamp_bounds_fail(broker):
    now_ms = int(time.time() * 1000)
    bounds = {f"message.timestamp.{side}.max.ms": "2d" for side in ("before", "after")}
    times = [now_ms + days * DAY_MS for days in (-1, -3, 1, 3)]
    with (
        Admin(broker.address) as admin,
        BatchProducer(broker.address, linger_ms=60_000) as producer,
    ):
        admin.alter_topic("t", bounds)
        sent = [producer.send("t", b"x", partition=0, timestamp_ms=one) for one in times]
        for delivery, word in ((sent[1], "behind"), (sent[3], "ahead")):
            with pytest.raises(InvalidTimestamp, match=word):
                delivery.result()
    assert timestamps(broker) == times[::2]


def test_a_topic_may_take_larger_batches_than_the_default(broker):
    large = batch(os.urandom(15 << 20))
    with broker.wire() as wire:
        assert wire.produce(large).error_code == Code.MESSAGE_TOO_LARGE
        assert alter(wire, "max.message.bytes", str(20 << 20)).error_code == 0
        assert wire.produce(large).error_code == 0
        assert bytes(wire.fetch().records)[16:] == large[16:]
    assert len(timestamps(broker)) == 1


def test_a_dead_letter_above_the_brokers_limit_waits_until_that_is_raised(tmp_path):
    value = os.urandom(200 << 10)
    with KafkaBroker(tmp_path, max_message_bytes=64 << 10) as broker, broker.wire() as wire:
        broker.create_topic("t")
        assert wire.produce(batch(value)).error_code == 0
        with Consumer("t", group_id="g", bootstrap_servers=broker.address) as member:
            member.reject(*until(lambda: member.poll(timeout=1)))
        with Admin(broker.address) as admin:
            until(lambda: "increase max_message_bytes" in admin.describe_group("g").hint)
    with KafkaBroker(tmp_path) as broker, Consumer(bootstrap_servers=broker.address) as consumer:
        until(lambda: [one.value for one in consumer.replay("t.g.dlq")] == [value])
