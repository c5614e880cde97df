"""A broker for each module, and a topic and a working directory for each test."""

import json
import uuid
from pathlib import Path

import pytest

from ringlog.client import Admin, Consumer
from ringlog.services.files import first_pass
from ringlog.tools.cli import main
from tests.fixtures.broker import InProcessBroker


class Target:
    """A topic, and the commands on it."""

    def __init__(self, address, capture, topic="t"):
        self.address = address
        self.topic = topic
        self._capture = capture

    def run(self, *words, code=0):
        self._capture.readouterr()
        ended = main([*map(str, words), "-b", self.address])
        text = "".join(self._capture.readouterr())
        assert ended == code, text
        return text

    def produce(self, *words, code=0):
        return self.run("produce", self.topic, *words, code=code)

    def job(self, *words, code=0):
        """Run the job. Its files are logs, unless `words` say otherwise."""
        return self.produce("--files-are=logs", *words, "--job", "nightly", code=code)

    def records(self, suffix=""):
        with Consumer(bootstrap_servers=self.address) as consumer:
            return list(consumer.replay(self.topic + suffix))

    def values(self):
        return [json.loads(record.value) for record in self.records()]


def append(name, content):
    """Add bytes or text to a file, and create its folders."""
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    with Path(name).open("ab") as stream:
        stream.write(content if isinstance(content, bytes) else content.encode())
    return name


@pytest.fixture(autouse=True)
def _in_the_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    with InProcessBroker(tmp_path_factory.mktemp("broker")) as broker:
        yield broker.address


@pytest.fixture
def unchecked(monkeypatch):
    """Makes each file too large to be checked before it is sent."""
    monkeypatch.setattr(first_pass, "MAX_CHECKED_BYTES", 0)


@pytest.fixture
def target(address, capfd):
    with Admin(address) as admin:
        admin.create_topic(topic := uuid.uuid4().hex, config={"max.message.bytes": 100_000})
    return Target(address, capfd, topic)
