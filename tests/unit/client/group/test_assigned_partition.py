"""The delivery filter and pending acknowledgements of one assigned partition."""

import pytest

from ringlog.client.fetch.partition_state import Slot
from ringlog.client.group.assigned_partition import Holding
from ringlog.client.group.in_flight import Held
from ringlog.client.group.key_order import Due
from ringlog.client.group.range_reader import Reading, Wanted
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


def holding_of(
    committed: int = 0,
    settled: list[int] | None = None,
    retries: list[Retry] | None = None,
    parking: list[int] | None = None,
    careful_until: int = 0,
    order: str = "continue",
) -> Holding:
    ledger = LedgerView(committed, -1, settled or [], retries or [], parking or [], careful_until)
    held = Held()
    settings = GroupSettings(retry_order=order)
    grant = Grant("t", UUID, 0, 3, ledger)
    holding = Holding(grant, held.hold(ZERO), held, lambda: settings)
    holding.take_ledger(ledger, 1_000)
    holding.slot = Slot(ZERO)
    holding.slot.fetch_from = holding.told_end = 1_000
    return holding


def offsets(chosen: tuple[int, list[Record]]) -> tuple[int, list[int]]:
    return chosen[0], [one.offset for one in chosen[1]]


def hand(holding: Holding, *which: Record) -> None:
    passed, chosen = holding.choose(list(which))
    assert passed == len(which)
    holding.hand(chosen, [])


def passing(holding: Holding, rows: list[Record]) -> tuple[int, list[int]]:
    """Run `rows` through the delivery filter and advance the fetch position."""
    assert holding.slot is not None
    holding.slot.position = rows[-1].offset + 1
    return offsets(holding.choose(rows))


def stored(holding: Holding, committed: int = 0, *retries: Retry) -> None:
    holding.on_stored(SettleResult(committed, list(retries), [], False), 1_000)


def test_first_delivery_skips_finished_retrying_and_dead_lettering_records() -> None:
    holding = holding_of(3, [4, 6, 9, 10], [Retry(7, 8, 2, 0)], [12, 14])
    assert [holding.next_offset(one) for one in range(3, 16)] == [
        *(3, 6, 6, 6, 8, 8, 10, 10, 11, 14, 14, 14, 15)
    ]
    assert offsets(holding.choose(records(*range(3, 16)))) == (13, [3, 6, 8, 10, 11, 14, 15])
    assert offsets(holding.choose(records(14, 15))) == (2, [14, 15])


def test_nothing_is_delivered_beyond_the_reported_end() -> None:
    holding = holding_of()
    holding.told_end = 3
    assert offsets(holding.choose(records(1, 2, 3, 4))) == (2, [1, 2])
    assert holding.slot is not None
    assert not holding.slot.is_shut
    assert offsets(holding.choose(records(3, 4))) == (0, [])
    assert holding.slot.is_shut


def test_among_suspects_only_the_isolation_batch_is_delivered() -> None:
    holding = holding_of(careful_until=5)
    assert offsets(holding.choose(records(0, 1, 2))) == (0, [])
    holding.lot = range(2)
    assert offsets(holding.choose(records(0, 1, 2))) == (2, [0, 1])
    assert offsets(holding.choose(records(2, 3))) == (0, [])
    assert holding.slot is not None
    assert holding.slot.is_shut
    assert offsets(holding.choose(records(5, 6))) == (0, []), "not during an isolation batch"
    holding.lot = range(4, 5)
    assert offsets(holding.choose(records(4, 5, 6))) == (1, [4])
    holding.lot = range(0)
    assert offsets(holding.choose(records(5, 6))) == (2, [5, 6])


def test_acks_are_resent_until_stored() -> None:
    holding = holding_of()
    hand(holding, *records(0, 1, 2))
    for offset in (0, 2):
        holding._held.ack(record(offset))
    holding._held.fail(record(1), NACK, 5, "bad")
    holding.handed.collect()
    sent = holding.request(tells=True)
    assert sent is not None
    assert (sent.acked, [one.start for one in sent.failed]) == ([0, 1, 2, 3], [1])
    assert (sent.handed_end, sent.alone) == (1_000, NO_OFFSET)
    assert holding.request(tells=True) is None
    holding.on_lost()
    again = holding.request(tells=True)
    assert again is not None
    assert (again.acked, again.failed) == (sent.acked, sent.failed)
    settled = [holding.is_settled]
    stored(holding, 1, Retry(1, 2, 2, 300))
    settled.append(holding.is_settled)
    assert settled == [False, True]
    assert holding.retries == [Due(1, 2, 2, 1_300)]
    assert holding.take_due(1_299) == []
    assert holding.take_due(1_300) == [Due(1, 2, 2, 1_300)]
    assert holding.request(tells=True) is None


def test_explicit_commit_acknowledges_everything_below_it() -> None:
    holding = holding_of()
    hand(holding, *records(0, 1, 2))
    holding.take_ledger(LedgerView(2, -1, [], [], [], 0), 1_000)
    assert [holding._held.ack(one) for one in records(0, 1, 2)] == [False, False, True]


def test_fetched_end_is_reported_at_once_and_again_after_a_lost_response() -> None:
    holding = holding_of()
    assert holding.request(tells=False) is None
    assert holding.slot is not None
    holding.slot.fetch_from = 1_200
    told = holding.request(tells=False)
    assert told is not None
    assert told.handed_end == 1_200
    holding.on_lost()
    assert holding.request(tells=False) == told


def test_newer_retry_of_a_record_replaces_the_older() -> None:
    holding = holding_of(retries=[Retry(5, 9, 2, 0)])
    holding.come_again(Due(5, 9, 3, 77))
    holding.come_again(Due(1, 2, 2, 0))
    assert holding.retries == [Due(1, 2, 2, 0), Due(5, 9, 3, 77)]
    assert holding.next_due_ms(10) == 77, "a blocked retry does not hide a later one"


@pytest.mark.parametrize("order", ["continue", "block"])
def test_only_block_order_waits_for_a_failed_record(order: str) -> None:
    holding = holding_of(order=order)
    hand(holding, *records(0, 1))
    assert not holding.is_blocked
    holding._held.fail(record(0), NACK, -1, "")
    steps = [holding.is_blocked]
    holding.request(tells=True)
    steps.append(holding.is_blocked)
    stored(holding, 0, Retry(0, 1, 2, 0))
    steps.append(holding.is_blocked)
    assert steps == [order == "block"] * 3
    holding.take_due(1_000)
    assert not holding.is_blocked
    again = record(0, attempt=2)
    holding._held.hand(holding.handed, [again], attempt=2, of_ranges=True)
    assert holding.is_blocked == (order == "block")
    holding._held.ack(again)
    assert not holding.is_blocked


def test_key_order_releases_later_records_one_by_one() -> None:
    holding = holding_of(order="key")
    keys = [b"a", b"b", b"a", b"b", b"a", None]
    rows = [record(offset, key) for offset, key in enumerate(keys)]
    hand(holding, rows[0], rows[1])
    holding._held.fail(rows[0], NACK, -1, "")
    holding.note_failures()
    assert passing(holding, rows[2:]) == (4, [3, 5])
    holding.request(tells=True)
    stored(holding, 0, Retry(0, 1, 2, 0))
    assert holding.take_due(1_000) == [Due(0, 1, 2, 1_000)]
    order = [0]
    rows[0] = record(0, b"a", attempt=2)
    holding._held.hand(holding.handed, [rows[0]], attempt=2, of_ranges=True)
    for _ in range(3):
        holding._held.ack(rows[order[-1]])
        holding.handed.collect()
        holding.request(tells=True)
        stored(holding)
        due = holding.take_due(1_000)
        if due:
            assert [one.attempt for one in due] == [1]
            order.append(due[0].start)
            holding._held.hand(holding.handed, [rows[due[0].start]], of_ranges=True)
    assert order == [0, 2, 4]
    assert offsets(holding.choose([record(6, b"a")])) == (1, [6])


@pytest.mark.parametrize("comes_again", [True, False])
def test_dead_lettered_or_dropped_record_unblocks_its_key(comes_again: bool) -> None:
    holding = holding_of(order="key")
    rows = [record(offset, b"a") for offset in range(4)]
    hand(holding, *rows[:2])
    holding._held.fail(rows[0], REJECT, -1, "")
    holding._held.fail(rows[1], NACK, -1, "")
    holding.note_failures()
    assert passing(holding, rows[2:]) == (2, [])
    holding.request(tells=True)
    stored(holding, 1, *([Retry(1, 2, 2, 0)] if comes_again else []))
    assert [one.start for one in holding.take_due(1_000)] == [1 if comes_again else 2]


def test_rewind_does_not_queue_a_record_twice() -> None:
    holding = holding_of(order="key")
    hand(holding, record(0, b"a"))
    holding._held.fail(record(0), NACK, -1, "")
    holding.note_failures()
    rows = [record(1, b"b"), record(2, b"a")]
    stamp = holding.stamp
    assert offsets(holding.choose(rows)) == (2, [1])
    holding.rewound([1], 3)
    assert holding.stamp > stamp
    assert offsets(holding.choose(rows)) == (2, [1])
    assert holding.lines.waiting == 1


def test_rewind_skips_records_that_were_already_delivered() -> None:
    holding = holding_of(0)
    holding.rewound([2, 4, 5], 8)
    assert offsets(holding.choose(records(2, 3, 4, 5, 6, 7, 8))) == (7, [2, 4, 5, 8])


def test_seek_delivers_every_record_whatever_its_state() -> None:
    holding = holding_of(0, [2, 5])
    holding.sought()
    assert offsets(holding.choose(records(1, 2, 3))) == (3, [1, 2, 3])


def test_failed_record_deleted_by_retention_unblocks_its_key() -> None:
    holding = holding_of(order="key")
    rows = [record(offset, b"a") for offset in range(3)]
    hand(holding, rows[0])
    holding._held.fail(rows[0], NACK, -1, "")
    holding.note_failures()
    assert passing(holding, rows[1:]) == (2, [])
    holding.request(tells=True)
    stored(holding, 0, Retry(0, 1, 2, 0))
    assert holding.take_due(1_000)
    holding.reading = Reading(holding.handed, holding._held, UUID)
    holding.reading.gone = [0, 1]
    holding.pass_gone()
    assert holding.take_due(1_000) == [Due(1, 2, 1, 0)]
    assert holding.reading.gone == []


def test_suspects_deleted_by_retention_block_nothing() -> None:
    holding = holding_of(3, careful_until=9)
    holding._held.hand(holding.handed, records(3))
    holding._held.ack(record(3))
    holding.handed.collect()
    holding.request(tells=True)
    stored(holding, 12)
    assert not holding.is_careful
    assert offsets(holding.choose(records(5, 6, 12, 13))) == (4, [12, 13])
    holding.sought()
    assert offsets(holding.choose(records(5, 6))) == (2, [5, 6])


def test_lagging_position_skips_records_finished_elsewhere() -> None:
    holding = holding_of(3, careful_until=9)
    holding._held.hand(holding.handed, records(3))
    holding._held.ack(record(3))
    holding.handed.collect()
    holding.request(tells=True)
    stored(holding, 6)
    assert holding.next_offset(4) == 6
    holding.lot = range(6, 7)
    assert offsets(holding.choose(records(4, 5, 6, 7))) == (3, [6])
    holding.sought()
    assert holding.next_offset(4) == 4


def test_held_ranges_are_all_without_a_stored_acknowledgement() -> None:
    holding = holding_of()
    holding.reading = Reading(holding.handed, holding._held, UUID)
    holding.reading.want(Wanted(40, 50, 1))
    hand(holding, *records(*range(10)))
    for offset in (0, 1):
        holding._held.ack(record(offset))
    holding.handed.collect()
    holding.request(tells=True)
    holding._held.ack(record(4))
    holding._held.fail(record(7), NACK, -1, "")
    assert holding.in_hand == [0, 10, 40, 50]
    stored(holding, 2)
    assert holding.in_hand == [2, 10, 40, 50]


def test_key_order_retry_waits_for_older_unread_records() -> None:
    holding = holding_of(retries=[Retry(2, 3, 2, 0)], order="key")
    assert holding.take_due(1_000) == []
    passing(holding, records(0, 1))
    assert holding.take_due(1_000) == [Due(2, 3, 2, 1_000)]
