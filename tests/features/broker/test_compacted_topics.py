"""Compacted topics, through the public clients and the command line."""

import asyncio
import random

import pytest

from ringlog.client import Admin, AsyncAdmin, BatchProducer, Consumer, InvalidConfig, InvalidRecord
from ringlog.tools.cli import main
from tests.fixtures.broker import InProcessBroker

COMPACT = {"cleanup.policy": "compact"}


def read_all(address, topic="prices"):
    with Consumer(bootstrap_servers=address) as consumer:
        return [(r.partition, r.offset, r.key, r.value) for r in consumer.replay(topic)]


@pytest.mark.parametrize("storage", ["wal", "memory"])
def test_the_latest_record_of_each_key_stays_at_its_offset(tmp_path, storage):
    rng, progress = random.Random(1), []
    config = {**COMPACT, "segment.bytes": "16KiB", "storage": storage}
    with InProcessBroker(tmp_path, compaction_memory_bytes=20_000) as broker:
        with Admin(broker.address) as admin, BatchProducer(broker.address, batch_size=20) as sender:
            admin.create_topic("prices", partitions=2, config=config)
            for index in range(3000):
                value = None if index % 7 == 0 else b"%050d" % index
                sender.send("prices", value, key=b"%d" % rng.randrange(400))
            sender.flush()
            before = read_all(broker.address)
            rows = admin.compact_topic("prices", on_progress=lambda *pair: progress.append(pair))
        assert sorted(read_all(broker.address)) == sorted({row[2]: row for row in before}.values())
    assert sum(row.compacted_offset for row in rows) == 3000
    assert all(row.size_bytes < row.size_bytes_before / 3 for row in rows)
    assert progress == sorted(progress)
    assert progress[-1][0] == progress[-1][1] > 0


def test_only_the_record_without_a_key_is_refused(broker):
    with Admin(broker.address) as admin, BatchProducer(broker.address, linger_ms=1000) as producer:
        admin.create_topic("prices", config=COMPACT)
        sent = [producer.send("prices", b"v", key=key) for key in (b"a", None, b"")]
        with pytest.raises(InvalidRecord, match="no key, but topic prices is compacted"):
            sent[1].result(10)
        assert [sent[0].result(10).offset, sent[2].result(10).offset] == [0, 1]


def test_a_topic_that_becomes_compacted_keeps_its_records_without_keys(broker, capsys):
    def ringlog(*words):
        return main([*words, "-b", broker.address]), capsys.readouterr().err

    assert ringlog("topic", "create", "prices")[0] == 0
    with BatchProducer(broker.address) as producer:
        for key, value in [(b"a", b"1"), (None, b"2"), (b"b", b"3"), (b"b", None), (b"a", b"4")]:
            producer.send("prices", value, key=key)
    code, text = ringlog("topic", "compact", "prices", "--wait")
    assert code != 0
    assert f"ringlog topic alter -b {broker.address} prices --config cleanup.policy=compact" in text
    settings = "--config", "cleanup.policy=Delete, compact", "--config", "delete.retention.ms=0"
    assert ringlog("topic", "alter", "prices", *settings)[0] == 0
    code, text = ringlog("topic", "compact", "prices", "--wait")
    assert (code, text.split(" from ")[0]) == (0, "compacted prices")
    assert read_all(broker.address) == [(0, 1, None, b"2"), (0, 4, b"a", b"4")]


def test_an_empty_topic_is_compacted_at_once(broker):
    async def compact():
        async with AsyncAdmin(broker.address) as admin:
            await admin.create_topic("prices", partitions=70, config=COMPACT)
            return await admin.compact_topic("prices")

    assert [row.compacted_offset for row in asyncio.run(compact())] == [0] * 70


@pytest.mark.parametrize(
    ("name", "value", "text"),
    [
        ("cleanup.policy", "compact,compact", "valid values"),
        ("min.cleanable.dirty.ratio", "50%", "not a number"),
        ("min.cleanable.dirty.ratio", "nan", "outside the range 0 to 1"),
        ("min.cleanable.dirty.ratio", "1.5", "outside the range 0 to 1"),
        ("delete.retention.ms", "-1", "outside the range"),
        ("max.compaction.lag.ms", "0", "outside the range"),
    ],
)
def test_invalid_settings_are_refused(broker, name, value, text):
    with Admin(broker.address) as admin, pytest.raises(InvalidConfig, match=text):
        admin.create_topic("prices", config={name: value})
