"""A broker with the topic `t`, which clients find without arguments."""

import pytest

from ringlog.client import Consumer
from tests.fixtures.clients import make_topic


@pytest.fixture
def stored(broker, monkeypatch):
    """A function that returns a topic's records, by partition and offset."""
    monkeypatch.setenv("RINGLOG_BOOTSTRAP_SERVERS", broker.address)
    make_topic(broker.address, "t", partitions=3)

    def read(topic="t", **settings):
        with Consumer(**settings) as consumer:
            return sorted(consumer.replay(topic), key=lambda one: (one.partition, one.offset))

    return read
