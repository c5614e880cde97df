"""Which failures are one outage."""

import pytest

from ringlog.client.health import Health
from ringlog.client.producer.outage import FAILURE_COUNTS_MS, Outage
from ringlog.client.producer.partition_queue import Lane


def since(since_ms: int) -> Health:
    return Health("waiting", since_ms, "why", "hint")


@pytest.mark.parametrize("pause_ms", [-1, FAILURE_COUNTS_MS - 1])
def test_batches_that_expire_one_after_the_other_are_one_outage(pause_ms: int) -> None:
    outage, opened_ms = Outage(), 5
    for _ in range(3):
        outage.failed(since(opened_ms), opened_ms + 120_000)
        opened_ms += 120_000 + pause_ms
        assert outage.dated(since(opened_ms)) == since(5)


def test_a_lull_or_a_success_ends_it() -> None:
    outage = Outage()
    outage.failed(since(5), 10)
    assert outage.dated(since(10 + FAILURE_COUNTS_MS)) == since(10 + FAILURE_COUNTS_MS)
    outage.end()
    assert outage.dated(since(20)) == since(20)


def test_that_of_a_partition_is_not_joined_to_one_half_a_minute_later() -> None:
    outage = Lane("t", 0).outage
    outage.failed(since(5), 10)
    assert outage.dated(since(1_000)) == since(5)
    assert outage.dated(since(30_000)) == since(30_000)
