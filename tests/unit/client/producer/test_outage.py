"""Tests for grouping failed deliveries into outages."""

import pytest

from ringlog.client.health import Health
from ringlog.client.producer.outage import FAILURE_COUNTS_MS, Outage
from ringlog.client.producer.partition_queue import Lane


def since(since_ms: int) -> Health:
    return Health("waiting", since_ms, "why", "hint")


@pytest.mark.parametrize("pause_ms", [-1, FAILURE_COUNTS_MS - 1])
def test_consecutive_expired_batches_are_one_outage(pause_ms: int) -> None:
    outage, opened_ms = Outage(), 5
    for _ in range(3):
        outage.failed(since(opened_ms), opened_ms + 120_000)
        opened_ms += 120_000 + pause_ms
        assert outage.dated(since(opened_ms)) == since(5)


def test_success_or_a_quiet_period_ends_the_outage() -> None:
    outage = Outage()
    outage.failed(since(5), 10)
    assert outage.dated(since(10 + FAILURE_COUNTS_MS)) == since(10 + FAILURE_COUNTS_MS)
    outage.end()
    assert outage.dated(since(20)) == since(20)


def test_partition_failures_30_seconds_apart_are_separate_outages() -> None:
    outage = Lane("t", 0).outage
    outage.failed(since(5), 10)
    assert outage.dated(since(1_000)) == since(5)
    assert outage.dated(since(30_000)) == since(30_000)
