"""Requesting lost batches from other replicas, and serving such requests."""

from functools import partial

import pytest

from ringlog.broker.replicas.repair import REQUEST_TIMEOUT_MS
from ringlog.client.errors import StorageFailed
from ringlog.replication.messages import BadMessage, Held, Wanted
from ringlog.storage.integrity.replica_repair import SegmentRepair
from ringlog.storage.segments.segment import ClosedSegment
from ringlog.storage.types import Offset
from tests.faults.brokers import FIRST, VALUES, Brokers, served
from tests.faults.test_wrong_blocks import lookalike_batch

DAMAGED_AT = 5_000
SECOND_AT = len(VALUES[0]) + DAMAGED_AT


@pytest.fixture
def brokers() -> Brokers:
    return Brokers()


def damage(brokers: Brokers, number: int, *places: int) -> None:
    for at in places:
        brokers.bench(number).disk.damage(FIRST, at, b"damage")


def test_batch_missing_on_one_peer_comes_from_the_next(brokers: Brokers) -> None:
    """No two replicas have lost the same batch, and none has all batches."""
    damage(brokers, 1, DAMAGED_AT)
    damage(brokers, 2, DAMAGED_AT)
    damage(brokers, 3, SECOND_AT)
    brokers.until(partial(brokers.serves, 1))
    for number in (2, 3):
        brokers.until(partial(brokers.try_to_lead, number))
        brokers.until(partial(brokers.serves, number))
    assert [brokers.discarded_replicas(number) for number in (1, 2, 3)] == [0, 0, 0]


@pytest.mark.parametrize("one", [2, 3])
def test_peer_that_lacks_one_batch_is_still_asked_for_the_next(brokers: Brokers, one: int) -> None:
    damage(brokers, 1, DAMAGED_AT, SECOND_AT)
    damage(brokers, one, DAMAGED_AT)
    damage(brokers, 5 - one, SECOND_AT)
    assert not brokers.serves(1)
    brokers.settle()
    assert brokers.serves(1), "repaired without a retry"


def test_misdirected_block_is_not_used_for_repair(brokers: Brokers) -> None:
    """Its batches pass every batch check but belong to another partition."""
    brokers.kill(3)
    brokers.bench(2).disk.damage(FIRST, 0, lookalike_batch(brokers.flushed_file(2, FIRST)))
    damage(brokers, 1, DAMAGED_AT)
    for _ in range(20):
        assert not brokers.serves(1)
        brokers.advance(500)
    brokers.start(3)
    brokers.until(partial(brokers.serves, 1))


def test_unresponsive_peer_is_skipped(brokers: Brokers) -> None:
    asked: list[Wanted] = []
    for number in (2, 3):
        group = brokers.partition_on(number).group
        whole = group.on_repair_message
        assert whole is not None
        if number == 3:
            group.on_repair_message = lambda _sender, message, _payload: asked.append(message)  # type: ignore[arg-type]  # only requests
    damage(brokers, 1, DAMAGED_AT)
    brokers.serves(1)
    brokers.advance(REQUEST_TIMEOUT_MS)
    brokers.until(partial(brokers.serves, 1))
    assert {(one.offset, one.end) for one in asked} <= {(0, 2)}


def test_batch_is_not_declared_lost_while_a_peer_is_unresponsive(brokers: Brokers) -> None:
    group = brokers.partition_on(3).group
    whole, group.on_repair_message = (
        group.on_repair_message,
        lambda _sender, _message, _payload: None,
    )
    damage(brokers, 1, DAMAGED_AT)
    damage(brokers, 2, DAMAGED_AT)
    for _ in range(10):
        assert not brokers.serves(1), "nothing is declared lost"
        brokers.advance(REQUEST_TIMEOUT_MS)
    group.on_repair_message = whole
    brokers.until(partial(brokers.serves, 1))


def test_late_and_unsolicited_responses_are_ignored(brokers: Brokers) -> None:
    before = brokers.flushed_file(1, FIRST)
    heard = brokers.partition_on(1).group.on_repair_message
    assert heard is not None
    heard("directory-uuid-2", Held(1, 0), (b"x" * 100,))
    with pytest.raises(BadMessage, match="0 payload frames"):
        heard("directory-uuid-2", Held(1, 0), ())
    brokers.advance(1_000)
    assert brokers.flushed_file(1, FIRST) == before
    assert served(brokers.bench(1)) == VALUES


def test_repair_does_not_write_to_a_discarded_log(
    brokers: Brokers, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its file names may belong to the new log by then."""
    seen: list[ClosedSegment] = []

    def noted(closed: ClosedSegment, offset: Offset, position: int) -> SegmentRepair:
        seen.append(closed)
        return SegmentRepair(closed, offset, position)

    monkeypatch.setattr("ringlog.broker.replicas.repair.SegmentRepair", noted)
    damage(brokers, 1, DAMAGED_AT)
    brokers.serves(1)
    assert not seen[0].is_stale()
    brokers.partition_on(1).close(StorageFailed("given up"))
    assert seen[0].is_stale()


@pytest.mark.parametrize("offset", [len(VALUES), 1 << 40])
def test_peer_without_the_batch_sends_an_empty_response(brokers: Brokers, offset: int) -> None:
    reported: list[tuple[Held, bytes]] = []
    brokers.partition_on(2).group.on_repair_message = lambda _sender, message, payload: (
        reported.append(
            (message, bytes(payload[0]))  # type: ignore[arg-type]  # only responses
        )
    )
    heard = brokers.partition_on(1).group.on_repair_message
    assert heard is not None
    heard("directory-uuid-2", Wanted(1, offset, offset + 1, is_proven=False), ())
    brokers.settle()
    assert reported == [(Held(1, offset), b"")]
