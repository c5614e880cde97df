"""Replicas that differ are found, and where; who cannot be asked is never taken for equal."""

import itertools
from collections.abc import Callable

import pytest

from ringlog.client.errors import RinglogError
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.replicas import DigestReplicaRequest, DigestReplicaResponse
from ringlog.storage.records.batch import HEADER_SIZE, read_header
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.types import Offset
from ringlog.tools.cli.comparison import Ask, Comparison, Digest, Stretch
from tests.faults.brokers import LAST, VALUES, Brokers
from tests.unit.broker.core_bench import NOW_MS, batch
from tests.unit.broker.replicated import Waiter

END = len(VALUES)


@pytest.fixture
def brokers() -> Brokers:
    return Brokers()


def asker(brokers: Brokers) -> Ask:
    """Asks brokers that run."""

    def ask(broker: int, offset: int, end: int, max_bytes: int) -> DigestReplicaResponse:
        if broker not in brokers.brokers:
            raise RinglogError("nobody is there")
        body = DigestReplicaRequest("t", b"", 0, offset, end, max_bytes)
        return brokers.bench(broker).ask(m.ApiKey.DIGEST_REPLICA, body, DigestReplicaResponse)

    return ask


def compared(brokers: Brokers, pause: Callable[[], None] = lambda: None) -> Comparison:
    """A comparison that is over."""
    found = Comparison((1, 2, 3), asker(brokers), pause)
    passed = sum(found.run())
    assert passed == found.end_offset - found.first_offset or found.missing
    return found


def test_equal_replicas_are_equal_up_to_the_high_watermark(brokers: Brokers) -> None:
    found = compared(brokers)
    assert (found.first_offset, found.end_offset) == (0, END)
    assert (found.missing, found.differences) == ({}, [])


def test_a_batch_that_differs_is_named_with_the_broker_that_has_it(brokers: Brokers) -> None:
    brokers.differ(3, b"!")
    (one,) = compared(brokers).differences
    assert one.odd == (3,)
    assert one.groups == ((1, 2), (3,))
    assert one.first_offset <= 6 < one.end_offset


def test_without_a_majority_nobody_is_odd(brokers: Brokers) -> None:
    brokers.differ(3, b"!")
    brokers.differ(2, b"?")
    (one,) = compared(brokers).differences
    assert one.odd == ()
    assert sorted(one.groups) == [(1,), (2,), (3,)]


def test_who_is_not_there_is_told_and_the_others_are_compared(brokers: Brokers) -> None:
    brokers.kill(2)
    found = compared(brokers)
    assert found.missing == {2: "nobody is there"}
    assert found.end_offset == END
    brokers.kill(1)
    found = compared(brokers)
    assert found.missing == dict.fromkeys((1, 2), "nobody is there")
    assert found.end_offset == 0, "one alone is compared with nobody"


class OneFallsSilent:
    """Asks `brokers`, of which one answers so many questions and no more."""

    def __init__(self, brokers: Brokers, silent: int, answers: int) -> None:
        self._ask = asker(brokers)
        self._silent = silent
        self._left = answers
        self.digested: dict[int, set[int]] = {1: set(), 2: set(), 3: set()}
        """Offsets by broker."""

    def __call__(self, broker: int, offset: int, end: int, max_bytes: int) -> Digest:
        if broker == self._silent:
            self._left -= 1
            if self._left < 0:
                raise RinglogError("it has just died")
        row = self._ask(broker, offset, end, max_bytes)
        self.digested[broker].update(range(offset, row.next_offset))
        return row


@pytest.mark.parametrize("odd", [None, 1, 3])
def test_equal_is_what_each_has_digested_whoever_falls_silent_and_whenever(
    brokers: Brokers, monkeypatch: pytest.MonkeyPatch, odd: int | None
) -> None:
    monkeypatch.setattr("ringlog.tools.cli.comparison.LONG_BYTES", 3 * len(VALUES[0]))
    monkeypatch.setattr("ringlog.tools.cli.comparison.SHORT_BYTES", 1)
    if odd is not None:
        brokers.differ(odd, b"!")
    for silent in (1, 2, 3):
        for answers in itertools.count():
            ask = OneFallsSilent(brokers, silent, answers)
            found = Comparison((1, 2, 3), ask, lambda: None)
            sum(found.run())
            span = set(range(found.first_offset, found.end_offset))
            named = {1, 2, 3}.difference(found.missing)
            assert found.missing in ({}, {silent: "it has just died"})
            assert all(ask.digested[broker] >= span for broker in named)
            assert found.end_offset == END
            if odd in named:
                assert [one.odd for one in found.differences] in ([(odd,)], [()])
            if not found.missing:
                break


def test_of_two_replicas_what_both_have_digested_is_what_was_compared(
    brokers: Brokers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ringlog.tools.cli.comparison.LONG_BYTES", 1)
    found = Comparison((1, 3), OneFallsSilent(brokers, 3, 1 + 2), lambda: None)
    assert sum(found.run()) == found.end_offset == 2


def test_a_difference_that_was_seen_is_told_though_who_differs_falls_silent(
    brokers: Brokers,
) -> None:
    brokers.differ(3, b"!")
    # It answers for its bounds, for the long range, and for none of the short ones.
    found = Comparison((1, 2, 3), OneFallsSilent(brokers, 3, 2), lambda: None)
    sum(found.run())
    assert found.missing == {3: "it has just died"}
    assert found.differences == [Stretch(0, END, ((1, 2), (3,)))]


def test_who_is_restarted_meanwhile_is_waited_for_also_if_it_led(
    brokers: Brokers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ringlog.tools.cli.comparison.LONG_BYTES", 1)
    others, ask = (2, 3), asker(brokers)

    def restarts(broker: int, offset: int, end: int, max_bytes: int) -> Digest:
        if offset == 4 and brokers.leader == 1:
            brokers.kill(1)
            brokers.until(lambda: brokers.leaders() not in ([], [1]))
            brokers.cut.update(frozenset((1, other)) for other in others)
            brokers.start(1)
            brokers.settle()
        return ask(broker, offset, end, max_bytes)

    def pause() -> None:
        assert not brokers.is_whole(1), "it does not know yet what is committed"
        for other in others:
            brokers.join(1, other)
        brokers.until(lambda: brokers.is_whole(1))

    found = Comparison((1, 2, 3), restarts, pause)
    assert sum(found.run()) == END
    assert brokers.leader != 1
    assert (found.missing, found.differences, found.end_offset) == ({}, [], END)


def test_brokers_that_do_not_know_what_is_committed_are_equal_in_nothing(brokers: Brokers) -> None:
    for number in (1, 2, 3):
        brokers.kill(number)
    for number in (1, 2, 3):
        brokers.start(number)
    brokers.settle()
    found = compared(brokers)
    assert found.missing == dict.fromkeys((1, 2, 3), "it does not know yet what is committed")
    found = compared(brokers, lambda: brokers.advance(1_000))
    assert (found.missing, found.differences, found.end_offset) == ({}, [], END)


def test_who_is_behind_is_waited_for(brokers: Brokers) -> None:
    brokers.bench(3).hold_calls = True
    brokers.produce(b"more")
    brokers.bench(3).hold_calls = False
    found = compared(brokers, lambda: brokers.advance(1_000))
    assert (found.missing, found.differences, found.end_offset) == ({}, [], END + 1)


def test_who_stays_behind_is_told(brokers: Brokers) -> None:
    # It stores what it is sent, and never hears that it is committed.
    brokers.part(1, 3)
    brokers.part(2, 3)
    assert brokers.send(batch(b"more")) == [END]
    found = compared(brokers, lambda: brokers.advance(500))
    assert found.missing == {3: f"it has only caught up to offset {END}"}
    assert found.differences == []


def test_who_is_fetched_anew_is_waited_for_and_not_accused(brokers: Brokers) -> None:
    brokers.bench(3).hold_flushes = True
    brokers.refetch(3)
    # It has heard of every commit, and holds nothing yet.
    brokers.until(lambda: brokers.is_whole(3))
    found = compared(brokers)
    assert found.missing == {3: "it has only caught up to offset 0"}
    assert found.differences == []

    def pause() -> None:
        brokers.bench(3).hold_flushes = False
        brokers.advance(100)

    found = compared(brokers, pause)
    assert (found.missing, found.differences, found.end_offset) == ({}, [], END)


def test_batches_that_end_elsewhere_differ(
    brokers: Brokers, monkeypatch: pytest.MonkeyPatch
) -> None:
    # One batch where the others have two of the same size together: what the leader holds ends
    # inside it.
    monkeypatch.setattr("ringlog.tools.cli.comparison.LONG_BYTES", 1)
    brokers.kill(3)
    epoch = read_header(brokers.file(3, LAST)).leader_epoch
    values = [VALUES[6], VALUES[7] + b"." * HEADER_SIZE]
    one = encode_batch(values, timestamps=NOW_MS, base_offset=6, leader_epoch=epoch)
    assert len(one) == len(brokers.file(3, LAST))
    brokers.write_unseen(3, one)
    brokers.start(3)
    brokers.until(lambda: brokers.is_whole(3))
    assert compared(brokers).differences == [Stretch(6, END, ((1, 2), (3,)))]


def test_who_has_no_batch_that_ends_in_time_is_told_and_not_asked_for_ever() -> None:
    def ask(broker: int, offset: int, end: int, _max_bytes: int) -> Digest:
        stop = offset if broker == 1 else min(end, 2)
        return DigestReplicaResponse(0, 2, max(stop, 0), 100, 7, 2, 1)

    found = Comparison((1, 2, 3), ask, lambda: None)
    assert sum(found.run()) == 2
    assert found.missing == {1: "its batch at offset 0 reaches over offset 2"}


def test_what_is_deleted_meanwhile_is_passed_over(brokers: Brokers) -> None:
    def ask(broker: int, offset: int, end: int, max_bytes: int) -> DigestReplicaResponse:
        if broker == 3 and offset == 0:
            brokers.part_of(1).delete_records(Offset(4), Waiter())
            brokers.until(lambda: brokers.part_of(3).log.log_start == 4)
        body = DigestReplicaRequest("t", b"", 0, offset, end, max_bytes)
        return brokers.bench(broker).ask(m.ApiKey.DIGEST_REPLICA, body, DigestReplicaResponse)

    found = Comparison((1, 2, 3), ask, lambda: None)
    assert sum(found.run()) == END
    assert (found.missing, found.differences) == ({}, [])
    assert (found.first_offset, found.end_offset) == (4, END)


def test_neighbouring_ranges_are_one_difference() -> None:
    found = Comparison((1, 2), lambda *_: pytest.fail("not asked"), lambda: None)
    for first, end, groups in ((0, 5, ((1,), (2,))), (5, 9, ((1,), (2,))), (12, 13, ((1,), (2,)))):
        found._note(Stretch(first, end, groups))
    assert [(one.first_offset, one.end_offset) for one in found.differences] == [(0, 9), (12, 13)]
