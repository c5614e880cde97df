"""Fixtures for the tests of the Kafka listener."""

import pytest

from ringlog.broker.kafka.groups import consumer
from tests.features.kafka.wire import KafkaBroker


@pytest.fixture(autouse=True)
def quick_rebalances(monkeypatch):
    """A KIP-848 rebalance takes two heartbeats, so in-process brokers ask for them more often."""
    monkeypatch.setattr(consumer, "HEARTBEAT_INTERVAL_MS", 1_000)


@pytest.fixture
def broker(tmp_path):
    """A broker with a Kafka listener and the topic `t`, which has two partitions."""
    with KafkaBroker(tmp_path) as running:
        running.create_topic("t", 2)
        yield running
