"""Retries overtake prefetched records, which still get a fair share of the time."""

from ringlog.client.group.redelivery.retry_priority import RETRY_WAIT_MS, RetryPriority
from tests.unit.client.group.group_world import ZERO, joined


def test_fast_work_is_not_interrupted_for_a_retry() -> None:
    precedence = RetryPriority()
    assert not precedence.is_due(1_000, waits=True, is_out=False)
    assert not precedence.is_due(1_100, waits=False, is_out=False)
    assert not precedence.is_due(2_000, waits=True, is_out=False)
    assert not precedence.is_due(1_999 + RETRY_WAIT_MS, waits=True, is_out=False)
    assert precedence.is_due(2_000 + RETRY_WAIT_MS, waits=True, is_out=False)


def test_other_records_get_as_much_time_as_the_retries_took() -> None:
    precedence = RetryPriority()
    times = range(1_000, 9_000, 500)
    due = [at for at in times if precedence.is_due(at, waits=True, is_out=at < 4_000)]
    assert due[0] == 7_000


def slow_jobs(failing: set[int], count: int) -> list[int]:
    """Iterate over a backlog at one second per record, and return the first offsets."""
    world, client = joined(100)
    came: list[int] = []
    while len(came) < count:
        client.handle_events()
        if not client.prefetched:
            client.fill()
        record = client.core.in_flight.current = client.prefetched.pop()
        came.append(record.offset)
        world.run(1_000)
        if record.offset in failing:
            client.fail(record, delay_ms=0)
        else:
            client.ack(record)
    return came


def test_a_retry_does_not_wait_for_the_backlog() -> None:
    assert slow_jobs({0}, 6) == [0, 1, 0, 2, 0, 3]


def test_repeatedly_failing_records_do_not_starve_others() -> None:
    assert slow_jobs({0, 1}, 12) == [0, 1, 0, 1, 2, 3, 0, 1, 4, 5, 0, 1]


def test_records_taken_back_for_a_retry_do_not_reduce_their_partitions_share() -> None:
    _, client = joined(100)
    client.handle_events()
    client.fill()
    client.core.in_flight.current = client.prefetched.pop()
    client.core.take_backs.take_back(client.prefetched.take_next(1_000))
    assert client.fetcher.states[ZERO].delivered == 1
