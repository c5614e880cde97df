"""Who is starved, and what becomes of its time. Time as such: `test_held`, `test_listing`."""

import pytest

from ringlog.client.group.ack_timeout import Timing
from ringlog.client.group.in_flight import Held
from ringlog.client.group.in_flight_blocks import Handed
from ringlog.client.group.poll_timeout import Listing
from tests.unit.client.group.test_in_flight import LONG_MS, ZERO, record

TIMEOUT_MS = 1_000

both_ways = pytest.mark.parametrize("is_list", [False, True])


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


@both_ways
def test_the_time_of_who_is_starved_begins_anew(*, is_list: bool) -> None:
    held = waiting(is_list=is_list)
    assert (fails_at(held, 999), held.timing.starved) == (False, None)
    assert (fails_at(held, 1_000), held.timing.starved) == (False, ZERO)
    held.timing.is_isolating = False
    assert [fails_at(held, now_ms) for now_ms in (1_999, 2_000)] == [False, True]


@both_ways
@pytest.mark.parametrize("gets_more", [False, True])
def test_who_was_starved_is_spared_once_though_isolation_has_ended(
    *, is_list: bool, gets_more: bool
) -> None:
    """Another member has ended it, or lots have a break."""
    held = waiting(is_list=is_list)
    assert not fails_at(held, 990)
    held.timing.is_isolating, held.is_asked = False, not gets_more
    assert (fails_at(held, 1_000), held.timing.starved) == (False, ZERO)
    held.timing.starved = None
    assert [fails_at(held, now_ms) for now_ms in (1_999, 2_000)] == [False, True]


@both_ways
def test_the_wait_for_the_answer_spares_nothing_again(*, is_list: bool) -> None:
    held = waiting(is_list=is_list)
    assert [fails_at(held, now_ms) for now_ms in (1_000, 1_050)] == [False, False]
    held.timing.starved, held.timing.is_isolating = None, False
    assert fails_at(held, 2_000)


@both_ways
def test_a_refusal_holds_for_the_next_that_is_late_and_no_longer(*, is_list: bool) -> None:
    held = waiting(is_list=is_list)
    held.timing.is_refused = True
    assert not fails_at(held, 999)
    assert (fails_at(held, 1_000), held.timing.is_refused) == (True, False)
    assert not any(handed.has_open for handed in held.partitions.values())


@both_ways
def test_who_asked_for_time_is_at_work_and_not_starved(*, is_list: bool) -> None:
    held = waiting(is_list=is_list)
    held.extend(record(0), 0, 1_500)
    if not is_list:
        held.ack(record(1))
    assert (fails_at(held, 1_000), fails_at(held, 1_500)) == (False, True)
    assert held.timing.starved is None


@pytest.mark.parametrize(("owner", "step"), [(Handed, "collect"), (Timing, "look")])
def test_an_ack_amid_the_look_at_a_list_gives_the_next_record_its_time(
    monkeypatch: pytest.MonkeyPatch, owner: type, step: str
) -> None:
    """`ack` takes no lock: it may come between any two steps of the IO thread."""
    held = waiting(is_list=True)
    held.timing.is_isolating = False
    held.extend(record(0), 0, 9_000)
    goes_on = getattr(owner, step)

    def ack_first(*arguments: object, **keywords: object) -> object:
        held.ack(record(0))
        return goes_on(*arguments, **keywords)

    with monkeypatch.context() as patch:
        patch.setattr(owner, step, ack_first)
        assert not fails_at(held, 5_000)
    assert [fails_at(held, now_ms) for now_ms in (5_000, 5_999, 6_000)] == [False, False, True]
