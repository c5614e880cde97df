"""Exponential backoff with jitter."""

import random

import pytest

from ringlog.client.runtime.backoff import Backoff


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
