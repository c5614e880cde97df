"""First deliveries: rewinding the fetch position, and which records count as received."""

import pytest

from ringlog.client.fetch.prefetch import PrefetchQueue
from ringlog.client.group.acks.poll_timeout import PollBatch
from ringlog.client.group.assigned_partition import AssignedPartition
from ringlog.client.protocol.groups import NACK, REJECT, LedgerView
from ringlog.client.protocol.messages import LATEST
from tests.unit.client.group.group_world import ZERO, joined
from tests.unit.client.group.test_assigned_partition import (
    assigned_partition,
    deliver,
    passing,
    record,
    stored,
)


def dead_lettering_first() -> AssignedPartition:
    """Return a partition that is reporting the final failure of offset 0, which has key `a`."""
    assigned = assigned_partition(order="key")
    deliver(assigned, record(0, b"a"))
    assigned._in_flight.fail(record(0), NACK, -1, "")
    assigned.redeliveries.note_failures()
    assigned.outbox.request(send_all=True)
    return assigned


def test_short_key_queue_is_delivered_at_once_when_its_failed_record_finishes() -> None:
    assigned = dead_lettering_first()
    rows = [record(at, b"a" if at % 2 else b"b") for at in range(1, 9)]
    assert passing(assigned, rows) == (8, [2, 4, 6, 8])
    assert assigned.dissolve_ready_queues() is None
    stored(assigned, 1)
    assert assigned.dissolve_ready_queues() is None, "a window needs no rewind"
    assert [one.start for one in assigned.redeliveries.take_due(1_000)] == [1, 3, 5, 7]
    assert assigned.redeliveries.take_due(1_000) == []


def test_queued_record_ahead_of_the_position_is_delivered_only_once() -> None:
    assigned = dead_lettering_first()
    assert assigned.fetch_state is not None
    assigned.fetch_state.position = 1
    assert assigned.choose([record(1, b"a")]) == (1, [])
    stored(assigned, 1)
    assert passing(assigned, [record(1, b"a")]) == (1, [1])
    assert assigned.redeliveries.take_due(1_000) == []


def test_delivered_records_stay_skipped_after_a_seek_below_the_committed_offset() -> None:
    assigned = assigned_partition()
    assigned.start_seek()
    assert assigned.fetch_state is not None
    assigned.fetch_state.position = 3
    assigned.reschedule([0])
    assigned.fetch_state.position = 1
    assigned.deliveries.add_acked(0, 3)
    assigned.outbox.request(send_all=True)
    stored(assigned, 3)
    assert assigned.next_offset(1) == 3


def test_records_finished_before_a_seek_and_commit_are_not_reported_lost() -> None:
    assigned = assigned_partition(settled=[2, 3])
    assigned.start_seek()
    assert assigned.fetch_state is not None
    assigned.fetch_state.position = 0
    assigned.on_committed(assigned.commit_entry(1), LedgerView(1, -1, [2, 3], [], [], 0), 0)
    assigned.fetch_state.position = 2
    assigned.deliveries.add_acked(1, 2)
    assigned.outbox.request(send_all=True)
    stored(assigned, 3)
    assert assigned.lost == []


def test_full_partition_still_delivers_after_a_backward_seek() -> None:
    assigned = assigned_partition(settled=[1, 5])
    assigned.is_full = True
    assigned.start_seek()
    assert [assigned.is_at_limit(at) for at in (0, 4, 5)] == [False, False, True]


def test_backward_seek_rewinds_an_offset_that_dead_letters_have_advanced() -> None:
    world, client = joined(5)
    client.ack(*client.take())
    world.run(100)
    assigned = client.core.partitions[ZERO]
    assigned.committed = 0
    assigned._skip.add(0, 1)  # stale, from while 0 was dead-lettering
    client.core.take_backs.start_seek(ZERO, ())
    client.fetcher.seek(client.fetcher.states[ZERO], 2)
    world.run(100)
    assert world.coordinator.ledger().committed == 2


def test_undeserializable_record_does_not_mark_earlier_ones_as_received() -> None:
    assigned = assigned_partition()
    deliver(assigned, record(0), record(1))
    assigned.mark_failed(record(2))
    assert assigned._in_flight.unanswered() == []


def test_record_waiting_for_its_key_is_not_received_with_a_later_one() -> None:
    assigned, prefetched = assigned_partition(), PrefetchQueue()
    rows = [record(0, b"a"), record(1, b"a"), record(2, b"b")]
    deliver(assigned, *rows)
    prefetched.extend(rows)
    for _ in range(2):
        prefetched.begin_unsorted(lambda _: True, 0)
    assigned._in_flight.current = rows[2]
    assert [at for _, at in assigned._in_flight.unanswered(prefetched.overtaken)] == [0, 2]
    assert assigned.deliveries.is_open(1)


def test_seek_to_a_failed_record_keeps_its_attempts_and_backoff() -> None:
    _, client = joined(2)
    client.fail(client.take()[0])
    client.core.take_backs.start_seek(ZERO, ())
    client.fetcher.seek(client.fetcher.states[ZERO], 0)
    assert client.later(100) == [(1, 1)]
    assert client.later(500) == [(0, 2)]


def test_backward_seek_cancels_a_retry_being_read_and_flush_waits_for_the_seek() -> None:
    world, client = joined(2)
    first, second = client.take()
    client.ack(first)
    client.fail(second)
    world.run(600)
    client.core.take_backs.start_seek(ZERO, ())
    client.fetcher.seek(client.fetcher.states[ZERO], 0)
    assert not client.ranges.has_records
    wanted = client.core.flush(world.now_ms)
    assert not client.core.is_flushed(wanted)
    assert client.later(0) == [(0, 1), (1, 1)]
    assert client.core.is_flushed(wanted)


def test_second_failed_record_of_a_key_waits_until_its_failure_is_stored() -> None:
    assigned = assigned_partition(order="key")
    rows = [record(0, b"a"), record(1, b"a")]
    passing(assigned, rows)
    assigned.mark_delivered(rows, [])
    for row in rows:
        assigned._in_flight.fail(row, NACK, -1, "")
        assigned.redeliveries.note_failures()
        assigned.outbox.request(send_all=True)
    stored(assigned, 1)
    assert assigned.redeliveries.take_due(1_000) == []


@pytest.mark.parametrize("order", ["key", "block"])
def test_due_retry_waits_for_earlier_records_after_a_seek(order: str) -> None:
    world, client = joined(0, retry_order=order)
    world.leader.keys = 1
    world.append(2)
    client.fail(client.take()[1])
    client.handle_events()
    world.run(600)
    client.core.take_backs.start_seek(ZERO, ())
    client.fetcher.seek(client.fetcher.states[ZERO], 0)
    assert client.offsets() == [0]


def test_commit_does_not_duplicate_a_retry_awaiting_isolation() -> None:
    world, client = joined(0, retry_order="key")
    world.leader.keys = 1
    assigned, ledger = client.core.partitions[ZERO], world.coordinator.ledger()
    assigned.suspect_end = ledger.careful_until = 1
    world.append(1)
    client.fail(client.take()[0])
    world.run(600)
    assigned.on_committed(assigned.commit_entry(0), ledger.view(), world.now_ms)
    client.ack(*client.take())
    assert client.later(600) == []


def test_in_flight_retry_is_not_repeated_when_an_older_record_finishes() -> None:
    world, client = joined(0, retry_order="key")
    world.leader.keys = 1
    world.append(2)
    first, second = client.take()
    client.fail(second)
    client.handle_events()
    assert client.later(600) == [(1, 2)]
    client.fail(first, REJECT)
    assert client.later(600) == []


def test_taken_back_retry_is_read_even_if_retention_has_passed_it() -> None:
    world, client = joined(1)
    client.fail(client.take()[0])
    world.run(600)
    client.fill()
    client.core.partitions[ZERO].committed = 1
    client.core.take_backs.take_back(client.prefetched.drop({ZERO}))
    assert client.core.partitions[ZERO].redeliveries.held_ranges == [0, 1], (
        "its loss is reported and its key is released"
    )


@pytest.mark.parametrize("order", ["key", "block"])
@pytest.mark.parametrize("is_placed", [True, False])
def test_failure_during_a_seek_skips_no_record(order: str, *, is_placed: bool) -> None:
    world, client = joined(0, retry_order=order)
    world.leader.keys = 2
    world.append(4)
    client.core.in_flight.poll_batch = PollBatch(0)
    first, *rest = client.take()
    client.core.in_flight.poll_batch = None
    fetch_state = client.fetcher.states[ZERO]
    client.core.take_backs.start_seek(ZERO, ())
    if is_placed:
        client.fetcher.seek(fetch_state, 4)
    else:
        client.fetcher.seek_to_target(fetch_state, LATEST)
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
