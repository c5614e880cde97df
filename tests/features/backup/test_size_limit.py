"""Overwritten values in a copy of a compacted topic do not push other keys past its size limit."""

import os
import time

from ringlog.archive.target import Batch, Chunk, Target, Topic
from ringlog.client import Admin, BatchProducer
from ringlog.client.runtime.config import ClientConfig
from ringlog.storage.records.codec import encode_batch
from tests.features.backup.conftest import contents
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.mirror import Pair
from tests.fixtures.waiting import until

LIMIT = 1_000_000
CONFIG = {
    "cleanup.policy": "compact,delete",
    "segment.bytes": "100000",
    "retention.bytes": str(LIMIT),
    "min.cleanable.dirty.ratio": "1",
}
CHECKS = {"retention_check_interval_ms": 1_000}


def write(address, keys):
    with BatchProducer(address) as producer:
        for key in keys:
            producer.send("t", os.urandom(60_000), key).result()


def overwrite(source, after_each):
    """Write far more than the limit to a topic, while compaction keeps it below the limit."""
    with Admin(source.address) as admin:
        admin.create_topic("t", config=CONFIG)
        write(source.address, ["quiet"])
        for _ in range(3):
            write(source.address, ["busy"] * 10)
            after_each()
            admin.compact_topic("t")


def keys_once_small(broker, limit=LIMIT):
    """Only compaction takes a log below its limit. If it began early, it may stop just there."""
    with Admin(broker.address) as admin:
        until(lambda: admin.describe_topic("t").partitions[0].size_bytes < limit)
    return {record[3] for record in contents(broker)[0]}


def test_a_restore(site):
    with site.source() as source:
        overwrite(source, lambda: site.now(source))
    with InProcessBroker(site.folder / "target", **CHECKS) as target:
        site.restore(target)
        assert keys_once_small(target) == {b"quiet", b"busy"}


def test_a_topic_that_is_no_longer_compacted(site):
    with site.source() as source, Admin(source.address) as admin, site.target() as target:
        overwrite(source, lambda: site.now(source))
        unchanged = ("--config", "cleanup.policy=delete", "--suffix", ".old")
        assert "above its retention.bytes" in site.restore(target, *unchanged)
        admin.alter_topic("t", {"cleanup.policy": "delete", "retention.ms": -1})
        site.now(source)
        assert "retention.bytes" not in site.restore(target)
        assert contents(target) == contents(source)
        packs = site.packs()
        site.now(source)
        assert site.packs() == packs


def test_an_import_that_is_still_running(tmp_path):
    def batch(offset, key):
        data = encode_batch([os.urandom(60_000)], keys=[key], base_offset=offset)
        return Batch(offset, offset + 1, data)

    batches = [batch(offset, b"busy" if offset else b"quiet") for offset in range(30)]
    with (
        InProcessBroker(tmp_path, **CHECKS) as broker,
        Target(ClientConfig((broker.address,))) as target,
    ):
        target.open([Topic("t", "somewhere", 1, CONFIG)])
        target.write({("t", 0): Chunk(batches, 30)})
        assert keys_once_small(broker) == {b"quiet", b"busy"}


def test_a_standby_with_its_own_retention(tmp_path):
    with Pair(tmp_path) as pair:
        overwrite(pair.first, lambda: pair.copy("t", copies_deletions=False))
        pair.second.stop()
        pair.second.settings |= CHECKS
        pair.second.start()
        assert keys_once_small(pair.second) == {b"quiet", b"busy"}


def test_the_limit_still_holds_if_compaction_frees_too_little(tmp_path):
    with InProcessBroker(tmp_path, **CHECKS) as broker, Admin(broker.address) as admin:
        admin.create_topic("t", config=CONFIG)
        for first in (0, 30):
            write(broker.address, map(str, range(first, first + 30)))
            assert str(first).encode() not in keys_once_small(broker, LIMIT + 200_000)


def test_the_limit_does_not_wait_for_the_compaction_lag(tmp_path):
    """A further segment comes of age every 0.5 s, for longer than the test waits."""
    config = {**CONFIG, "min.compaction.lag.ms": "3600000", "segment.bytes": "16384"}
    config["retention.bytes"] = "100000"
    with InProcessBroker(tmp_path, **CHECKS) as broker, Admin(broker.address) as admin:
        admin.create_topic("t", config={**config, "retention.bytes": "-1"})
        first_ms = int(time.time() * 1000) - 3_600_000
        with BatchProducer(broker.address) as producer:
            for number in range(160):
                stamp = first_ms + 500 * number
                producer.send("t", os.urandom(16384), str(number), timestamp_ms=stamp).result()
        admin.alter_topic("t", config)
        until(lambda: admin.describe_topic("t").partitions[0].log_start)
