"""A partition that cannot be read or acknowledged must not block a healthy one."""

from contextlib import suppress

import pytest

from ringlog.client.errors import PartitionDamaged
from ringlog.client.group.health import range_fetch_states
from tests.unit.client.group.group_world import ZERO, Client, GroupWorld


def drain(client: Client, ms: int) -> list[tuple[int, int, int]]:
    """Poll and ack for a while, and return the (partition, offset, attempt) of each record."""
    seen = []
    for _ in range(ms // 100):
        with suppress(PartitionDamaged):
            records = client.take()
            seen += [(one.partition, one.offset, one.attempt) for one in records]
            client.ack(*records)
        client.world.run(100)
    return seen


@pytest.mark.parametrize("how", ["away", "silent"])
@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_unreadable_retry_does_not_block_other_partitions(mode: str, how: str) -> None:
    world = GroupWorld(2, group_mode=mode)
    for partition in (0, 1):
        world.append(5, partition)
        ledger = world.coordinator.ledger(partition)
        ledger.committed, ledger.careful_until, ledger.retries = 0, 3, {0: 2}
    (world.leader.unavailable if how == "away" else world.silent).add(0)
    client = world.client()
    client.join()
    client.core.backlog.poll_size = 1
    assert drain(client, 3_000) == [(1, 0, 2), *((1, offset, 1) for offset in range(1, 5))]
    assert [fetch_state.partition for fetch_state in range_fetch_states(client.core)] == [ZERO], (
        "health names it"
    )
    world.leader.unavailable, world.silent = set(), set()
    world.append(1)
    assert drain(client, 4_000) == [(0, 0, 2), *((0, offset, 1) for offset in range(1, 6))]


def test_partly_unreadable_isolation_batch_does_not_block_other_partitions() -> None:
    world = GroupWorld(2)
    world.append(2)
    world.append(5, 1)
    ledger = world.coordinator.ledger()
    ledger.committed, ledger.careful_until, ledger.isolation_size = 0, 4, 4
    client = world.client()
    client.join()
    world.leader.unavailable = {0}
    world.append(2)
    assert [at[:2] for at in drain(client, 1_000)] == [(0, 0), (0, 1), *((1, n) for n in range(5))]
    world.leader.unavailable = set()
    assert drain(client, 4_000) == [(0, 2, 1), (0, 3, 1)]


@pytest.mark.parametrize("retries", [{}, {0: 2}])
def test_refused_acks_do_not_block_other_partitions(retries: dict[int, int]) -> None:
    world = GroupWorld(2)
    world.append(3)
    ledgers = [world.coordinator.ledger(partition) for partition in (0, 1)]
    ledgers[0].committed, ledgers[0].careful_until, ledgers[0].retries = 0, len(retries), retries
    ledgers[1].committed, ledgers[1].careful_until = 0, 3
    client = world.client()
    client.join()
    if retries:
        client.fail(client.take()[0], delay_ms=1_000)
        client.core.partitions[ZERO].redeliveries._cleared_suspects.clear()
    world.coordinator.busy_partitions = {0}
    assert drain(client, 1_500) == [(0, offset, 1) for offset in range(len(retries), 3)]
    world.append(3, 1)
    assert drain(client, 1_200) == [(1, offset, 1) for offset in range(3)]


def before_damage(mode: str, *, batches: int) -> tuple[GroupWorld, Client]:
    """Join a partition that has batches of two records, of which the second is damaged."""
    world = GroupWorld(group_mode=mode)
    for _ in range(batches):
        world.append(2)
    world.leader.damaged = {(0, 2)}
    client = world.client()
    client.join()
    return world, client


def test_damage_blocks_neither_earlier_retries_nor_records_after_a_reset() -> None:
    world, client = before_damage("shared", batches=3)
    first, second = client.take()
    client.ack(second)
    assert drain(client, 1_000) == []
    client.fail(first)
    assert drain(client, 7_000) == [(0, 0, 2)]
    for offset in (2, 3):
        world.coordinator.ledger().done(offset)
    assert drain(client, 7_000) == [(0, 4, 1), (0, 5, 1)]


@pytest.mark.parametrize(("mode", "again"), [("ordered", 0), ("shared", 1)])
def test_damage_is_raised_once_unless_leases_moved_the_reader_elsewhere(
    mode: str, again: int
) -> None:
    def raised() -> int:
        count = 0
        for _ in range(40):
            client.ack(*client.take())
            count += sum(one.take_error() is not None for one in (client.fetcher, client.ranges))
            world.run(300)
        return count

    world, client = before_damage(mode, batches=2)
    first, second = client.take()
    client.ack(second)
    assert raised() == 1, "however often it is retried"
    client.fail(first)
    assert raised() == again, "the earlier retry was read in between"


def test_leases_are_kept_twice_as_long_after_a_slow_fetch() -> None:
    world = GroupWorld(2, group_mode="shared")
    client = world.client()
    client.join()
    for partition, is_kept in ((0, False), (1, True)):
        world.silent = {partition}
        world.append(1, partition)
        assert drain(client, 3_000) == []
        assert bool(world.coordinator.ledger(partition).leased) == is_kept
        world.silent = set()
        assert drain(client, 300) == [(partition, 0, 1)]
