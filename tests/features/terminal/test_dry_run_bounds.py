"""A dry run's figure is no lower than what the real change does, and says if it is a bound."""

import random
import re
import time
from contextlib import suppress

import pytest

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.testing import LocalBroker
from tests.features.terminal.conftest import fail_records
from tests.fixtures.waiting import until

DAY_MS = 86_400_000
PARTITIONS = (0, 1)


@pytest.fixture
def broker():
    with LocalBroker(retention_check_interval_ms=100) as started:
        yield started


class Trial:
    """A topic whose phases differ in the size, the compression and the age of their records."""

    def __init__(self, broker, admin, piped, seed):
        self.address, self.admin, self.piped = broker.address, admin, piped
        self.random = random.Random(seed)
        self.topic, self.group = f"events-{seed}", f"billing-{seed}"
        admin.create_topic(self.topic, 2, config={"segment.bytes": 1 << 20})
        for size_bytes, count in self.random.sample([(20, 2000), (500, 900), (30_000, 300)], 3):
            compression = self.random.choice([None, "zstd"])
            age_ms = self.random.choice([0, 5 * DAY_MS])
            with BatchProducer(self.address, compression=compression) as producer:
                for _ in range(count):
                    value = self.random.randbytes(size_bytes // 2).ljust(size_bytes)
                    time_ms = time.time_ns() // 1_000_000 - age_ms
                    partition = self.random.choice(PARTITIONS)
                    producer.send(self.topic, value, partition=partition, timestamp_ms=time_ms)
        self.done = {row.partition: self.random.randrange(row.log_end) for row in self.rows()}
        admin.reset_group(self.group, self.topic, self.done, create=True)

    def rows(self):
        return self.admin.describe_topic(self.topic).partitions

    def stored(self):
        with Consumer(bootstrap_servers=self.address) as consumer:
            return {(one.partition, one.offset) for one in consumer.replay(self.topic)}

    def run(self, line):
        line += " --accept-loss" if line.startswith("topic alter") else ""
        code, out, err = self.piped(*line.split(), "-b", self.address)
        assert code == 0, err
        return out + err

    def compare(self, line, has_settled=lambda: True, *, is_exact=False):
        """Return the dry run's text, after comparing its figures with the real change."""
        before = self.stored()
        said = self.run(f"{line} --dry-run")
        self.run(line)
        until(has_settled)
        gone = before - (self.stored() if self.topic in self.admin.list_topics() else set())
        lost = [offset for partition, offset in gone if offset >= self.done[partition]]
        total = r"(?:would delete|, with) (?:up to about )?(\d+) (?:of|record)"
        check(said, total, len(gone), is_exact=is_exact)
        check(said, rf"{self.group} would lose (\d+)", len(lost), is_exact=is_exact)
        return said


def check(text, pattern, real, *, is_exact=False):
    figure = int(re.search(pattern, text)[1])
    assert figure == real if is_exact else figure >= real and "upper bounds" in text, (text, real)


@pytest.fixture(params=range(3))
def trial(request, broker, piped):
    with Admin(broker.address) as admin:
        yield Trial(broker, admin, piped, request.param)


def test_a_lower_size_limit(trial):
    size_bytes = sum(row.size_bytes for row in trial.rows())
    limit = min(row.size_bytes for row in trial.rows()) // trial.random.choice([8, 20])

    def has_settled():
        return all(row.size_bytes <= limit + (1 << 20) for row in trial.rows())

    said = trial.compare(f"topic alter {trial.topic} --config retention.bytes={limit}", has_settled)
    most_bytes = int(re.search(r"oldest ([\d,]+) bytes", said)[1].replace(",", ""))
    assert most_bytes == size_bytes - 2 * limit
    assert 0 < size_bytes - sum(row.size_bytes for row in trial.rows()) <= most_bytes


def test_a_lower_age_limit(trial):
    said = trial.compare(f"topic alter {trial.topic} --config retention.ms=3d")
    assert "backfilled records are deleted later" in said
    line = f"topic alter {trial.topic} --config retention.ms=1"
    trial.compare(line, lambda: all(row.log_start == row.log_end for row in trial.rows()))


def test_deletions_are_exact_until_transactions_leave_gaps(trial):
    offset = trial.random.randrange(trial.rows()[0].log_end)
    line = f"topic delete-records {trial.topic} --partition 0 --before-offset {offset}"
    trial.compare(line, is_exact=True)
    producer = BatchProducer(trial.address, transactional_id="import")
    with producer, suppress(KeyError), producer.transaction() as transaction:
        transaction.send(trial.topic, b"aborted", partition=0)
        producer.flush()
        raise KeyError
    until(lambda: not any(row.held_back for row in trial.rows()))
    left = sum(offset >= trial.done[partition] for partition, offset in trial.stored())
    check(trial.run(f"group delete {trial.group} --dry-run"), r"has (\d+) record", left)
    trial.compare(f"topic delete {trial.topic}")


def test_resets_redrives_and_discards_are_exact(trial):
    reset = f"group reset {trial.group} {trial.topic} --to -1d"
    offsets = re.findall(r"\d+", trial.run(f"{reset} --dry-run"))
    assert re.findall(r"\d+", trial.run(reset)) == offsets
    trial.run(f"group reset {trial.group} {trial.topic} --to earliest")
    reasons = {0: "declined", 1: "no stock"}
    fail_records(trial.address, trial.topic, trial.group, lambda one: reasons.get(one.offset % 97))
    for line in ("redrive {} {} --match declined", "discard {} {}"):
        words = f"dlq {line.format(trial.topic, trial.group)} --yes"
        pending = trial.admin.count_dead_letters(trial.topic, trial.group, pending=True)
        said = trial.run(f"{words} --dry-run")
        trial.run(words)
        left = trial.admin.count_dead_letters(trial.topic, trial.group, pending=True)
        check(said, r"would \w+ ([1-9]\d*)", pending - left, is_exact=True)


def test_the_real_change_gives_the_exact_surplus(trial):
    sizes = [row.size_bytes for row in trial.rows()]
    surplus_mb = sum(size - 100_000 for size in sizes) / 1e6
    said = trial.run(f"topic alter {trial.topic} --config retention.bytes=100kB")
    assert f"({surplus_mb:,.1f} MB)" in said
    assert "a size limit or compaction counts all records of a partition" in said


def test_the_real_change_gives_megabytes_if_a_part_has_expired(broker, piped):
    broker.create_topic("events")
    with BatchProducer(broker.address) as producer:
        for number in range(2000):
            producer.send(
                "events", random.randbytes(1000), timestamp_ms=1 if number < 500 else None
            )
    said = piped("topic", "alter", "events", "--config", "retention.ms=3d", "-b", broker.address)
    assert "up to about 500 of 2000 records (0.5 MB)" in said.err


def test_uploaded_records_that_are_still_local_count_once(piped, tmp_path):
    with LocalBroker(object_store=tmp_path.as_uri()) as broker, Admin(broker.address) as admin:
        admin.create_topic("events", config={"remote.storage.enable": "true", "retention.ms": "7d"})
        broker.produce("events", *(random.randbytes(10_000) for _ in range(200)))
        assert piped("backup", "now", "-b", broker.address).code == 0
        until(lambda: admin.describe_topic("events").partitions[0].remote_bytes > 2_000_000)
        alter = ("topic", "alter", "events", "-b", broker.address, "--config")
        assert "about 0 of 200 records" in piped(*alter, "retention.bytes=3MB", "--dry-run").out
        assert "(0.5 MB)" in piped(*alter, "retention.bytes=1500kB").err
