"""The effect of a change follows the wait for groups, and not only the numbers."""

import pytest

from ringlog.broker.config.alteration import effect_of

DAY_MS = 86_400_000
NOW_MS = 1_000 * DAY_MS


@pytest.mark.parametrize("days", [7, 14])
def test_any_explicit_retention_ends_the_wait_for_groups(days):
    effect = effect_of({}, {"retention.ms": str(days * DAY_MS)}, NOW_MS)
    assert (effect.expired_ms, effect.waits_for_groups) == (NOW_MS - days * DAY_MS, False)


def test_a_longer_hard_limit_deletes_nothing():
    effect = effect_of({"retention.ms": str(DAY_MS)}, {"retention.ms": str(2 * DAY_MS)}, NOW_MS)
    assert effect.rules == []
