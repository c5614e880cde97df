"""Quix Streams recovers its state from a compacted changelog, and runs exactly-once."""

import json
import subprocess
import sys
from collections import Counter

import pytest

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.tools.launch.peer_servers import QUIX_STREAMS
from tests.features.kafka.wire import KafkaBroker
from tests.features.queue.queues import install
from tests.features.transactions.raw import values
from tests.fixtures.waiting import until

pytestmark = [pytest.mark.peers, pytest.mark.timeout(900)]

JOB = """
import json, sys
from quixstreams import Application

address, state_dir, records = sys.argv[1:]
app = Application(
    address, consumer_group="counter", auto_offset_reset="earliest", state_dir=state_dir,
    commit_every=5, loglevel="WARNING",
)

def count(value, state):
    total = None if value["forget"] else state.get("total", 0) + 1
    state.delete("total") if total is None else state.set("total", total)
    return {"word": value["word"], "total": total}

app.dataframe(app.topic("words")).apply(count, stateful=True)
rows = app.run(count=int(records), timeout=120)
print(json.dumps({row["word"]: row["total"] for row in rows}))
"""


def run_job(broker, state_dir, words, forget=()):
    """Send the words, run the job until it has counted them, and return the latest totals."""
    rows = [{"word": word, "forget": False} for word in words]
    rows += [{"word": word, "forget": True} for word in forget]
    with BatchProducer(broker.address, value_serializer="json") as producer:
        for row in rows:
            producer.send("words", row, key=row["word"])
    command = [sys.executable, "-c", JOB, broker.kafka, str(state_dir), str(len(rows))]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=240)
    assert done.returncode == 0, done.stderr[-3000:]
    return json.loads(done.stdout.splitlines()[-1])


def test_state_is_recovered_from_a_compacted_changelog(tmp_path, monkeypatch):
    install(QUIX_STREAMS, "quixstreams", monkeypatch)
    names = list("abcdefg")
    words = [name for turn in range(40) for name in names[: 1 + turn % 7]]
    totals = dict(Counter(words))
    with (
        KafkaBroker(tmp_path) as broker,
        Admin(broker.address) as admin,
        Consumer(bootstrap_servers=broker.address) as consumer,
    ):
        admin.create_topic("words", partitions=2)
        assert run_job(broker, tmp_path / "first", words, forget="bcd") == totals | dict.fromkeys(
            "bcd"
        )

        (changelog,) = [name for name in admin.list_topics() if name.startswith("changelog")]
        assert "compact" in admin.describe_topic(changelog).config["cleanup.policy"]

        def stored():
            return list(consumer.replay(changelog))

        assert len(stored()) > 5 * len(names)
        admin.compact_topic(changelog)
        assert len(stored()) == len(names)

        # The job's last action was a deletion. Its tombstone expires, but must stay: Quix Streams
        # recovers until its position is the end offset, and an empty batch does not move it.
        admin.alter_topic(changelog, {"delete.retention.ms": 0}, accept_loss=True)
        until(lambda: admin.compact_topic(changelog) and len(stored()) < len(names))
        last = {record.partition: record for record in stored()}
        assert None in [record.value for record in last.values()]

        # The new state directory is empty, so the totals can only come from the changelog.
        expected = {name: totals[name] + 1 for name in names} | dict.fromkeys("bcd", 1)
        assert run_job(broker, tmp_path / "second", names) == expected


EXACTLY_ONCE_JOB = """
import os, sys, time
from quixstreams import Application

address, state_dir, dies_at = sys.argv[1:]
app = Application(
    address, consumer_group="counter", auto_offset_reset="earliest", state_dir=state_dir,
    commit_every=20, loglevel="WARNING", processing_guarantee="exactly-once",
    consumer_extra_config={"session.timeout.ms": 6000},
    producer_extra_config={"transaction.timeout.ms": 10000},
)

def count(value, state):
    state.set("total", total := state.get("total", 0) + 1)
    if total == int(dies_at):
        time.sleep(2)  # the counts since the last commit reach the broker
        os._exit(9)
    return total

app.dataframe(app.topic("words")).apply(count, stateful=True).to_topic(app.topic("counts"))
app.run()
"""


def test_exactly_once_counts_each_record_once_across_a_crash(tmp_path, monkeypatch):
    install(QUIX_STREAMS, "quixstreams", monkeypatch)
    with KafkaBroker(tmp_path) as broker, Consumer(bootstrap_servers=broker.address) as consumer:
        for name in ("words", "counts"):
            broker.create_topic(name)
        with BatchProducer(broker.address, value_serializer="json") as producer:
            for _ in range(100):
                producer.send("words", {}, key="word")

        def job(name, dies_at):
            folder = str(tmp_path / name)
            return [sys.executable, "-c", EXACTLY_ONCE_JOB, broker.kafka, folder, str(dies_at)]

        def counts():
            return [int(record.value) for record in consumer.replay("counts")]

        assert subprocess.run(job("first", 50), check=False, timeout=240).returncode == 9
        assert counts() == list(range(1, 41))
        with subprocess.Popen(job("second", -1)) as second:
            try:
                until(lambda: second.poll() is not None or len(counts()) >= 100, timeout_s=180)
            finally:
                second.kill()
        assert counts() == list(range(1, 101))
        with broker.client() as client:
            assert values(client, "counts", uncommitted=True).count(b"49") == 2
