"""Health says how many records wait for a retry, and when the next is due."""

import re

import pytest

from ringlog.client import Admin, BatchProducer
from ringlog.client.group.dispatch.dispatcher import LOOP_WAITING_READ
from ringlog.tools.cli import main
from tests.fixtures.consumer_group import GROUP, TOPIC, broker_with_topic, member, read
from tests.fixtures.waiting import until


def next_due_s(why, count):
    found = re.search(rf"{count} records? waits? for a retry; the next is due in ([\d.]+) s", why)
    return found and float(found[1])


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_health_counts_the_retries_and_says_when_the_next_is_due(tmp_path, capsys, mode):
    with (
        broker_with_topic(tmp_path, partitions=2, records=4) as address,
        member(address, group_mode=mode, session_timeout_ms=6_000) as consumer,
        Admin(address) as admin,
    ):
        *failed, done = read(consumer, lambda records: len(records) == 4)
        assert consumer.health().why == admin.describe_group(GROUP).why == ""
        consumer.ack(done)
        for record, delay_s in zip(failed, (3000, 1000, 2000), strict=True):
            consumer.nack(record, delay_s * 1000)
        assert 500 < until(lambda: next_due_s(consumer.health().why, 3)) <= 1000
        assert 500 < until(lambda: next_due_s(admin.describe_group(GROUP).why, 3)) <= 1000
        assert consumer.health().state == admin.describe_group(GROUP).health == "ok"
        assert main(["group", "describe", GROUP, "-b", address]) == 0
        assert next_due_s(capsys.readouterr().err, 3)

        admin.reset_group(GROUP, TOPIC, "latest", force=True)
        assert admin.describe_group(GROUP).why == ""
        until(lambda: not consumer.health().why)


def test_a_loop_reads_only_some_of_its_waiting_records_ahead(tmp_path):
    """Every step visits them, so thousands would make the consumer CPU-bound."""
    with (
        broker_with_topic(tmp_path, partitions=1, records=600) as address,
        member(address) as consumer,
    ):
        records = read(consumer, lambda records: len(records) == 600)
        for record in records[::2]:
            consumer.nack(record, reason=ConnectionError())
        consumer.commit(records[1::2])
        (assigned,) = consumer._group.core.partitions.values()
        until(lambda: assigned.range_reader.waiting_count >= LOOP_WAITING_READ)
        consumer.commit([])
        assert assigned.range_reader.waiting_count == LOOP_WAITING_READ
        offsets = set()
        while len(offsets) < 300:
            retries = read(consumer, bool)
            consumer.ack(retries)
            offsets.update(record.offset for record in retries)
        assert offsets == set(range(0, 600, 2))


def test_health_counts_the_records_that_wait_for_their_key(tmp_path):
    with (
        broker_with_topic(tmp_path) as address,
        member(address, retry_order="key") as consumer,
        BatchProducer(address) as producer,
    ):
        producer.send_and_wait(TOPIC, b"", b"a", timeout=60)
        consumer.nack(read(consumer, bool)[0], 1_000_000)
        for key in (b"a", b"a", b"b"):
            producer.send_and_wait(TOPIC, b"", key, timeout=60)
        assert [one.key for one in read(consumer, bool)] == [b"b"]
        until(lambda: next_due_s(consumer.health().why, 1))
        assert consumer.health().why.endswith("with the same key: 2")
