"""Exponential backoff with jitter."""

import random

import pytest

from ringlog.client.runtime.backoff import Backoff, BrokerBackoff


@pytest.mark.parametrize(
    ("attempts", "whole"), [(1, 50), (2, 100), (3, 200), (5, 800), (6, 1000), (400, 1000)]
)
def test_delay_doubles_up_to_the_maximum_with_jitter_in_the_upper_half(
    attempts: int, whole: int
) -> None:
    rng = random.Random(1)
    pauses = [Backoff(50, 1000).delay_ms(attempts, rng) for _ in range(300)]
    assert whole // 2 <= min(pauses)
    assert max(pauses) <= whole
    assert len(set(pauses)) > 10, "the delays must be jittered"


def test_delay_is_never_zero() -> None:
    assert Backoff(1, 1).delay_ms(1, random.Random(1)) == 1


def test_partitions_of_a_broker_share_a_retry_that_is_no_later_than_their_own() -> None:
    retries = BrokerBackoff(Backoff(50, 1000), random.Random(1))
    (shared_ms,) = {retries.retry_ms(1, 6 + now_ms, now_ms) for now_ms in range(400)}
    assert 500 <= shared_ms <= 1000
    assert retries.retry_ms(1, 1, 400) <= 450
    assert len({retries.retry_ms(broker_id, 6, 0) for broker_id in range(2, 20)}) > 10
    assert retries.retry_ms(1, 7, shared_ms) >= shared_ms + 500
