"""Poison-record isolation in a complete client: suspects are delivered in isolated batches."""

import pytest

from ringlog.client.group.poison_isolation import BREAK_MS
from ringlog.client.protocol.groups import AcquireRequest
from tests.unit.client.group.group_world import Client, GroupWorld


def test_each_suspect_is_announced_and_delivered_alone() -> None:
    world = GroupWorld(2)
    world.append(5)
    world.append(5, 1)
    for partition in (0, 1):
        world.coordinator.ledger(partition).committed = 0
    ledger = world.coordinator.ledger()
    ledger.careful_until = 3
    ledger.retries = {0: 2}
    client = world.client()
    client.join()
    seen = []
    for _ in range(3):
        (record,) = client.take()
        assert ledger.alone[-1] == record.offset
        assert client.take() == []
        world.run(500)
        assert client.take() == []
        seen.append((record.partition, record.offset, record.attempt))
        client.ack(record)
        world.run(100)
    assert seen == [(0, 0, 2), (0, 1, 1), (0, 2, 1)]
    assert sorted((one.partition, one.offset) for one in client.take()) == [
        *((0, offset) for offset in (3, 4)),
        *((1, offset) for offset in range(5)),
    ]


def test_ack_of_a_suspect_is_sent_without_waiting_for_the_tick() -> None:
    world = GroupWorld()
    world.append(20)
    world.coordinator.ledger().committed = 0
    world.coordinator.ledger().careful_until = 20
    client = world.client()
    client.join()
    for offset in range(20):
        assert client.offsets() == [offset]
        assert client.core.in_flight.current is not None
        client.ack(client.core.in_flight.current)
    assert world.now_ms == 1_000


def test_no_suspect_is_announced_before_the_application_asks() -> None:
    """A crash before asking, or after the last record, must not be blamed on an unseen record."""
    world, client = with_suspects()
    ledger = world.coordinator.ledger()
    world.run(5_000)
    assert ledger.alone == []
    client.ack(*client.take())
    world.run(5_000)
    assert (ledger.committed, ledger.alone) == (4, [0])
    assert client.offsets() == [4, 5, 6, 7]


def test_nothing_is_leased_before_the_application_first_asks() -> None:
    world, client = with_suspects(group_mode="shared")
    world.run(5_000)
    assert not any(isinstance(one, AcquireRequest) for one in client.requests)
    assert client.take()


def with_suspects(
    order: str = "continue", partitions: int = 1, **settings: object
) -> tuple[GroupWorld, Client]:
    """Join a group in which 10 of partition 0's 12 records are suspects, in batches of 4."""
    world = GroupWorld(partitions, retry_order=order, **settings)
    ledger = world.coordinator.ledger()
    ledger.committed, ledger.careful_until, ledger.isolation_size = 0, 10, 4
    for partition in range(partitions):
        world.append(12, partition)
    client = world.client()
    client.join()
    return world, client


def test_isolation_batch_is_delivered_whole_and_alone_whatever_the_poll_size() -> None:
    world, client = with_suspects(partitions=2)
    world.coordinator.ledger(1).committed = 0
    for isolation_batch in ([0, 1, 2, 3], [4, 5, 6, 7], [8, 9]):
        records = [*client.take(1), *client.take()]
        assert [(one.partition, one.offset) for one in records] == [
            (0, offset) for offset in isolation_batch
        ]
        client.ack(*records[1:])
        assert client.later(600) == []
        client.ack(records[0])
    assert world.coordinator.ledger().alone == [0, 4, 8]
    assert sorted({one.partition for one in client.take()}) == [0, 1]


def test_reported_end_stops_at_the_last_suspect_during_isolation() -> None:
    world, client = with_suspects()
    assert world.coordinator.ledger().handed_end == 10
    for _ in range(3):
        client.ack(*client.take())
    assert client.offsets() == [10, 11]
    assert world.coordinator.ledger().handed_end == 12


def test_rest_of_an_isolation_batch_waits_for_a_failed_record_when_ordered() -> None:
    world, client = with_suspects("block")
    first, second = client.take(2)
    client.fail(first)
    assert client.take() == []
    client.ack(second)
    assert client.later(400) == []
    world.run(200)
    (again,) = client.take()
    assert (again.offset, again.attempt) == (0, 2)
    client.ack(again)
    assert client.offsets() == [2, 3, 4, 5]


def test_slow_isolation_shares_time_equally_with_other_partitions() -> None:
    world, client = with_suspects(partitions=2)
    world.coordinator.ledger().isolation_size = 1
    seen: list[tuple[int, int]] = []
    while len(seen) < 24:
        for record in client.take():
            seen.append((record.partition, record.offset))
            world.run(700)
            client.ack(record)
        world.run(50)
        assert world.now_ms < 60_000, seen
        if len(seen) == 15:
            world.append(1, 1)
    assert [partition for partition, _ in seen[:22]] == [0] * 3 + [1] * 12 + [0] * 7


def test_partitions_with_suspects_take_turns() -> None:
    world = GroupWorld(2)
    for partition in (0, 1):
        ledger = world.coordinator.ledger(partition)
        ledger.committed, ledger.careful_until = 0, 10
        world.append(10, partition)
    client = world.client()
    client.join()
    seen = []
    for _ in range(9):
        if not (records := client.take()):
            world.run(BREAK_MS)
        (record,) = records or client.take()
        seen.append(record.partition)
        world.run(700)
        client.ack(record)
    assert seen == [0, 0, 0, 1, 1, 1, 0, 0, 0]


@pytest.mark.parametrize("keeps_care", [False, True])
def test_starved_application_gets_more_records_if_the_coordinator_agrees(
    caplog: pytest.LogCaptureFixture, *, keeps_care: bool
) -> None:
    world, client = with_suspects(ack_timeout_ms=500)
    ledger = world.coordinator.ledger()
    ledger.keeps_care = keeps_care
    assert (len(client.take()), client.take()) == (4, [])
    world.run(700)
    assert "when poll() returns nothing" in caplog.text
    assert [one.offset for one in client.take()] == ([] if keeps_care else list(range(4, 12)))
    assert not ledger.retries
    client.take()
    world.run(500)
    assert 0 in ledger.retries, "its timeout restarted once"


def test_application_hung_on_an_isolation_batch_times_out() -> None:
    world, client = with_suspects(ack_timeout_ms=500)
    client.take()
    world.run(700)
    ledger = world.coordinator.ledger()
    assert (0 in ledger.retries, ledger.careful_until) == (True, 10)


def failing_after_a_crash(retries: dict[int, int], careful_until: int) -> tuple[GroupWorld, Client]:
    world = GroupWorld(max_attempts=1_000)
    world.append(20)
    ledger = world.coordinator.ledger()
    ledger.committed, ledger.careful_until, ledger.retries = 0, careful_until, retries
    client = world.client()
    client.join()
    return world, client


def test_repeatedly_failing_records_starve_neither_others_nor_each_other() -> None:
    world, client = failing_after_a_crash({0: 5, 1: 500}, 10)
    seen: list[int] = []
    for _ in range(120):
        records = client.take()
        world.run(50)
        for record in records:
            seen.append(record.offset)
            client.fail(record, delay_ms=0) if record.offset < 2 else client.ack(record)
    assert set(seen) == set(range(20))
    assert seen.count(1) >= seen.count(0) - 2 > 5


def test_retries_after_the_suspects_are_not_isolated_and_never_overlap_a_batch() -> None:
    world = GroupWorld()
    world.append(20)
    ledger = world.coordinator.ledger()
    ledger.committed, ledger.careful_until, ledger.retries = 0, 1, {0: 2}
    ledger.wait_ms = {0: 3_000}
    client = world.client()
    client.join()
    later = client.take()
    assert len(later) == 19
    for record in later:
        client.fail(record, delay_ms=0)
    world.run(100)
    again = client.take(10)
    assert [one.attempt for one in again] == [2] * 10
    client.ack(*again)
    world.run(3_000)
    assert client.offsets() == [0]
    assert client.offsets() == []


@pytest.mark.parametrize("retry_order", ["continue", "key", "block"])
def test_repeatedly_failing_record_is_isolated_once_per_owner(retry_order: str) -> None:
    world = GroupWorld(max_attempts=1_000, retry_order=retry_order)
    world.append(1)
    ledger = world.coordinator.ledger()
    ledger.committed, ledger.careful_until, ledger.retries = 0, 1, {0: 3}
    client = world.client()
    client.join()
    for attempt in range(3, 9):
        world.run(100)
        (record,) = client.take() or client.take()  # the first poll may only look up the key
        assert record.attempt == attempt
        client.fail(record, delay_ms=0)
    assert ledger.alone.count(0) == 1


def test_records_that_failed_in_isolation_are_retried_together() -> None:
    world, client = failing_after_a_crash({}, 20)
    world.coordinator.ledger().isolation_size = 2
    polls = []
    for _ in range(20):
        records = client.take()
        polls.append([(one.offset, one.attempt) for one in records])
        world.run(500 if records else 100)
        for one in records:
            client.fail(one, delay_ms=0) if one.attempt == 1 else client.ack(one)
    first = next(at for at, poll in enumerate(polls) if (0, 2) in poll)
    assert len(polls[first]) > 2
    assert any((18, 1) in poll for poll in polls[first:])


def keyed_after_a_crash(
    records: int, *, keys: int, isolation_batch: int
) -> tuple[GroupWorld, Client]:
    world = GroupWorld(retry_order="key")
    world.leader.keys = keys
    world.append(records)
    ledger = world.coordinator.ledger()
    ledger.committed, ledger.careful_until, ledger.isolation_size = 0, records, isolation_batch
    client = world.client()
    client.join()
    return world, client


def test_long_key_queue_is_delivered_in_full_isolation_batches() -> None:
    world, client = keyed_after_a_crash(200, keys=1, isolation_batch=50)
    ledger = world.coordinator.ledger()
    client.fail(client.take(1)[0], delay_ms=1_000)
    seen = []
    for _ in range(100):
        records = client.take()
        seen += [one.offset for one in records]
        client.ack(*records)
        world.run(100)
    assert seen == list(range(200))
    assert len(ledger.alone) < 20


def test_short_key_queues_are_delivered_in_full_isolation_batches() -> None:
    world, client = keyed_after_a_crash(40, keys=20, isolation_batch=20)
    ledger = world.coordinator.ledger()
    for record in client.take():
        client.fail(record, delay_ms=1_000)
    seen: list[int] = []
    for _ in range(60):
        world.run(100)
        records = client.take()
        seen += [one.offset for one in records]
        client.ack(*records)
    assert seen == list(range(40))
    assert len(ledger.alone) <= 4
