"""Who is starved, and what becomes of its time. Time as such: `test_held`, `test_listing`."""

import pytest

from ringlog.client.group.held import Held
from ringlog.client.group.listing import Listing
from tests.unit.client.group.test_held import LONG_MS, ZERO, record

TIMEOUT_MS = 1_000

pytestmark = pytest.mark.parametrize("is_list", [False, True])


def waiting(*, is_list: bool) -> Held:
    """It got two records at 0 ms, and asks for more behind a crash."""
    held = Held()
    held.listing = Listing(0) if is_list else None
    held.hand(held.hold(ZERO), [record(0), record(1)])
    held.listing, held.current = None, record(1)
    held.timing.is_isolating = True
    held.ask()
    held.collect(0, TIMEOUT_MS, LONG_MS)
    return held


def fails_at(held: Held, now_ms: int) -> bool:
    held.collect(now_ms, TIMEOUT_MS, LONG_MS)
    return bool(held.partitions[ZERO].failures)


def test_the_time_of_who_is_starved_begins_anew(*, is_list: bool) -> None:
    held = waiting(is_list=is_list)
    assert (fails_at(held, 999), held.timing.starved) == (False, None)
    assert (fails_at(held, 1_000), held.timing.starved) == (False, ZERO)
    held.timing.is_isolating = False
    assert [fails_at(held, now_ms) for now_ms in (1_999, 2_000)] == [False, True]


def test_a_refusal_holds_for_the_next_that_is_late_and_no_longer(*, is_list: bool) -> None:
    held = waiting(is_list=is_list)
    held.timing.is_refused = True
    assert not fails_at(held, 999)
    assert (fails_at(held, 1_000), held.timing.is_refused) == (True, False)


def test_who_asked_for_time_is_at_work_and_not_starved(*, is_list: bool) -> None:
    held = waiting(is_list=is_list)
    held.extend(record(0), 0, 1_500)
    if not is_list:
        held.ack(record(1))
    assert (fails_at(held, 1_000), fails_at(held, 1_500)) == (False, True)
    assert held.timing.starved is None
