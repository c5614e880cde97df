"""`retry_order`, including records that failed under an earlier owner of the partition."""

from collections.abc import Sequence

import pytest
from msgspec import structs

from ringlog.client.fetch.gaps import Lost
from ringlog.client.group.poison_isolation import BREAK_MS
from ringlog.client.record import Record
from tests.unit.client.group.consumer_world import FAR_S, World
from tests.unit.client.group.group_world import ZERO, Client, GroupWorld, joined


def next_owner(
    order: str,
    retries: dict[int, int],
    wait_ms: dict[int, int],
    *,
    careful_until: int = 0,
    log_start: int = 0,
) -> tuple[GroupWorld, Client]:
    """Join a group with ten unfinished records whose two keys alternate.

    `retries` maps each failed offset to its next attempt number.
    """
    world = GroupWorld(retry_order=order)
    world.leader.keys = 2
    ledger = world.coordinator.ledger()
    ledger.committed, ledger.careful_until, ledger.isolation_size = 0, careful_until, 4
    ledger.retries, ledger.wait_ms = retries, wait_ms
    world.append(10)
    world.leader.delete(0, log_start)
    client = world.client()
    client.join()
    return world, client


def read_all(client: Client, count: int = 10) -> list[int]:
    """Ack each record as it arrives, and return the offsets in delivery order."""
    seen: list[int] = []
    while len(seen) < count:
        client.world.run(100)
        records = client.take()
        seen += [one.offset for one in records]
        client.ack(*records)
        assert client.world.now_ms < 60_000, seen
    return seen


@pytest.mark.parametrize("careful_until", [0, 7])
def test_key_order_blocks_only_the_failed_key(careful_until: int) -> None:
    _, client = next_owner("key", {0: 2}, {0: 3_000}, careful_until=careful_until)
    seen = read_all(client)
    assert seen[:5] == [1, 3, 5, 7, 9]
    assert seen[5:] == [0, 2, 4, 6, 8]


def test_key_order_delivers_the_oldest_record_first_whichever_is_due_sooner() -> None:
    _, client = next_owner("key", {0: 4, 1: 2, 2: 2, 3: 2}, {0: 3_000, 1: 1_000})
    seen = read_all(client)
    assert [one for one in seen if one % 2 == 0] == [0, 2, 4, 6, 8]
    assert [one for one in seen if one % 2 == 1] == [1, 3, 5, 7, 9]
    assert seen.index(9) < seen.index(0)


@pytest.mark.parametrize("careful_until", [0, 7])
def test_block_order_makes_everything_wait_for_the_oldest_record(careful_until: int) -> None:
    _, client = next_owner("block", {2: 4, 3: 2, 4: 2}, {2: 3_000}, careful_until=careful_until)
    assert read_all(client) == list(range(10))


def test_record_deleted_by_retention_unblocks_its_key() -> None:
    _, client = next_owner("key", {0: 2, 4: 2}, {4: 1_000}, log_start=2)
    seen = read_all(client, 8)
    assert [one for one in seen if one % 2 == 0] == [2, 4, 6, 8]


@pytest.mark.parametrize(("order", "behind"), [("key", [4, 6, 8]), ("block", range(3, 10))])
def test_polled_record_that_overtook_a_failure_is_redelivered_after_it(
    world: World, order: str, behind: Sequence[int]
) -> None:
    """Its ack is refused because it was processed out of order."""
    world.coordinator.settings.retry_order = order
    log = world.broker.logs["t", 0]
    log[:] = [structs.replace(one, key=b"%d" % (one.offset % 2)) for one in log]
    with world.consumer() as consumer:
        records = consumer.poll(FAR_S)
        assert len(records) == 10
        assert consumer.ack(records[0])
        assert consumer.nack(records[2], delay_ms=0)
        refused = [one.offset for one in records[3:] if not consumer.ack(one)]
        assert refused == list(behind)
        assert consumer.ack(records[1])
        seen: list[tuple[int, int]] = []
        while len(seen) <= len(behind):
            for one in consumer.poll(FAR_S):
                seen.append((one.offset, one.attempt))
                assert consumer.ack(one)
    assert seen == [(2, 2), *((offset, 1) for offset in behind)]
    assert world.coordinator.ledger().committed == 10


@pytest.mark.parametrize("polls_between", [True, False])
def test_all_records_that_overtook_failures_of_two_keys_are_redelivered(
    world: World, *, polls_between: bool
) -> None:
    """The second rewind must not skip the records that the first one took back."""
    world.coordinator.settings.retry_order = "key"
    log = world.broker.logs["t", 0]
    log[:] = [structs.replace(one, key=b"%d" % (one.offset % 2)) for one in log]
    with world.consumer() as consumer:
        records = consumer.poll(FAR_S)
        assert len(records) == 10
        acked: list[int] = []
        for one in records[:2]:
            assert consumer.nack(one, delay_ms=0)
            for other in consumer.poll(0) if polls_between else ():
                assert consumer.ack(other)
                acked.append(other.offset)
        while len(acked) < 10:
            for one in consumer.poll(FAR_S):
                assert consumer.ack(one)
                acked.append(one.offset)
    assert [one for one in acked if one % 2] == [1, 3, 5, 7, 9]
    assert [one for one in acked if not one % 2] == [0, 2, 4, 6, 8]


def test_rejected_record_blocks_nothing_in_its_poll_batch(world: World) -> None:
    world.coordinator.settings.retry_order = "block"
    with world.consumer() as consumer:
        first, *others = consumer.poll(FAR_S)
        assert consumer.reject(first)
        assert all(consumer.ack(one) for one in others)
    ledger = world.coordinator.ledger()
    assert (ledger.committed, ledger.parked) == (10, [0])


@pytest.mark.parametrize("order", ["continue", "key", "block"])
def test_deleted_retry_is_reported_lost_once(order: str) -> None:
    _, client = next_owner(order, {0: 2}, {}, log_start=1)
    assert read_all(client, 9) == list(range(1, 10))
    assert [*client.fetcher.lost, *client.ranges.lost] == [(("t", 0), 0, 1)]


@pytest.mark.parametrize("order", ["key", "block"])
@pytest.mark.parametrize("is_taken_out", [False, True])
def test_due_retry_yields_to_an_older_failure(order: str, *, is_taken_out: bool) -> None:
    world, client = joined(0, retry_order=order)
    world.leader.keys = 1
    world.append(2)
    first, second = client.take()
    client.fail(second)
    client.handle_events()
    world.run(600)
    if is_taken_out:
        client.fill()
    client.fail(first)
    assert client.later(100) == []
    world.run(500)
    (again,) = client.take()
    client.ack(again)
    assert (again.offset, client.later(100)) == (0, [(1, 2)])


def test_keys_are_looked_up_while_another_partition_is_isolating() -> None:
    world = GroupWorld(2, retry_order="key")
    world.leader.keys = 2
    for partition in (0, 1):
        ledger = world.coordinator.ledger(partition)
        ledger.committed, ledger.careful_until = 0, 20
        world.append(20, partition)
    world.coordinator.ledger(1).retries = {0: 2}
    client = world.client()
    client.join()
    seen = []
    for _ in range(8):
        if not (records := client.take()):
            world.run(BREAK_MS)
        (record,) = records or client.take()
        seen.append(record.partition)
        world.run(700)
        client.ack(record)
    assert seen.count(1) >= 3


def test_key_queues_are_released_when_retry_order_changes() -> None:
    world, client = next_owner("key", {0: 2}, {0: 50_000})
    assert read_all(client, 5) == [1, 3, 5, 7, 9]
    client.member.group_settings = world.coordinator.settings = structs.replace(
        world.coordinator.settings, retry_order="continue"
    )
    assert read_all(client, 4) == [2, 4, 6, 8]


def prefetched_after_a_failure(order: str, keys: int) -> tuple[Client, list[Record]]:
    """Fail the first of ten records while the others are prefetched."""
    world = GroupWorld(retry_order=order)
    world.leader.keys = keys
    world.append(10)
    world.append(10)
    client = world.client()
    client.join()
    (first,) = client.take(1)
    client.fill(9)
    prefetched = client.prefetched.waiting
    client.fail(first)
    return client, prefetched


def test_key_order_failure_leaves_prefetched_records_of_other_keys_alone() -> None:
    client, prefetched = prefetched_after_a_failure("key", 10)
    assert not client.core.has_events
    assert client.prefetched.waiting == prefetched
    assert client.offsets() == list(range(11, 20))


def test_key_order_failure_removes_only_the_prefetched_records_of_its_key() -> None:
    client, _ = prefetched_after_a_failure("key", 9)
    assert client.core.take_notice(client.prefetched) is None
    assert [one.offset for one in client.prefetched.waiting] == list(range(1, 9))
    assert client.offsets(1) == [10]


def test_records_taken_back_for_a_failure_are_not_refetched() -> None:
    client, _ = prefetched_after_a_failure("block", 9)
    client.core.needs_wakeup = False
    assert client.core.take_notice(client.prefetched) is None
    assert client.core.needs_wakeup
    assert (client.prefetched.waiting, client.fetcher.states[ZERO].fetch_from) == ([], 20)
    assert client.offsets(9) == []


def test_records_taken_back_and_then_deleted_are_reported_lost() -> None:
    world, client = joined(10)
    world.append(10)
    first, second = client.take(2)
    client.fill(7)
    world.leader.delete(0, 6)
    world.coordinator.ledger().committed = 6
    client.ack(first, second)
    world.run(100)
    client.core.take_backs.take_back(client.prefetched.drop({ZERO}))
    world.run()
    assert client.fetcher.lost == [Lost(ZERO, 2, 6)]
    assert client.offsets(1) == [6]
