"""How the lease scheduler chooses partitions."""

from collections import Counter

import pytest

from ringlog.broker.groups.leases.lease_handler import (
    MAX_WIDTH,
    SMALL_BACKLOG,
    TIME_SLICE_MS,
    LeaseScheduler,
)
from ringlog.broker.groups.state.assignors import PartitionKey
from ringlog.client.protocol import groups as g
from tests.unit.broker.groups.group_broker import ScriptedMember, fill, group_broker, nack

MANY = 1_000_000


class World:
    """A scheduler over partitions that are modelled only as record counts."""

    def __init__(self, *fresh: int) -> None:
        self.scheduler = LeaseScheduler()
        self.fresh = list(fresh)
        self.due = [0] * len(fresh)
        self.now_ms = 0

    def lease(
        self, most: int, member: str = "m", *, handlers: int = 1, paused: tuple[int, ...] = ()
    ) -> Counter[int]:
        got: Counter[int] = Counter()

        def give(key: PartitionKey, count: int) -> int:
            due = min(count, self.due[key[1]])
            fresh = min(count - due, self.fresh[key[1]])
            self.due[key[1]] -= due
            self.fresh[key[1]] -= fresh
            got[key[1]] += due + fresh
            return due + fresh

        counts = enumerate(zip(self.due, self.fresh, strict=True))
        waiting = {(b"", at): both for at, both in counts if any(both) and at not in paused}
        without = tuple((b"", at) for at in paused)
        request = g.AcquireRequest("g", member, 1, most, 0, None, without, handlers)
        self.scheduler.schedule(request, waiting, most, self.now_ms, give)
        return +got


@pytest.mark.parametrize("most", [1, 500])
@pytest.mark.parametrize("handlers", [1, 4, 100])
def test_member_stays_on_few_partitions_and_rotates_through_all(most: int, handlers: int) -> None:
    world, width = World(*[MANY] * 40), min(handlers, MAX_WIDTH)
    seen: list[int] = []
    for _ in range(2 * 40 // width):
        turn: Counter[int] = Counter()
        for _ in range(width + 1):
            turn += world.lease(most, handlers=handlers)
        world.now_ms += width * TIME_SLICE_MS - 1
        turn += world.lease(most, handlers=handlers)
        world.now_ms += 1
        assert (len(turn), turn.total()) == (width, (width + 2) * most)
        seen += turn
    assert sorted(seen[:40]) == sorted(seen[40:]) == list(range(40))


def test_time_slice_is_not_used_up_by_earlier_records() -> None:
    world = World(MANY, MANY)
    assert world.lease(1) == {0: 1}
    world.now_ms += 5 * TIME_SLICE_MS  # the member was busy with a long job
    assert world.lease(1) == {0: 1}
    world.now_ms += TIME_SLICE_MS - 1
    assert world.lease(1) == {0: 1}
    world.now_ms += 1
    assert world.lease(1) == {1: 1}


def test_members_avoid_partitions_that_others_are_on() -> None:
    world, at = World(*[MANY] * 4), dict[str, set[int]]()
    for _ in range(5):
        for member in "abbb":
            at[member] = set(world.lease(10, member))
            assert not at["a"] & at.get("b", set())
            world.now_ms += TIME_SLICE_MS * 2 // 5
    assert world.lease(10, "c").total() == 10


@pytest.mark.parametrize("partitions", [2, 3, 4, 10])
@pytest.mark.parametrize("handlers", [1, 8])
@pytest.mark.parametrize("has_one", [False, True])
def test_no_partition_is_left_to_a_slow_member(
    partitions: int, handlers: int, has_one: bool
) -> None:
    world = World(*[MANY] * partitions)
    without = tuple(range(1, partitions)) if has_one else ()
    for _ in range(50 * partitions):
        world.lease(handlers, "slow", handlers=handlers, paused=without)
        world.lease(1_000, "quick")
        world.now_ms += TIME_SLICE_MS // 5
    given = [MANY - left for left in world.fresh]
    assert min(given) > sum(given) / partitions / 3


def test_the_last_few_records_are_not_left_to_a_slow_member() -> None:
    world = World(SMALL_BACKLOG + 1, MANY, MANY)
    assert world.lease(1, "slow") == {0: 1}
    assert world.lease(100, "quick")[0] == SMALL_BACKLOG


def test_small_backlog_is_served_promptly_even_with_tiny_leases() -> None:
    world = World(*[MANY] * 40, SMALL_BACKLOG)
    for _ in range(2 * SMALL_BACKLOG):
        world.lease(1)
    assert world.fresh[-1] == 0


def test_retries_and_small_backlogs_do_not_wait_for_a_time_slice() -> None:
    world = World(MANY, MANY, MANY, 0, 0)
    assert world.lease(20) == {0: 20}
    world.due[2], world.fresh[3], world.fresh[4] = 3, 1, 2
    assert world.lease(20) == {0: 14, 2: 3, 3: 1, 4: 2}
    assert World(*[2] * 100).lease(500) == dict.fromkeys(range(100), 2)


@pytest.mark.parametrize("most", [1, 10])
def test_endless_retries_do_not_starve_other_partitions(most: int) -> None:
    world = World(MANY, 0)
    world.due[1] = MANY
    assert world.lease(most) + world.lease(most) == {0: most, 1: most}


def test_pausing_a_partition_spreads_one_lease_over_all_others() -> None:
    world = World(*[MANY] * 5)
    assert world.lease(8) == {0: 8}
    assert world.lease(8, paused=(0,)) == {1: 2, 2: 2, 3: 2, 4: 2}
    assert world.lease(8, paused=(0,)) == {1: 8}


class Backlog:
    """A real coordinator, eight partitions of 100 records, and one member."""

    def __init__(self) -> None:
        self.bench, _, self.topic_uuid = group_broker(8)
        for number in range(8):
            fill(self.bench, 100, number)
        self.user = ScriptedMember(self.bench)
        self.user.join(group_mode="shared")
        self.user.begin()

    def lease(self, most: int) -> list[tuple[int, int, int]]:
        reply = self.user.acquire(most)
        self.bench.settle()
        return [
            (one.partition, one.start, one.end) for one in reply.result(g.AcquireResponse).ranges
        ]


def test_next_lease_continues_the_previous_one_with_retries_interleaved() -> None:
    backlog = Backlog()
    ((first, *span),) = backlog.lease(20)
    assert (span, backlog.lease(80)) == ([0, 20], [(first, 20, 100)])
    ((second, _, _),) = backlog.lease(20)
    backlog.user.settle(backlog.topic_uuid, failed=[nack(3, 1, delay_ms=0)], partition=first)
    assert backlog.lease(20) == [(first, 3, 4), (second, 20, 39)]


def test_returned_records_are_leased_in_their_partitions_time_slice() -> None:
    backlog = Backlog()
    ((first, _, _),) = backlog.lease(100)
    ((second, _, _),) = backlog.lease(20)
    back = g.Failure(0, 100, g.RELEASED, -1, "", 1)
    backlog.user.settle(backlog.topic_uuid, failed=[back], partition=first)
    assert backlog.lease(20) == [(second, 20, 40)]
    assert (first, 0, 100) in backlog.lease(1_000)
