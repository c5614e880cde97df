"""First deliveries: rewinding the fetch position, and which records count as received."""

import pytest

from ringlog.client.fetch.prefetch import Ahead
from ringlog.client.group.assigned_partition import Holding
from ringlog.client.group.poll_timeout import Listing
from ringlog.client.protocol.groups import NACK, REJECT, LedgerView
from ringlog.client.protocol.messages import LATEST
from tests.unit.client.group.group_world import ZERO, joined
from tests.unit.client.group.test_assigned_partition import (
    hand,
    holding_of,
    passing,
    record,
    stored,
)


def parked_first() -> Holding:
    """Return a partition that is reporting the final failure of offset 0, which has key `a`."""
    holding = holding_of(order="key")
    hand(holding, record(0, b"a"))
    holding._held.fail(record(0), NACK, -1, "")
    holding.note_failures()
    holding.request(tells=True)
    return holding


def test_long_key_queue_is_delivered_at_once_when_its_failed_record_finishes() -> None:
    holding = parked_first()
    rows = [record(at, b"a" if at % 2 else b"b") for at in range(1, 9)]
    assert passing(holding, rows) == (8, [2, 4, 6, 8])
    assert holding.end_lines() is None
    stored(holding, 1)
    assert holding.end_lines() == 1
    assert passing(holding, rows) == (8, [1, 3, 5, 7])
    assert holding.take_due(1_000) == []


def test_queued_record_ahead_of_the_position_is_delivered_only_once() -> None:
    holding = parked_first()
    assert holding.slot is not None
    holding.slot.position = 1
    assert holding.choose([record(1, b"a")]) == (1, [])
    stored(holding, 1)
    assert passing(holding, [record(1, b"a")]) == (1, [1])
    assert holding.take_due(1_000) == []


def test_delivered_records_stay_skipped_after_a_seek_below_the_committed_offset() -> None:
    holding = holding_of()
    holding.sought()
    assert holding.slot is not None
    holding.slot.position = 1
    holding.rewound([0], 3)
    holding.handed.add_acked(0, 3)
    holding.request(tells=True)
    stored(holding, 3)
    assert holding.next_offset(1) == 3


def test_records_finished_before_a_seek_and_commit_are_not_reported_lost() -> None:
    holding = holding_of(settled=[2, 3])
    holding.sought()
    assert holding.slot is not None
    holding.slot.position = 0
    holding.on_committed(holding.commit_row(1), LedgerView(1, -1, [2, 3], [], [], 0), 0)
    holding.slot.position = 2
    holding.handed.add_acked(1, 2)
    holding.request(tells=True)
    stored(holding, 3)
    assert holding.lost == []


def test_full_partition_still_delivers_after_a_backward_seek() -> None:
    holding = holding_of(settled=[1, 5])
    holding.is_full = True
    holding.sought()
    assert [holding.is_at_limit(at) for at in (0, 4, 5)] == [False, False, True]


def test_backward_seek_rewinds_an_offset_that_dead_letters_have_advanced() -> None:
    world, client = joined(5)
    client.ack(*client.take())
    world.run(100)
    holding = client.core.holdings[ZERO]
    holding.committed, holding._skip = 0, [0, 1]  # stale, from while 0 was dead-lettering
    client.core.sought(ZERO, ())
    client.fetcher.seek(client.fetcher.slots[ZERO], 2)
    world.run(100)
    assert world.coordinator.ledger().committed == 2


def test_undeserializable_record_does_not_mark_earlier_ones_as_received() -> None:
    holding = holding_of()
    hand(holding, record(0), record(1))
    holding.tell(record(2))
    holding._held.ack_seen()
    holding.handed.collect()
    assert holding.handed.acked == [], "and it was not acked either"


def test_record_waiting_for_its_key_is_not_acked_with_a_later_one() -> None:
    holding, ahead = holding_of(), Ahead()
    rows = [record(0, b"a"), record(1, b"a"), record(2, b"b")]
    hand(holding, *rows)
    ahead.extend(rows)
    for _ in range(2):
        ahead.next(None, lambda _: True, 0, in_sequence=False)
    holding._held.current = rows[2]
    holding._held.ack_seen(ahead.out_of_turn)
    holding.handed.collect()
    assert holding.handed.acked == [0, 1, 2, 3]
    assert holding.handed.is_open(1)


def test_seek_to_a_failed_record_keeps_its_attempts_and_backoff() -> None:
    _, client = joined(2)
    client.fail(client.take()[0])
    client.core.sought(ZERO, ())
    client.fetcher.seek(client.fetcher.slots[ZERO], 0)
    assert client.later(100) == [(1, 1)]
    assert client.later(500) == [(0, 2)]


def test_backward_seek_cancels_a_retry_being_read_and_flush_waits_for_the_seek() -> None:
    world, client = joined(2)
    first, second = client.take()
    client.ack(first)
    client.fail(second)
    world.run(600)
    client.core.sought(ZERO, ())
    client.fetcher.seek(client.fetcher.slots[ZERO], 0)
    assert not client.ranges.has_records
    wanted = client.core.flush(world.now_ms)
    assert not client.core.is_flushed(wanted)
    assert client.later(0) == [(0, 1), (1, 1)]
    assert client.core.is_flushed(wanted)


def test_second_failed_record_of_a_key_waits_until_its_failure_is_stored() -> None:
    holding = holding_of(order="key")
    rows = [record(0, b"a"), record(1, b"a")]
    passing(holding, rows)
    holding.hand(rows, [])
    for row in rows:
        holding._held.fail(row, NACK, -1, "")
        holding.note_failures()
        holding.request(tells=True)
    stored(holding, 1)
    assert holding.take_due(1_000) == []


@pytest.mark.parametrize("order", ["key", "block"])
def test_due_retry_waits_for_earlier_records_after_a_seek(order: str) -> None:
    world, client = joined(0, retry_order=order)
    world.leader.keys = 1
    world.append(2)
    client.fail(client.take()[1])
    client.attend()
    world.run(600)
    client.core.sought(ZERO, ())
    client.fetcher.seek(client.fetcher.slots[ZERO], 0)
    assert client.offsets() == [0]


def test_commit_does_not_duplicate_a_retry_awaiting_isolation() -> None:
    world, client = joined(0, retry_order="key")
    world.leader.keys = 1
    holding, ledger = client.core.holdings[ZERO], world.coordinator.ledger()
    holding.careful_until = ledger.careful_until = 1
    world.append(1)
    client.fail(client.take()[0])
    world.run(600)
    holding.on_committed(holding.commit_row(0), ledger.view(), world.now_ms)
    client.ack(*client.take())
    assert client.later(600) == []


def test_in_flight_retry_is_not_repeated_when_an_older_record_finishes() -> None:
    world, client = joined(0, retry_order="key")
    world.leader.keys = 1
    world.append(2)
    first, second = client.take()
    client.fail(second)
    client.attend()
    assert client.later(600) == [(1, 2)]
    client.fail(first, REJECT)
    assert client.later(600) == []


def test_taken_back_retry_is_read_even_if_retention_has_passed_it() -> None:
    world, client = joined(1)
    client.fail(client.take()[0])
    world.run(600)
    client.fill()
    client.core.holdings[ZERO].committed = 1
    client.core.give_back(client.ahead.drop({ZERO}))
    assert client.core.holdings[ZERO].in_hand == [0, 1], (
        "its loss is reported and its key is released"
    )


@pytest.mark.parametrize("order", ["key", "block"])
@pytest.mark.parametrize("is_placed", [True, False])
def test_failure_during_a_seek_skips_no_record(order: str, *, is_placed: bool) -> None:
    world, client = joined(0, retry_order=order)
    world.leader.keys = 2
    world.append(4)
    client.core.held.listing = Listing(0)
    first, *rest = client.take()
    client.core.held.listing = None
    slot = client.fetcher.slots[ZERO]
    client.core.sought(ZERO, ())
    if is_placed:
        client.fetcher.seek(slot, 4)
    else:
        client.fetcher.look_for(slot, LATEST)
    client.fail(first)
    if order == "key":
        client.ack(rest[0], rest[2])
    came = []
    for _ in range(6):
        world.run(600)
        came += (records := client.take())
        client.ack(*records)
    assert [one.offset for one in came] == ([0, 2] if order == "key" else [0, 1, 2, 3])
    assert world.coordinator.ledger().committed == 4
