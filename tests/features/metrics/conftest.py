"""A broker with a metrics listener."""

import pytest

from tests.fixtures.broker import InProcessBroker
from tests.fixtures.waiting import WAIT_TIMEOUT_S


@pytest.fixture(autouse=True)
def long_timeouts(monkeypatch):
    """Keep a loaded machine from timing out a scrape or a connection."""
    monkeypatch.setattr("ringlog.broker.groups.lag.TIMEOUT_MS", WAIT_TIMEOUT_S * 1000)
    monkeypatch.setattr("ringlog.broker.metrics.reactor_calls.TIMEOUT_S", WAIT_TIMEOUT_S)
    monkeypatch.setattr("ringlog.broker.metrics.listener._Handler.timeout", WAIT_TIMEOUT_S)


@pytest.fixture
def broker(tmp_path):
    with InProcessBroker(tmp_path, metrics_listen="127.0.0.1:0") as running:
        yield running


@pytest.fixture
def listener(broker):
    """The address of the broker's metrics listener."""
    return broker.server.metrics_endpoint
