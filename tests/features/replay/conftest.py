"""A broker with the topic `t`, and the three ways to replay it."""

import json
from contextlib import ExitStack

import pytest

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.tools.cli import main


class Site(ExitStack):
    def __init__(self, address, folder, capfd):
        super().__init__()
        self.address = address
        self.folder = folder
        self.admin = self.enter_context(Admin(address))
        self._capfd = capfd

    def consumer(self, *topics, **settings):
        return self.enter_context(Consumer(topics, bootstrap_servers=self.address, **settings))

    def send(self, values, times=None, **options):
        """Send bytes and None as they are, and other values as JSON."""
        self.admin.create_topic("t", exist_ok=True)
        with BatchProducer(self.address, raise_on_failure=True) as producer:
            for number, value in enumerate(values):
                data = value if isinstance(value, bytes | None) else json.dumps(value)
                producer.send("t", data, timestamp_ms=times and times[number], **options)

    def run(self, *words, code=0):
        """Run a command, and keep what it prints as `out` and `err`."""
        self._capfd.readouterr()
        found = main([*map(str, words), "-b", self.address])
        self.out, err = self._capfd.readouterr()
        self.err = " ".join(err.split())
        assert found == code, self.err
        return self.out

    def export(self, name, *options, code=0):
        self.run("export", "t", self.folder / name, *options, code=code)
        return self.folder / name


@pytest.fixture
def site(broker, tmp_path, capfd):
    (folder := tmp_path / "files").mkdir()
    with Site(broker.address, folder, capfd) as running:
        yield running
