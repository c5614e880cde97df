"""The log levels of connection events."""

import logging

import pytest

from ringlog.client.network.connections.pool import ConnectionLogger


@pytest.fixture(autouse=True)
def everything(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, "ringlog.client")


def levels(caplog: pytest.LogCaptureFixture) -> list[int]:
    """Return the levels of the records logged since the last call."""
    found = [record.levelno for record in caplog.records]
    caplog.clear()
    return found


def test_idle_disconnect_is_logged_at_debug(caplog: pytest.LogCaptureFixture) -> None:
    news = ConnectionLogger()
    for now_ms in range(0, 600_000, 1_000):
        news.on_lost("a:1", "closed by the other side", now_ms, needed=False)
    assert set(levels(caplog)) == {logging.DEBUG}


def test_unreachable_address_warns_once_a_minute(caplog: pytest.LogCaptureFixture) -> None:
    news = ConnectionLogger()
    for now_ms in range(0, 125_001, 1_000):
        news.on_lost("a:1", "connection refused", now_ms, needed=True)
    assert levels(caplog).count(logging.WARNING) == 3
    news.on_ready("a:1")
    assert levels(caplog) == [logging.INFO]
    news.on_ready("a:1")
    assert levels(caplog) == []


def test_brief_outage_does_not_warn(caplog: pytest.LogCaptureFixture) -> None:
    news = ConnectionLogger()
    news.on_lost("a:1", "connection refused", 0, needed=True)
    news.on_lost("a:1", "connection refused", 4_000, needed=True)
    news.on_ready("a:1")
    assert logging.WARNING not in levels(caplog)
