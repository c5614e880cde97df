"""Coalescing, backoff and jitter of metadata requests."""

import itertools
import random

import pytest

from ringlog.broker.handlers.metadata import MAX_NAMES
from ringlog.client.network.routing.metadata_refresh import (
    ELECTION_POLLS,
    LOSS_SPREAD,
    MetadataRefresher,
)
from ringlog.client.protocol.framing import CHECKSUM_FIELD_BYTES, MAX_HEADER_BYTES, encode_request
from ringlog.client.protocol.messages import ApiKey, MetadataRequest
from ringlog.client.runtime.backoff import Backoff
from ringlog.client.runtime.timers import Timers
from ringlog.storage.types import MAX_TOPIC_NAME_LENGTH


class World:
    """A refresher whose requests stay pending until the test completes them."""

    def __init__(self, seed: int = 1) -> None:
        self.timers = Timers()
        self.asked: list[tuple[int, list[str]]] = []
        self.refresher = MetadataRefresher(
            Backoff(50, 1_000), random.Random(seed), self.timers, self._ask
        )
        self.now_ms = 0

    def _ask(self, topics: list[str], now_ms: int) -> None:
        self.asked.append((now_ms, topics))

    def want(self, *topics: str) -> None:
        self.refresher.schedule(topics, self.now_ms)

    def answer(self, *, is_new: bool) -> None:
        self.refresher.on_response(is_new=is_new)
        self.refresher.on_ended(self.now_ms)

    def wait(self, ms: int) -> None:
        until_ms = self.now_ms + ms
        while (due_ms := self.timers.next_ms()) is not None and due_ms <= until_ms:
            self.now_ms = max(self.now_ms, due_ms)
            self.timers.run(self.now_ms)
        self.now_ms = until_ms


def test_topics_wanted_during_a_request_go_into_the_next() -> None:
    world = World()
    world.want("a")
    world.want("c")
    world.want("b", "c")
    assert world.asked == [(0, ["a"])]
    world.answer(is_new=True)
    world.wait(24)
    assert len(world.asked) == 1
    world.wait(26)
    assert [topics for _, topics in world.asked] == [["a"], ["b", "c"]]
    world.answer(is_new=True)
    world.wait(10_000)
    assert len(world.asked) == 2


@pytest.mark.parametrize(("count", "length"), [(5_000, MAX_TOPIC_NAME_LENGTH), (MAX_NAMES + 1, 5)])
@pytest.mark.parametrize("requested_again", [False, True])
def test_too_many_topics_are_split_over_several_requests(
    count: int, length: int, *, requested_again: bool
) -> None:
    world, names = World(), [str(number).zfill(length) for number in range(count)]
    world.want(*names)
    for _ in range(6):
        if requested_again:
            world.want(*names)
        world.answer(is_new=True)
        world.wait(50)
    for _, topics in world.asked:
        header = encode_request(ApiKey.METADATA, 0, 1 << 62, MetadataRequest(topics))
        size_bytes, size = len(header) + CHECKSUM_FIELD_BYTES, len(topics)
        assert size_bytes <= MAX_HEADER_BYTES
        assert size <= MAX_NAMES
    assert len({name for _, topics in world.asked for name in topics}) == count


def test_refresh_without_topics_still_sends_a_request() -> None:
    world = World()
    world.want("a")
    world.want()
    world.answer(is_new=True)
    world.wait(50)
    assert world.asked[1][1] == []


def rate(world: World, *, is_new: bool, requests: int = 12) -> list[int]:
    """Refresh the same topic repeatedly, and return the intervals between the requests."""
    for _ in range(requests):
        world.want("t")
        while not world.asked:
            world.wait(1)
        world.answer(is_new=is_new)
        world.want("t")
        count = len(world.asked)
        while len(world.asked) == count:
            world.wait(1)
    times = [when for when, _ in world.asked]
    return [after - before for before, after in itertools.pairwise(times)]


def test_unchanged_responses_back_off_only_after_an_election_period() -> None:
    gaps = rate(World(), is_new=False, requests=ELECTION_POLLS + 12)
    election = gaps[:ELECTION_POLLS]
    assert max(election) <= 101
    assert sum(election) >= 2_000, "the longest election timeout"
    assert all(500 <= gap <= 1_001 for gap in gaps[-4:])


def test_connection_loss_resets_the_backoff() -> None:
    world = World()
    rate(world, is_new=False, requests=ELECTION_POLLS + 12)
    world.refresher.on_lost(world.now_ms)
    world.answer(is_new=False)
    world.want("t")
    began_ms, count = world.now_ms, len(world.asked)
    world.wait(50 * LOSS_SPREAD + 1)
    assert len(world.asked) == count + 1
    assert world.asked[-1][0] - began_ms <= 50 * LOSS_SPREAD


def test_changed_responses_do_not_back_off() -> None:
    assert all(25 <= gap <= 51 for gap in rate(World(), is_new=True))


def test_refreshes_are_spread_after_a_connection_loss() -> None:
    starts = []
    for seed in range(60):
        world = World(seed)
        world.refresher.on_lost(0)
        world.want("t")
        world.wait(50 * LOSS_SPREAD)
        starts.append(world.asked[0][0])
    assert max(starts) - min(starts) >= 80
    assert sum(start <= 25 for start in starts) <= 30
