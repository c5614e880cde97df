"""What stands still takes no room, and goes on when its reason has ended."""

from ringlog.client.group.assigned_partition import LOOK_MS
from tests.unit.client.group.group_world import ZERO, GroupWorld, joined


def test_a_paused_partition_is_not_fetched() -> None:
    world, client = joined(0)
    client.core.paused.add(ZERO)
    world.append(3)  # the fetch that waited
    world.append(3)
    assert client.fetcher.slots[ZERO].fetch_from == 3
    client.core.paused.clear()
    assert client.offsets() == list(range(6))


def test_a_full_ledger_gets_what_it_waits_for_and_is_asked_until_it_has_room() -> None:
    world = GroupWorld()
    world.append(4)
    ledger = world.coordinator.ledger()
    ledger.committed, ledger.settled = 0, {1, 2, 3}
    world.coordinator.full.add(("t", 0))
    client = world.client()
    client.join()
    (oldest,) = client.take()
    client.ack(oldest)
    world.append(2)
    assert client.later(1_000) == []
    assert (client.core.next_deadline_ms(world.now_ms) or 2**62) <= world.now_ms + LOOK_MS
    world.coordinator.full.clear()
    assert client.later(LOOK_MS) == [(4, 1), (5, 1)]


def test_in_mode_shared_nothing_is_fetched_to_find_the_beginning() -> None:
    world = GroupWorld(group_mode="shared")
    world.append(3)
    client = world.client()
    client.join()
    assert client.core.holdings[ZERO].begun
    assert client.fetcher._batch_bytes == 0


def test_among_lots_nothing_is_read_ahead_and_behind_them_again() -> None:
    world = GroupWorld()
    for _ in range(30):
        world.append(10)
    ledger = world.coordinator.ledger()
    ledger.committed, ledger.careful_until = 0, 1
    client = world.client()
    client.join()
    chunks = client.fetcher.slots[ZERO].chunks
    assert len(chunks) == 1
    assert client.offsets() == [0]
    assert len(chunks) == 2, "though that record is not settled"
