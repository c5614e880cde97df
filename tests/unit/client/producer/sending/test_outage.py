"""Tests for grouping failed deliveries into outages."""

import pytest

from ringlog.client.health import Health
from ringlog.client.producer.sending.outage import PRODUCER_OUTAGE_EXPIRY_MS, Outage
from ringlog.client.producer.sending.partition_queue import PartitionQueue


def since(since_ms: int) -> Health:
    return Health("waiting", since_ms, "why", "hint")


@pytest.mark.parametrize("pause_ms", [-1, PRODUCER_OUTAGE_EXPIRY_MS - 1])
def test_consecutive_expired_batches_are_one_outage(pause_ms: int) -> None:
    outage, opened_ms = Outage(), 5
    for _ in range(3):
        outage.record_failure(since(opened_ms), opened_ms + 120_000)
        opened_ms += 120_000 + pause_ms
        assert outage.backdate(since(opened_ms)) == since(5)


def test_success_or_a_quiet_period_ends_the_outage() -> None:
    outage = Outage()
    outage.record_failure(since(5), 10)
    assert outage.backdate(since(10 + PRODUCER_OUTAGE_EXPIRY_MS)) == since(
        10 + PRODUCER_OUTAGE_EXPIRY_MS
    )
    outage.end()
    assert outage.backdate(since(20)) == since(20)


def test_partition_failures_30_seconds_apart_are_separate_outages() -> None:
    outage = PartitionQueue("t", 0).outage
    outage.record_failure(since(5), 10)
    assert outage.backdate(since(1_000)) == since(5)
    assert outage.backdate(since(30_000)) == since(30_000)
