"""A stopped partition uses no buffer space, and resumes when the cause is gone."""

from ringlog.client.group.acks.ack_outbox import PROGRESS_CHECK_MS
from tests.unit.client.group.group_world import ZERO, GroupWorld, joined


def test_a_paused_partition_is_not_fetched() -> None:
    world, client = joined(0)
    client.core.paused.add(ZERO)
    world.append(3)  # completes the waiting fetch
    world.append(3)
    assert client.fetcher.states[ZERO].fetch_from == 3
    client.core.paused.clear()
    assert client.offsets() == list(range(6))


def test_full_partition_delivers_only_its_gaps_and_polls_until_there_is_space() -> None:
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
    assert (client.core.next_deadline_ms(world.now_ms) or 2**62) <= world.now_ms + PROGRESS_CHECK_MS
    world.coordinator.full.clear()
    assert client.later(PROGRESS_CHECK_MS) == [(4, 1), (5, 1)]


def test_shared_mode_finds_the_initial_offset_without_fetching() -> None:
    world = GroupWorld(group_mode="shared")
    world.append(3)
    client = world.client()
    client.join()
    assert client.core.partitions[ZERO].is_initialized
    assert client.fetcher._batch_bytes == 0


def test_read_ahead_stops_during_isolation_and_resumes_after() -> None:
    world = GroupWorld()
    for _ in range(30):
        world.append(10)
    ledger = world.coordinator.ledger()
    ledger.committed, ledger.careful_until = 0, 1
    client = world.client()
    client.join()
    chunks = client.fetcher.states[ZERO].chunks
    assert len(chunks) == 1
    assert client.offsets() == [0]
    assert len(chunks) == 2, "although that record is unacknowledged"
