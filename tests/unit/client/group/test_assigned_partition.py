"""The delivery filter and pending acknowledgements of one assigned partition."""

import pytest

from ringlog.client.fetch.partition_state import FetchState
from ringlog.client.group.acks.in_flight import InFlightRecords
from ringlog.client.group.assigned_partition import AssignedPartition
from ringlog.client.group.redelivery.key_order import Redelivery
from ringlog.client.protocol.groups import (
    NACK,
    NO_OFFSET,
    REJECT,
    Grant,
    GroupSettings,
    LedgerView,
    Retry,
    SettleResult,
)
from ringlog.client.record import Record
from ringlog.storage.types import TopicPartition

UUID = b"u" * 16
ZERO = TopicPartition("t", 0)


def record(offset: int, key: bytes | None = None, attempt: int = 1) -> Record:
    return Record("t", 0, offset, -1, key, b"", (), attempt)


def records(*offsets: int) -> list[Record]:
    return [record(one) for one in offsets]


def assigned_partition(
    committed: int = 0,
    settled: list[int] | None = None,
    retries: list[Retry] | None = None,
    parking: list[int] | None = None,
    careful_until: int = 0,
    order: str = "continue",
) -> AssignedPartition:
    ledger = LedgerView(committed, -1, settled or [], retries or [], parking or [], careful_until)
    in_flight = InFlightRecords()
    settings = GroupSettings(retry_order=order)
    grant = Grant("t", UUID, 0, 3, ledger)
    assigned = AssignedPartition(grant, in_flight.add_partition(ZERO), in_flight, lambda: settings)
    assigned.apply_ledger(ledger, 1_000)
    assigned.fetch_state = FetchState(ZERO)
    assigned.fetch_state.fetch_from = assigned.outbox.reported_end = 1_000
    return assigned


def offsets(chosen: tuple[int, list[Record]]) -> tuple[int, list[int]]:
    return chosen[0], [one.offset for one in chosen[1]]


def deliver(assigned: AssignedPartition, *which: Record) -> None:
    passed, chosen = assigned.choose(list(which))
    assert passed == len(which)
    assigned.mark_delivered(chosen, [])


def passing(assigned: AssignedPartition, rows: list[Record]) -> tuple[int, list[int]]:
    """Run `rows` through the delivery filter and advance the fetch position."""
    assert assigned.fetch_state is not None
    assigned.fetch_state.position = rows[-1].offset + 1
    return offsets(assigned.choose(rows))


def stored(assigned: AssignedPartition, committed: int = 0, *retries: Retry) -> None:
    assigned.on_stored(SettleResult(committed, list(retries), [], False), 1_000)


def test_first_delivery_skips_finished_retrying_and_dead_lettering_records() -> None:
    assigned = assigned_partition(3, [4, 6, 9, 10], [Retry(7, 8, 2, 0)], [12, 14])
    assert [assigned.next_offset(one) for one in range(3, 16)] == [
        *(3, 6, 6, 6, 8, 8, 10, 10, 11, 14, 14, 14, 15)
    ]
    assert offsets(assigned.choose(records(*range(3, 16)))) == (13, [3, 6, 8, 10, 11, 14, 15])
    assert offsets(assigned.choose(records(14, 15))) == (2, [14, 15])


def test_nothing_is_delivered_beyond_the_reported_end() -> None:
    assigned = assigned_partition()
    assigned.outbox.reported_end = 3
    assert offsets(assigned.choose(records(1, 2, 3, 4))) == (2, [1, 2])
    assert assigned.fetch_state is not None
    assert not assigned.fetch_state.is_gate_closed
    assert offsets(assigned.choose(records(3, 4))) == (0, [])
    assert assigned.fetch_state.is_gate_closed


def test_among_suspects_only_the_isolation_batch_is_delivered() -> None:
    assigned = assigned_partition(careful_until=5)
    assert offsets(assigned.choose(records(0, 1, 2))) == (0, [])
    assigned.isolation_batch = range(2)
    assert offsets(assigned.choose(records(0, 1, 2))) == (2, [0, 1])
    assert offsets(assigned.choose(records(2, 3))) == (0, [])
    assert assigned.fetch_state is not None
    assert assigned.fetch_state.is_gate_closed
    assert offsets(assigned.choose(records(5, 6))) == (0, []), "not during an isolation batch"
    assigned.isolation_batch = range(4, 5)
    assert offsets(assigned.choose(records(4, 5, 6))) == (1, [4])
    assigned.isolation_batch = range(0)
    assert offsets(assigned.choose(records(5, 6))) == (2, [5, 6])


def test_acks_are_resent_until_stored() -> None:
    assigned = assigned_partition()
    deliver(assigned, *records(0, 1, 2))
    for offset in (0, 2):
        assigned._in_flight.ack(record(offset))
    assigned._in_flight.fail(record(1), NACK, 5, "bad")
    assigned.deliveries.collect()
    sent = assigned.outbox.request(send_all=True)
    assert sent is not None
    assert (sent.acked, [one.start for one in sent.failed]) == ([0, 1, 2, 3], [1])
    assert (sent.handed_end, sent.alone) == (1_000, NO_OFFSET)
    assert assigned.outbox.request(send_all=True) is None
    assigned.outbox.on_outcome_unknown()
    again = assigned.outbox.request(send_all=True)
    assert again is not None
    assert (again.acked, again.failed) == (sent.acked, sent.failed)
    settled = [assigned.outbox.is_settled]
    stored(assigned, 1, Retry(1, 2, 2, 300))
    settled.append(assigned.outbox.is_settled)
    assert settled == [False, True]
    assert assigned.redeliveries.retries == [Redelivery(1, 2, 2, 1_300)]
    assert assigned.redeliveries.take_due(1_299) == []
    assert assigned.redeliveries.take_due(1_300) == [Redelivery(1, 2, 2, 1_300)]
    assert assigned.outbox.request(send_all=True) is None


def test_explicit_commit_acknowledges_everything_below_it() -> None:
    assigned = assigned_partition()
    deliver(assigned, *records(0, 1, 2))
    assigned.apply_ledger(LedgerView(2, -1, [], [], [], 0), 1_000)
    assert [assigned._in_flight.ack(one) for one in records(0, 1, 2)] == [False, False, True]


def test_fetched_end_is_reported_at_once_and_again_after_a_lost_response() -> None:
    assigned = assigned_partition()
    assert assigned.outbox.request(send_all=False) is None
    assert assigned.fetch_state is not None
    assigned.fetch_state.fetch_from = 1_200
    reported = assigned.outbox.request(send_all=False)
    assert reported is not None
    assert reported.handed_end == 1_200
    assigned.outbox.on_outcome_unknown()
    assert assigned.outbox.request(send_all=False) == reported


def test_newer_retry_of_a_record_replaces_the_older() -> None:
    assigned = assigned_partition(retries=[Retry(5, 9, 2, 0)])
    assigned.redeliveries.schedule(Redelivery(5, 9, 3, 77))
    assigned.redeliveries.schedule(Redelivery(1, 2, 2, 0))
    assert assigned.redeliveries.retries == [Redelivery(1, 2, 2, 0), Redelivery(5, 9, 3, 77)]
    assert assigned.redeliveries.next_due_ms(10) == 77, "a blocked retry does not hide a later one"


@pytest.mark.parametrize("order", ["continue", "block"])
def test_only_block_order_waits_for_a_failed_record(order: str) -> None:
    assigned = assigned_partition(order=order)
    deliver(assigned, *records(0, 1))
    assert not assigned.redeliveries.is_blocked
    assigned._in_flight.fail(record(0), NACK, -1, "")
    steps = [assigned.redeliveries.is_blocked]
    assigned.outbox.request(send_all=True)
    steps.append(assigned.redeliveries.is_blocked)
    stored(assigned, 0, Retry(0, 1, 2, 0))
    steps.append(assigned.redeliveries.is_blocked)
    assert steps == [order == "block"] * 3
    assigned.redeliveries.take_due(1_000)
    assert not assigned.redeliveries.is_blocked
    again = record(0, attempt=2)
    assigned._in_flight.add_records(assigned.deliveries, [again], attempt=2, from_range_reader=True)
    assert assigned.redeliveries.is_blocked == (order == "block")
    assigned._in_flight.ack(again)
    assert not assigned.redeliveries.is_blocked


def test_key_order_releases_later_records_together_after_the_retry() -> None:
    assigned = assigned_partition(order="key")
    keys = [b"a", b"b", b"a", b"b", b"a", None]
    rows = [record(offset, key) for offset, key in enumerate(keys)]
    deliver(assigned, rows[0], rows[1])
    assigned._in_flight.fail(rows[0], NACK, -1, "")
    assigned.redeliveries.note_failures()
    assert passing(assigned, rows[2:]) == (4, [3, 5])
    assigned.outbox.request(send_all=True)
    stored(assigned, 0, Retry(0, 1, 2, 0))
    assert assigned.redeliveries.take_due(1_000) == [Redelivery(0, 1, 2, 1_000)]
    rows[0] = record(0, b"a", attempt=2)
    for attempt, delivered, due in ((2, [0], [2, 4]), (1, [2, 4], [])):
        own = [rows[at] for at in delivered]
        in_flight = assigned._in_flight
        in_flight.add_records(assigned.deliveries, own, attempt=attempt, from_range_reader=True)
        assert assigned.redeliveries.take_due(1_000) == []
        assert all(map(in_flight.ack, own))
        assigned.deliveries.collect()
        assigned.outbox.request(send_all=True)
        stored(assigned)
        assert assigned.redeliveries.take_due(1_000) == [Redelivery(at, at + 1, 1) for at in due]
    assert offsets(assigned.choose([record(6, b"a")])) == (1, [6])


@pytest.mark.parametrize("comes_again", [True, False])
def test_dead_lettered_or_dropped_record_unblocks_its_key(comes_again: bool) -> None:
    assigned = assigned_partition(order="key")
    rows = [record(offset, b"a") for offset in range(4)]
    deliver(assigned, *rows[:2])
    assigned._in_flight.fail(rows[0], REJECT, -1, "")
    assigned._in_flight.fail(rows[1], NACK, -1, "")
    assigned.redeliveries.note_failures()
    assert passing(assigned, rows[2:]) == (2, [])
    assigned.outbox.request(send_all=True)
    stored(assigned, 1, *([Retry(1, 2, 2, 0)] if comes_again else []))
    due = assigned.redeliveries.take_due(1_000)
    assert [one.start for one in due] == ([1] if comes_again else [2, 3])


@pytest.mark.parametrize("steps", [[(0, 1)], [(0,), (1,)], [(1,), (0,)]], ids=str)
def test_retry_waits_for_an_older_record_whichever_is_taken_back_first(steps) -> None:
    assigned = assigned_partition(order="key")
    in_flight, fetch_state = assigned._in_flight, assigned.fetch_state
    rows = [record(0, b"a"), record(1, b"a")]
    deliver(assigned, *rows)
    fetch_state.position = 2
    in_flight.fail(rows[1], NACK, -1, "")
    assigned.redeliveries.note_failures()
    assigned.outbox.request(send_all=True)
    stored(assigned, 0, Retry(1, 2, 2, 0))
    assert [one.start for one in assigned.redeliveries.take_due(1_000)] == [1]
    rows[1] = record(1, b"a", attempt=2)
    in_flight.add_records(assigned.deliveries, [rows[1]], attempt=2, from_range_reader=True)

    for step in steps:
        if (rewind := assigned.redeliver(in_flight.take_back(rows[at] for at in step))) is not None:
            fetch_state.position = rewind
    assert (list(assigned.range_reader.pending), assigned.redeliveries.due(1_000)) == ([], [])
    assert passing(assigned, [record(0, b"a")]) == (1, [0])
    assert assigned.redeliveries.due(1_000) == [Redelivery(1, 2, 2)]


def test_rewind_does_not_queue_a_record_twice() -> None:
    assigned = assigned_partition(order="key")
    deliver(assigned, record(0, b"a"))
    assigned._in_flight.fail(record(0), NACK, -1, "")
    assigned.redeliveries.note_failures()
    rows = [record(1, b"b"), record(2, b"a")]
    stamp = assigned.stamp
    assert offsets(assigned.choose(rows)) == (2, [1])
    assigned.fetch_state.position = 3
    assert assigned.reschedule([1]) == 1
    assert assigned.stamp > stamp
    assert offsets(assigned.choose(rows)) == (2, [1])
    assert assigned.redeliveries.key_queues.waiting == 1


def test_rewind_skips_records_that_were_already_delivered() -> None:
    assigned = assigned_partition(0)
    assigned.fetch_state.position = 8
    assert assigned.reschedule([5, 2, 4]) == 2
    assert offsets(assigned.choose(records(2, 3, 4, 5, 6, 7, 8))) == (7, [2, 4, 5, 8])


def test_seek_delivers_every_record_whatever_its_state() -> None:
    assigned = assigned_partition(0, [2, 5])
    assigned.start_seek()
    assert offsets(assigned.choose(records(1, 2, 3))) == (3, [1, 2, 3])


def test_failed_record_deleted_by_retention_unblocks_its_key() -> None:
    assigned = assigned_partition(order="key")
    rows = [record(offset, b"a") for offset in range(3)]
    deliver(assigned, rows[0])
    assigned._in_flight.fail(rows[0], NACK, -1, "")
    assigned.redeliveries.note_failures()
    assert passing(assigned, rows[1:]) == (2, [])
    assigned.outbox.request(send_all=True)
    stored(assigned, 0, Retry(0, 1, 2, 0))
    assert assigned.redeliveries.take_due(1_000)
    assigned.range_reader.deleted = [0, 1]
    assigned.redeliveries.release_deleted()
    assert assigned.redeliveries.take_due(1_000) == [Redelivery(1, 2, 1), Redelivery(2, 3, 1)]
    assert assigned.range_reader.deleted == []


def test_suspects_deleted_by_retention_block_nothing() -> None:
    assigned = assigned_partition(3, careful_until=9)
    assigned._in_flight.add_records(assigned.deliveries, records(3))
    assigned._in_flight.ack(record(3))
    assigned.deliveries.collect()
    assigned.outbox.request(send_all=True)
    stored(assigned, 12)
    assert not assigned.has_suspects
    assert offsets(assigned.choose(records(5, 6, 12, 13))) == (4, [12, 13])
    assigned.start_seek()
    assert offsets(assigned.choose(records(5, 6))) == (2, [5, 6])


def test_lagging_position_skips_records_finished_elsewhere() -> None:
    assigned = assigned_partition(3, careful_until=9)
    assigned._in_flight.add_records(assigned.deliveries, records(3))
    assigned._in_flight.ack(record(3))
    assigned.deliveries.collect()
    assigned.outbox.request(send_all=True)
    stored(assigned, 6)
    assert assigned.next_offset(4) == 6
    assigned.isolation_batch = range(6, 7)
    assert offsets(assigned.choose(records(4, 5, 6, 7))) == (3, [6])
    assigned.start_seek()
    assert assigned.next_offset(4) == 4


def test_held_ranges_are_all_without_a_stored_acknowledgement() -> None:
    assigned = assigned_partition()
    assigned.range_reader.add(Redelivery(40, 50, 1))
    deliver(assigned, *records(*range(10)))
    for offset in (0, 1):
        assigned._in_flight.ack(record(offset))
    assigned.deliveries.collect()
    assigned.outbox.request(send_all=True)
    assigned._in_flight.ack(record(4))
    assigned._in_flight.fail(record(7), NACK, -1, "")
    assert assigned.redeliveries.held_ranges == [0, 10, 40, 50]
    stored(assigned, 2)
    assert assigned.redeliveries.held_ranges == [2, 10, 40, 50]


def test_key_order_retry_waits_for_older_unread_records() -> None:
    assigned = assigned_partition(retries=[Retry(2, 3, 2, 0)], order="key")
    assigned.range_reader.pass_gap(2, 3, is_lost=False)  # ends the key lookup
    assert assigned.redeliveries.take_due(1_000) == []
    passing(assigned, records(0, 1))
    assert assigned.redeliveries.take_due(1_000) == [Redelivery(2, 3, 2, 1_000)]
