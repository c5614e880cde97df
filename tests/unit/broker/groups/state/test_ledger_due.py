"""The index of due retries, which avoids scanning all of them."""

from collections.abc import Iterator

import pytest

from ringlog.broker.groups.state.ledger import DueRetries, RetryState
from ringlog.broker.groups.state.spans import Spans
from tests.unit.broker.groups.ledger_driver import LedgerDriver, nack


class WalkedSpans(Spans[RetryState]):
    """Spans that count how often they are scanned in full."""

    walks = 0

    def __iter__(self) -> Iterator[tuple[int, int, RetryState]]:
        self.walks += 1
        return super().__iter__()


def test_repeated_queries_scan_the_retries_once() -> None:
    retries = WalkedSpans()
    due = DueRetries(retries, lambda start, end: iter([(start, end)]))
    for number in range(100):
        retries.put(number, number + 1, RetryState(2, 1_000 + number, "why"))
    for now_ms in range(1_000, 1_050):
        assert [start for start, _ in due.due_by(now_ms)] == list(range(now_ms - 999))
        assert due.next_ms(now_ms) == now_ms + 1
    assert retries.walks == 1


def test_retry_that_is_already_due_schedules_no_wakeup() -> None:
    """Otherwise a member that cannot take the retry yet would be checked every millisecond."""
    steps = LedgerDriver()
    steps.settle([], nack(0, delay_ms=0), nack(1, delay_ms=700))
    due = steps.ledger.due
    assert due.next_ms(steps.now_ms) == steps.now_ms + 700
    assert list(due.due_by(steps.now_ms)) == [(0, 1)]
    assert due.next_ms(steps.now_ms + 700) is None


def test_leased_retry_is_not_due_until_it_is_released() -> None:
    steps = LedgerDriver()
    steps.settle([], nack(0, 3, delay_ms=0))
    due = steps.ledger.due
    steps.acquire(2)
    assert list(due.due_by(steps.now_ms)) == [(2, 3)]
    steps.run(steps.ledger.release_leases("m"))
    assert list(due.due_by(steps.now_ms)) == [(0, 3)]
    steps.settle([1, 2])
    assert list(due.due_by(steps.now_ms)) == [(0, 1), (2, 3)]
    steps.settle([], nack(0, attempt=2, delay_ms=50))
    assert list(due.due_by(steps.now_ms)) == [(2, 3)]


def test_index_does_not_grow_when_it_is_not_queried() -> None:
    steps = LedgerDriver()
    due = steps.ledger.due
    assert due.next_ms(steps.now_ms) is None
    for offset in range(1, 200):
        steps.settle([], nack(offset, delay_ms=60_000))
        steps.settle([offset, offset + 1])
    assert due.next_ms(steps.now_ms) is None, "finished records must leave the index"


def test_change_during_backoff_is_seen_when_the_retry_is_due() -> None:
    steps = LedgerDriver()
    due = steps.ledger.due
    steps.settle([], nack(0, 3, delay_ms=100))
    assert due.next_ms(steps.now_ms) == steps.now_ms + 100
    steps.settle([], nack(0, attempt=2, delay_ms=700))
    steps.isolate(1)
    steps.now_ms += 100
    assert list(due.due_by(steps.now_ms)) == [(2, 3)]
    steps.run(steps.ledger.release_leases("m"))
    steps.now_ms += 600
    assert list(due.due_by(steps.now_ms)) == [(0, 1), (1, 3)]
    steps.settle([], nack(5, delay_ms=100))
    steps.run(steps.ledger.commit(0, 1, ""))
    assert due.next_ms(steps.now_ms) is None


def test_retries_deleted_by_retention_leave_the_index(monkeypatch: pytest.MonkeyPatch) -> None:
    steps = LedgerDriver()
    steps.settle([], nack(0, delay_ms=0), nack(2, delay_ms=0), nack(4, delay_ms=0))
    due = steps.ledger.due
    assert list(due.due_by(steps.now_ms)) == [(0, 1), (2, 3), (4, 5)]
    steps.run(steps.ledger.skip_expired(4))
    looked: list[int] = []

    def within(_: Spans[RetryState], start: int, end: int) -> Iterator[tuple[int, int, RetryState]]:
        looked.append(start)
        return iter([(start, end, RetryState(2, 0, ""))])

    monkeypatch.setattr(Spans, "within", within)
    assert list(due.due_by(steps.now_ms)) == [(4, 5)]
    assert looked == [4]
