"""A broker with a backup in a directory, and an empty one to restore onto."""

import json
from contextlib import contextmanager

import pytest

from ringlog.archive.selection import find_archive
from ringlog.client import Admin, Consumer
from ringlog.client.fetch.gaps import accept_gaps
from ringlog.tools.cli import main
from tests.fixtures.broker import InProcessBroker


class Site:
    """Runs the commands, and returns their exit code and their output."""

    def __init__(self, folder, capfd):
        self.folder, self.store, self._capfd = folder, folder / "the store", capfd
        self.url = self.store.as_uri()

    def source(self, kind=InProcessBroker, **settings):
        return kind(self.folder / "source", object_store=self.url, **settings)

    def target(self, name="target", kind=InProcessBroker, **settings):
        return kind(self.folder / name, **settings)

    def run(self, *words):
        self._capfd.readouterr()
        code = main(list(map(str, words)))
        return code, "".join(self._capfd.readouterr())

    def now(self, broker, *options):
        self._capfd.readouterr()
        words = ["backup", "now", "-b", broker.address, "--json", "--timeout", "60", *options]
        assert main(list(map(str, words))) == 0
        return json.loads(self._capfd.readouterr().out)

    def restore(self, broker, *options, code=0, gap=0):
        """Restore with the source's end offsets, or with `gap=None` leave the default gap."""
        if gap is not None and "--offset-gap" not in options:
            options += ("--offset-gap", gap)
        found, text = self.run("restore", "--from", self.url, "--target", broker.address, *options)
        assert found == code, text
        return " ".join(text.split())

    @contextmanager
    def restored(self, checkpoint):
        """Yield a new broker with a checkpoint, or with the one that a status describes."""
        with self.target(f"at-{checkpoint.time_ms}") as target:
            self.restore(target, "--at", checkpoint.time_ms, code=int(bool(checkpoint.problems)))
            yield target

    def checkpoints(self):
        archive = find_archive(self.url, None)
        return [archive.checkpoint(number) for number in archive.ascending()]

    def packs(self):
        return sorted(self.store.glob("*/topics/*/*"))


@pytest.fixture
def site(tmp_path, capfd, monkeypatch):
    monkeypatch.setattr("ringlog.broker.backup.agent.PAUSE_S", 0.02)
    monkeypatch.setattr("ringlog.archive.archive.RETRY_S", 0)
    return Site(tmp_path, capfd)


def flip(path, marker):
    """Flip a bit in the first occurrence of some bytes in a file."""
    data = bytearray(path.read_bytes())
    data[data.index(marker)] ^= 1
    path.write_bytes(data)


def contents(broker, topic="t", **options):
    """Return every record of a topic, and each partition's first and next offset."""
    with (
        Consumer(
            bootstrap_servers=broker.address, **{"on_lost": accept_gaps} | options
        ) as consumer,
        Admin(broker.address, **options) as admin,
    ):
        records = [
            (one.partition, one.offset, one.timestamp, one.key, one.value, one.headers)
            for one in consumer.replay(topic, include_redriven=True)
        ]
        rows = admin.describe_topic(topic).partitions
        return sorted(records), [(row.log_start, row.log_end) for row in rows]
