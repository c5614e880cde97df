"""Tests for locating differences between replicas, including when replicas stop responding."""

import itertools
from collections.abc import Callable

import pytest

from ringlog.client.errors import RinglogError
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.replicas import DigestReplicaRequest, DigestReplicaResponse
from ringlog.storage.records.batch import HEADER_SIZE, read_header
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.types import Offset
from ringlog.tools.cli.clusters.comparison import ComparedRange, Comparison, Digest, RequestDigest
from tests.faults.brokers import LAST, VALUES, Brokers
from tests.unit.broker.core_bench import NOW_MS, batch
from tests.unit.broker.replicated import Waiter

END = len(VALUES)


@pytest.fixture
def brokers() -> Brokers:
    return Brokers()


def digest_requester(brokers: Brokers) -> RequestDigest:
    """Return a function that requests digests from the running brokers."""

    def ask(broker: int, offset: int, end: int, max_bytes: int) -> DigestReplicaResponse:
        if broker not in brokers.brokers:
            raise RinglogError("nobody is there")
        body = DigestReplicaRequest("t", b"", 0, offset, end, max_bytes)
        return brokers.bench(broker).request(m.ApiKey.DIGEST_REPLICA, body, DigestReplicaResponse)

    return ask


def compared(brokers: Brokers, pause: Callable[[], None] = lambda: None) -> Comparison:
    """Run a comparison to completion and return it."""
    found = Comparison((1, 2, 3), digest_requester(brokers), pause)
    passed = sum(found.run())
    assert passed == found.end_offset - found.first_offset or found.missing
    return found


def test_equal_replicas_are_compared_up_to_the_high_watermark(brokers: Brokers) -> None:
    found = compared(brokers)
    assert (found.first_offset, found.end_offset) == (0, END)
    assert (found.missing, found.differences) == ({}, [])


def test_differing_batch_is_reported_with_its_broker(brokers: Brokers) -> None:
    brokers.diverge(3, b"!")
    (one,) = compared(brokers).differences
    assert one.outliers == (3,)
    assert one.groups == ((1, 2), (3,))
    assert one.first_offset <= 6 < one.end_offset


def test_no_outlier_without_a_majority(brokers: Brokers) -> None:
    brokers.diverge(3, b"!")
    brokers.diverge(2, b"?")
    (one,) = compared(brokers).differences
    assert one.outliers == ()
    assert sorted(one.groups) == [(1,), (2,), (3,)]


def test_offline_broker_is_reported_and_the_others_are_compared(brokers: Brokers) -> None:
    brokers.kill(2)
    found = compared(brokers)
    assert found.missing == {2: "nobody is there"}
    assert found.end_offset == END
    brokers.kill(1)
    found = compared(brokers)
    assert found.missing == dict.fromkeys((1, 2), "nobody is there")
    assert found.end_offset == 0, "a single replica cannot be compared"


class OneStopsResponding:
    """Requests digests from `brokers`, one of which stops responding after a set number."""

    def __init__(self, brokers: Brokers, silent: int, answers: int) -> None:
        self._ask = digest_requester(brokers)
        self._silent = silent
        self._left = answers
        self.digested: dict[int, set[int]] = {1: set(), 2: set(), 3: set()}
        """The offsets digested by each broker."""

    def __call__(self, broker: int, offset: int, end: int, max_bytes: int) -> Digest:
        if broker == self._silent:
            self._left -= 1
            if self._left < 0:
                raise RinglogError("it has just died")
        row = self._ask(broker, offset, end, max_bytes)
        self.digested[broker].update(range(offset, row.next_offset))
        return row


@pytest.mark.parametrize("odd", [None, 1, 3])
def test_range_reported_equal_was_digested_by_all_remaining_replicas(
    brokers: Brokers, monkeypatch: pytest.MonkeyPatch, odd: int | None
) -> None:
    monkeypatch.setattr("ringlog.tools.cli.clusters.comparison.LONG_BYTES", 3 * len(VALUES[0]))
    monkeypatch.setattr("ringlog.tools.cli.clusters.comparison.SHORT_BYTES", 1)
    if odd is not None:
        brokers.diverge(odd, b"!")
    for silent in (1, 2, 3):
        for answers in itertools.count():
            ask = OneStopsResponding(brokers, silent, answers)
            found = Comparison((1, 2, 3), ask, lambda: None)
            sum(found.run())
            span = set(range(found.first_offset, found.end_offset))
            named = {1, 2, 3}.difference(found.missing)
            assert found.missing in ({}, {silent: "it has just died"})
            assert all(ask.digested[broker] >= span for broker in named)
            assert found.end_offset == END
            if odd in named:
                assert [one.outliers for one in found.differences] in ([(odd,)], [()])
            if not found.missing:
                break


def test_two_replicas_are_compared_as_far_as_both_responded(
    brokers: Brokers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ringlog.tools.cli.clusters.comparison.LONG_BYTES", 1)
    found = Comparison((1, 3), OneStopsResponding(brokers, 3, 1 + 2), lambda: None)
    assert sum(found.run()) == found.end_offset == 2


def test_difference_is_reported_even_if_its_broker_stops_responding(
    brokers: Brokers,
) -> None:
    brokers.diverge(3, b"!")
    # The broker responds for its bounds and the long range, but not for any short range.
    found = Comparison((1, 2, 3), OneStopsResponding(brokers, 3, 2), lambda: None)
    sum(found.run())
    assert found.missing == {3: "it has just died"}
    assert found.differences == [ComparedRange(0, END, ((1, 2), (3,)))]


def test_waits_for_a_restarted_broker_even_if_it_was_the_leader(
    brokers: Brokers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ringlog.tools.cli.clusters.comparison.LONG_BYTES", 1)
    others, ask = (2, 3), digest_requester(brokers)

    def restarts(broker: int, offset: int, end: int, max_bytes: int) -> Digest:
        if offset == 4 and brokers.leader == 1:
            brokers.kill(1)
            brokers.until(lambda: brokers.leaders() not in ([], [1]))
            brokers.cut.update(frozenset((1, other)) for other in others)
            brokers.start(1)
            brokers.settle()
        return ask(broker, offset, end, max_bytes)

    def pause() -> None:
        assert not brokers.is_caught_up(1), "the broker should not know the commit position yet"
        for other in others:
            brokers.restore_link(1, other)
        brokers.until(lambda: brokers.is_caught_up(1))

    found = Comparison((1, 2, 3), restarts, pause)
    assert sum(found.run()) == END
    assert brokers.leader != 1
    assert (found.missing, found.differences, found.end_offset) == ({}, [], END)


def test_replicas_with_unknown_high_watermark_are_not_reported_equal(brokers: Brokers) -> None:
    for number in (1, 2, 3):
        brokers.kill(number)
    for number in (1, 2, 3):
        brokers.start(number)
    brokers.settle()
    found = compared(brokers)
    assert found.missing == dict.fromkeys((1, 2, 3), "it does not know the high watermark yet")
    found = compared(brokers, lambda: brokers.advance(1_000))
    assert (found.missing, found.differences, found.end_offset) == ({}, [], END)


def test_waits_for_a_lagging_replica(brokers: Brokers) -> None:
    brokers.bench(3).hold_calls = True
    brokers.produce(b"more")
    brokers.bench(3).hold_calls = False
    found = compared(brokers, lambda: brokers.advance(1_000))
    assert (found.missing, found.differences, found.end_offset) == ({}, [], END + 1)


def test_replica_that_never_catches_up_is_reported(brokers: Brokers) -> None:
    # The replica stores the records but never learns that they are committed.
    brokers.cut_link(1, 3)
    brokers.cut_link(2, 3)
    assert brokers.send(batch(b"more")) == [END]
    found = compared(brokers, lambda: brokers.advance(500))
    assert found.missing == {3: f"it has only caught up to offset {END}"}
    assert found.differences == []


def test_replica_being_refetched_is_awaited_and_not_reported_as_different(brokers: Brokers) -> None:
    brokers.bench(3).hold_flushes = True
    brokers.refetch(3)
    # The replica knows the commit position but has no records yet.
    brokers.until(lambda: brokers.is_caught_up(3))
    found = compared(brokers)
    assert found.missing == {3: "it has only caught up to offset 0"}
    assert found.differences == []

    def pause() -> None:
        brokers.bench(3).hold_flushes = False
        brokers.advance(100)

    found = compared(brokers, pause)
    assert (found.missing, found.differences, found.end_offset) == ({}, [], END)


def test_different_batch_boundaries_are_a_difference(
    brokers: Brokers, monkeypatch: pytest.MonkeyPatch
) -> None:
    # One replica has a single batch where the others have two of the same total size, so the
    # leader's range ends inside that batch.
    monkeypatch.setattr("ringlog.tools.cli.clusters.comparison.LONG_BYTES", 1)
    brokers.kill(3)
    epoch = read_header(brokers.file(3, LAST)).leader_epoch
    values = [VALUES[6], VALUES[7] + b"." * HEADER_SIZE]
    one = encode_batch(values, timestamps=NOW_MS, base_offset=6, leader_epoch=epoch)
    assert len(one) == len(brokers.file(3, LAST))
    brokers.write_undetectably(3, one)
    brokers.start(3)
    brokers.until(lambda: brokers.is_caught_up(3))
    assert compared(brokers).differences == [ComparedRange(6, END, ((1, 2), (3,)))]


def test_batch_crossing_the_range_end_is_reported_instead_of_retried_forever() -> None:
    def ask(broker: int, offset: int, end: int, _max_bytes: int) -> Digest:
        stop = offset if broker == 1 else min(end, 2)
        return DigestReplicaResponse(0, 2, max(stop, 0), 100, 7, 2, 1)

    found = Comparison((1, 2, 3), ask, lambda: None)
    assert sum(found.run()) == 2
    assert found.missing == {1: "its batch at offset 0 extends past offset 2"}


def test_records_deleted_during_the_comparison_are_skipped(brokers: Brokers) -> None:
    def ask(broker: int, offset: int, end: int, max_bytes: int) -> DigestReplicaResponse:
        if broker == 3 and offset == 0:
            brokers.partition_on(1).delete_records(Offset(4), Waiter())
            brokers.until(lambda: brokers.partition_on(3).log.log_start == 4)
        body = DigestReplicaRequest("t", b"", 0, offset, end, max_bytes)
        return brokers.bench(broker).request(m.ApiKey.DIGEST_REPLICA, body, DigestReplicaResponse)

    found = Comparison((1, 2, 3), ask, lambda: None)
    assert sum(found.run()) == END
    assert (found.missing, found.differences) == ({}, [])
    assert (found.first_offset, found.end_offset) == (4, END)


def test_adjacent_differences_are_merged() -> None:
    found = Comparison((1, 2), lambda *_: pytest.fail("not asked"), lambda: None)
    for first, end, groups in ((0, 5, ((1,), (2,))), (5, 9, ((1,), (2,))), (12, 13, ((1,), (2,)))):
        found._add_difference(ComparedRange(first, end, groups))
    assert [(one.first_offset, one.end_offset) for one in found.differences] == [(0, 9), (12, 13)]
