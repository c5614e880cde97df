"""How often workers look for the topics of new priorities."""

import pytest

from ringlog.celery.intake import LOOKOUTS, MAX_LOOKUP_INTERVAL_S, WATCH_INTERVAL_S, Lookups


@pytest.mark.parametrize(("workers", "is_busy"), [(LOOKOUTS, False), (1_000, True)])
def test_small_pools_and_busy_workers_look_in_every_interval(workers, is_busy):
    lookups = Lookups()
    assert all(lookups.is_due("q", workers, is_busy=is_busy) for _ in range(100))


def test_idle_workers_of_a_large_pool_take_turns_and_all_look_in_time():
    pool = [Lookups() for _ in range(1_000)]
    rounds = [
        {one for one in pool if one.is_due("q", len(pool), is_busy=False)}
        for _ in range(MAX_LOOKUP_INTERVAL_S // WATCH_INTERVAL_S)
    ]
    assert set().union(*rounds) == set(pool)
    assert 0 < sum(map(len, rounds[:-1])) < 150
