"""Fixtures for the tests of the Kafka listener."""

import pytest

from tests.kafka.wire import KafkaBroker


@pytest.fixture
def broker(tmp_path):
    """A broker with a Kafka listener and the topic `t`, which has two partitions."""
    with KafkaBroker(tmp_path) as running:
        running.create_topic("t", 2)
        yield running
