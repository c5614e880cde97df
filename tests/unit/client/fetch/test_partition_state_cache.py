"""Going back in a partition without a download, and what that may keep."""

import pytest

from ringlog.client.errors import CorruptRecord
from ringlog.client.fetch import partition_state
from ringlog.client.fetch.fetcher import Lost
from ringlog.client.fetch.requests import FetchLimits
from tests.unit.client.fetch_world import FetchWorld, ready

BATCH_BYTES = 1_000
"""More than each has, and less than two."""


def read_to(end: int, *, batches: int = 100, goes_back: bool = True) -> FetchWorld:
    """Partition 0 is handed out up to there; each answer is a batch of ten."""
    world = FetchWorld(2, limits=FetchLimits(1, 500, 10_000, BATCH_BYTES, batches * BATCH_BYTES))
    for _ in range(20):
        world.leader.append(0, 10, padding=75)
    world.assign(0)
    world.go_on()
    if goes_back:
        world.take(1)
        world.fetcher.rewind(world.slot(), 0)
    while world.slot().position < end:
        world.go_on()
        world.take(end - world.slot().position)
    return world


def test_going_back_within_what_is_buffered_fetches_nothing_again() -> None:
    world = ready()
    world.leader.append(0, 10)
    world.go_on(1)
    on_its_way = world.one()
    assert world.offsets(15) == list(range(15))
    world.fetcher.rewind(world.slot(), 12)
    assert world.offsets(2) == [12, 13]
    world.fetcher.rewind(world.slot(), 3)
    assert world.ask() == []
    world.leader.append(0, 5)
    world.reply(on_its_way)
    assert world.offsets() == list(range(3, 25))
    assert world.fetcher.buffered_bytes == 0


def test_what_was_passed_is_kept_once_a_partition_has_gone_back() -> None:
    assert read_to(60, goes_back=False).fetcher.kept.size_bytes == 0
    world = read_to(60)
    for offset in (45, 5, 58, 20):
        world.fetcher.rewind(world.slot(), offset)
        assert world.offsets(2) == [offset, offset + 1]
    assert world.offsets(38) == list(range(22, 60))


def test_a_jump_ahead_keeps_it_and_the_way_back_does_not_pass_the_hole() -> None:
    world = read_to(20)
    world.fetcher.rewind(world.slot(), 155)
    world.go_on(1)
    world.fetcher.rewind(world.slot(), 151)
    assert world.offsets(1) == [151]
    on_its_way = world.one()
    world.fetcher.rewind(world.slot(), 5)
    world.reply(on_its_way)
    assert world.offsets() == list(range(5, 20))
    world.go_on(1)
    assert world.offsets() == list(range(20, 30))


def test_what_is_known_to_be_deleted_is_told_as_lost() -> None:
    world = read_to(20)
    world.leader.delete(0, 8)
    world.go_on(1)
    world.fetcher.rewind(world.slot(), 5)
    world.go_on()
    assert world.fetcher.lost == [Lost(world.slot().partition, 5, 8)]
    assert world.offsets(1) == [8]


@pytest.mark.parametrize("how", ["seek", "remove", "halt"])
def test_it_is_forgotten_where_a_partition_starts_anew(how: str) -> None:
    world = read_to(20)
    if how == "seek":
        world.fetcher.seek(world.slot(), 5)
    elif how == "remove":
        world.assign(1)
    else:
        world.slot().halt(CorruptRecord("bad"))
        world.fetcher.rewind(world.slot(), 5)
    assert world.fetcher.kept.size_bytes == world.fetcher.buffered_bytes == 0


@pytest.mark.parametrize("bound", ["buffer", "MAX_BYTES", "MAX_ANSWERS"])
def test_the_oldest_goes_where_it_is_too_much(bound: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if bound != "buffer":
        monkeypatch.setattr(partition_state, bound, 4 * BATCH_BYTES if bound == "MAX_BYTES" else 4)
    world = read_to(160, batches=6 if bound == "buffer" else 100)
    world.go_on()
    assert world.fetcher.kept.size_bytes <= 4 * BATCH_BYTES + BATCH_BYTES // 2
    world.fetcher.rewind(world.slot(), 145)
    assert world.offsets(1) == [145]
    world.fetcher.rewind(world.slot(), 5)
    assert world.offsets(1) == []


def test_who_went_far_back_makes_room_for_the_others() -> None:
    world = read_to(160, batches=8)
    world.fetcher.rewind(world.slot(), 80)
    assert len(world.slot().chunks) > 4
    world.leader.append(1, 10)
    world.assign(0, 1)
    world.go_on()
    assert len(world.slot().chunks) == 2
    assert world.slot(1).chunks
