"""Ack timeouts of an application that is starved by poison-record isolation.

Ordinary timeouts are covered by `test_in_flight` and `test_poll_timeout`.
"""

import pytest

from ringlog.client.group.acks.ack_timeout import AckTimeouts
from ringlog.client.group.acks.in_flight import InFlightRecords
from ringlog.client.group.acks.in_flight_blocks import PartitionDeliveries
from ringlog.client.group.acks.poll_timeout import PollBatch
from tests.unit.client.group.acks.test_in_flight import LONG_MS, ZERO, record

TIMEOUT_MS = 1_000

both_ways = pytest.mark.parametrize("is_list", [False, True])


def waiting(*, is_list: bool) -> InFlightRecords:
    """Deliver two records at 0 ms to an application that then asks for more during isolation."""
    in_flight = InFlightRecords()
    in_flight.poll_batch = PollBatch(0) if is_list else None
    in_flight.add_records(in_flight.add_partition(ZERO), [record(0), record(1)])
    in_flight.poll_batch, in_flight.current = None, record(1)
    in_flight.timeouts.is_isolating = True
    in_flight.note_request()
    in_flight.collect(0, TIMEOUT_MS, LONG_MS)
    return in_flight


def fails_at(in_flight: InFlightRecords, now_ms: int) -> bool:
    in_flight.collect(now_ms, TIMEOUT_MS, LONG_MS)
    return bool(in_flight.partitions[ZERO].failures)


@both_ways
def test_timeout_restarts_for_a_starved_application(*, is_list: bool) -> None:
    in_flight = waiting(is_list=is_list)
    assert (fails_at(in_flight, 999), in_flight.timeouts.starved) == (False, None)
    assert (fails_at(in_flight, 1_000), in_flight.timeouts.starved) == (False, ZERO)
    in_flight.timeouts.is_isolating = False
    assert [fails_at(in_flight, now_ms) for now_ms in (1_999, 2_000)] == [False, True]


@both_ways
@pytest.mark.parametrize("gets_more", [False, True])
def test_timeout_restarts_once_even_after_isolation_has_ended(
    *, is_list: bool, gets_more: bool
) -> None:
    """Another member may have ended isolation, or the isolation batches may be on a break."""
    in_flight = waiting(is_list=is_list)
    assert not fails_at(in_flight, 990)
    in_flight.timeouts.is_isolating, in_flight.is_requested = False, not gets_more
    assert (fails_at(in_flight, 1_000), in_flight.timeouts.starved) == (False, ZERO)
    in_flight.timeouts.starved = None
    assert [fails_at(in_flight, now_ms) for now_ms in (1_999, 2_000)] == [False, True]


@both_ways
def test_waiting_for_the_coordinator_does_not_restart_the_timeout_again(*, is_list: bool) -> None:
    in_flight = waiting(is_list=is_list)
    assert [fails_at(in_flight, now_ms) for now_ms in (1_000, 1_050)] == [False, False]
    in_flight.timeouts.starved, in_flight.timeouts.is_isolating = None, False
    assert fails_at(in_flight, 2_000)


@both_ways
def test_refusal_to_end_isolation_applies_only_to_the_next_timeout(*, is_list: bool) -> None:
    in_flight = waiting(is_list=is_list)
    in_flight.timeouts.is_refused = True
    assert not fails_at(in_flight, 999)
    assert (fails_at(in_flight, 1_000), in_flight.timeouts.is_refused) == (True, False)
    assert not any(deliveries.has_open for deliveries in in_flight.partitions.values())


@both_ways
def test_application_that_called_extend_is_not_starved(*, is_list: bool) -> None:
    in_flight = waiting(is_list=is_list)
    in_flight.extend(record(0), 0, 1_500)
    if not is_list:
        in_flight.ack(record(1))
    assert (fails_at(in_flight, 1_000), fails_at(in_flight, 1_500)) == (False, True)
    assert in_flight.timeouts.starved is None


@pytest.mark.parametrize(
    ("owner", "step"), [(PartitionDeliveries, "collect"), (AckTimeouts, AckTimeouts.check.__name__)]
)
def test_ack_during_a_timeout_check_gives_the_next_record_its_full_time(
    monkeypatch: pytest.MonkeyPatch, owner: type, step: str
) -> None:
    """`ack` takes no lock, so it can run between any two steps of the I/O thread."""
    in_flight = waiting(is_list=True)
    in_flight.timeouts.is_isolating = False
    in_flight.extend(record(0), 0, 9_000)
    goes_on = getattr(owner, step)

    def ack_first(*arguments: object, **keywords: object) -> object:
        in_flight.ack(record(0))
        return goes_on(*arguments, **keywords)

    with monkeypatch.context() as patch:
        patch.setattr(owner, step, ack_first)
        assert not fails_at(in_flight, 5_000)
    assert [fails_at(in_flight, now_ms) for now_ms in (5_000, 5_999, 6_000)] == [False, False, True]
