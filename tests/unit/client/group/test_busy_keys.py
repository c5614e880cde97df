"""The limits on records that wait for a busy key. Here all records have the same key."""

from ringlog.client.fetch.deferred import RECORD_BYTES
from ringlog.client.group import busy_keys
from ringlog.client.protocol.groups import NACK
from tests.unit.client.group.group_world import joined


def busy_member(partitions, room=10_000):
    world, client = joined(0, partitions)
    world.leader.keys = 1
    client.prefetched.review = client.core.review_busy_keys
    client.prefetched.max_deferred_bytes = room * RECORD_BYTES
    return world, client


def next_job(client, before=None):
    if before is not None:
        client.prefetched.done(before)
    return client.core.dispatcher.next_call(0, lambda _: True)


def arrive(world, client, count, partition=0):
    """Append records, and offer them to a free handler."""
    world.append(count, partition)
    world.run(50)
    client.fill()
    return next_job(client)


def test_partition_stops_at_half_of_the_memory_and_continues_when_a_tenth_is_free():
    world, client = busy_member(2, room=200)
    job = arrive(world, client, 1)
    for _ in range(11):
        arrive(world, client, 10)
    assert len(client.prefetched.waiting) == 100
    for _ in range(11):
        assert client.core.busy_keys.why.startswith("t-0: ")
        job = next_job(client, job)
        world.run(50)
    assert client.offsets() == list(range(101, 111))


def test_records_that_arrive_alone_are_limited(monkeypatch):
    monkeypatch.setattr(busy_keys, "MAX_BLOCKS", 150)
    world, client = busy_member(1)
    for _ in range(160):
        arrive(world, client, 1)
    assert len(client.prefetched.waiting) == 149


def test_many_partitions_that_exceed_their_shares_are_limited_together():
    world, client = busy_member(8, room=100)
    arrive(world, client, 1)
    for partition in range(8):
        arrive(world, client, 50, partition)
    assert len(client.prefetched.waiting) - len(client.prefetched) == 150


def test_waiting_threads_are_woken_when_the_full_queue_has_room_again():
    world, client = busy_member(8, room=100)
    arrive(world, client, 1)
    for partition in range(8):
        arrive(world, client, 50, partition)
    client.core.take_wakeup()
    client.core.review_busy_keys()
    assert client.prefetched.is_full
    assert not client.core.take_wakeup()
    client.prefetched.max_deferred_bytes *= 10
    client.core.review_busy_keys()
    assert client.core.take_wakeup()


def test_a_retry_waits_while_its_partition_uses_all_of_the_memory():
    world, client = busy_member(1, room=100)
    failed = arrive(world, client, 1)
    arrive(world, client, 105)
    assert client.core.in_flight.fail(failed.record, NACK, 0, "try again")
    job = next_job(client, failed)
    world.run(500)
    client.fill()
    assert not client.prefetched
    for _ in range(10):
        job = next_job(client, job)
    world.run(500)
    assert client.offsets() == [0]
