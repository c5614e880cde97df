"""Ack timeouts of an application that is starved by poison-record isolation.

Ordinary timeouts are covered by `test_in_flight` and `test_poll_timeout`.
"""

import pytest

from ringlog.client.group.ack_timeout import Timing
from ringlog.client.group.in_flight import Held
from ringlog.client.group.in_flight_blocks import Handed
from ringlog.client.group.poll_timeout import Listing
from tests.unit.client.group.test_in_flight import LONG_MS, ZERO, record

TIMEOUT_MS = 1_000

both_ways = pytest.mark.parametrize("is_list", [False, True])


def waiting(*, is_list: bool) -> Held:
    """Deliver two records at 0 ms to an application that then asks for more during isolation."""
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
def test_timeout_restarts_for_a_starved_application(*, is_list: bool) -> None:
    held = waiting(is_list=is_list)
    assert (fails_at(held, 999), held.timing.starved) == (False, None)
    assert (fails_at(held, 1_000), held.timing.starved) == (False, ZERO)
    held.timing.is_isolating = False
    assert [fails_at(held, now_ms) for now_ms in (1_999, 2_000)] == [False, True]


@both_ways
@pytest.mark.parametrize("gets_more", [False, True])
def test_timeout_restarts_once_even_after_isolation_has_ended(
    *, is_list: bool, gets_more: bool
) -> None:
    """Another member may have ended isolation, or the isolation batches may be on a break."""
    held = waiting(is_list=is_list)
    assert not fails_at(held, 990)
    held.timing.is_isolating, held.is_asked = False, not gets_more
    assert (fails_at(held, 1_000), held.timing.starved) == (False, ZERO)
    held.timing.starved = None
    assert [fails_at(held, now_ms) for now_ms in (1_999, 2_000)] == [False, True]


@both_ways
def test_waiting_for_the_coordinator_does_not_restart_the_timeout_again(*, is_list: bool) -> None:
    held = waiting(is_list=is_list)
    assert [fails_at(held, now_ms) for now_ms in (1_000, 1_050)] == [False, False]
    held.timing.starved, held.timing.is_isolating = None, False
    assert fails_at(held, 2_000)


@both_ways
def test_refusal_to_end_isolation_applies_only_to_the_next_timeout(*, is_list: bool) -> None:
    held = waiting(is_list=is_list)
    held.timing.is_refused = True
    assert not fails_at(held, 999)
    assert (fails_at(held, 1_000), held.timing.is_refused) == (True, False)
    assert not any(handed.has_open for handed in held.partitions.values())


@both_ways
def test_application_that_called_extend_is_not_starved(*, is_list: bool) -> None:
    held = waiting(is_list=is_list)
    held.extend(record(0), 0, 1_500)
    if not is_list:
        held.ack(record(1))
    assert (fails_at(held, 1_000), fails_at(held, 1_500)) == (False, True)
    assert held.timing.starved is None


@pytest.mark.parametrize(("owner", "step"), [(Handed, "collect"), (Timing, Timing.look.__name__)])
def test_ack_during_a_timeout_check_gives_the_next_record_its_full_time(
    monkeypatch: pytest.MonkeyPatch, owner: type, step: str
) -> None:
    """`ack` takes no lock, so it can run between any two steps of the I/O thread."""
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
