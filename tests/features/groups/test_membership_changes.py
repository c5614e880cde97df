"""The effect on a group of members that join, leave, expire or crash."""

import asyncio
import gc
import re
import threading
import time
import uuid
from contextlib import ExitStack

import pytest

from ringlog.client import Admin, AsyncConsumer, Consumer, TopicPartition
from ringlog.client.errors import FencedMember, UnknownMember
from tests.fixtures.clients import Clients, consumer_of, fill, make_topic, read
from tests.fixtures.cutting_proxy import CuttingProxy
from tests.fixtures.waiting import until

SHORT_TIMEOUTS = {"session_timeout_ms": 1_000, "retry_backoff_ms": 1, "retry_backoff_max_ms": 1}


def test_members_keep_consuming_while_others_join(address: str) -> None:
    """Polls and commits succeed during three joins, and only the moved partitions are revoked."""
    topic = make_topic(address, "joins", partitions=4)
    lost: list[TopicPartition] = []
    seen: list[tuple[int, int]] = []
    with ExitStack() as stack:
        members: list[Consumer] = []

        def work() -> None:
            """Poll and commit once with each member. Neither call may fail."""
            for member in members:
                records = member.poll(0.01)
                for record in records:
                    seen.append((record.partition, record.offset))
                    assert record.attempt == 1
                member.commit(records)

        for _ in range(4):
            member = stack.enter_context(consumer_of(address, group_id=topic))
            member.subscribe(topic, on_revoke=lost.extend)
            members.append(member)

            def is_settled() -> bool:
                fill(address, topic, 4, partitions=4)
                work()
                return sorted(len(one.assignment) for one in members) == SHARES[len(members)]

            until(is_settled, "each member has its share")
        assert len(lost) == 2 + 1 + 1, "what those who joined got, and no other"
    assert len(seen) == len(set(seen)), "each record once"


SHARES = {1: [4], 2: [2, 2], 3: [1, 1, 2], 4: [1, 1, 1, 1]}


def read_and_ack(consumer: Consumer, count: int) -> list[tuple[bytes | None, int]]:
    """Read and ack `count` records one at a time, and return their (value, attempt) pairs."""
    done = []
    for _ in range(count):
        (record,) = read(consumer, 1)
        consumer.ack(record)
        done.append((record.value, record.attempt))
    return done


def test_expired_member_is_fenced_and_cannot_change_group_state(
    address: str, proxy: CuttingProxy, clients: Clients
) -> None:
    """Its records move to another member, and its late commits and nacks have no effect."""
    topic = make_topic(address, f"expired-{clients.kind}", records=3)
    settings = {"group_id": topic, **SHORT_TIMEOUTS}
    with clients.consumer(proxy.address, topic, **settings) as away:
        held = read(away, 3)
        proxy.pause()
        with consumer_of(address, topic, **settings) as owner:
            # It is unknown which record stopped the member, so the first one counts an attempt.
            assert read_and_ack(owner, 3) == [(b"0", 2), (b"1", 1), (b"2", 1)]
            owner.commit()
            proxy.restore()
            with pytest.raises((FencedMember, UnknownMember)) as caught:
                away.commit({TopicPartition(topic, 0): 1})
            assert re.search(
                "is no longer assigned to this member: member .* left or its session expired"
                "|member .* \\(epoch .*\\) does not own .*; its owner is member "
                "|is not in the group: it left or its session expired",
                caught.value.cause,
            ), caught.value
            for record in held:
                away.nack(record, reason="too late")
            away.close()
            assert owner.committed(topic, 0) == 3
            assert owner.assignment == {TopicPartition(topic, 0)}
            assert owner.poll(0.1) == [], "nothing comes again"


def test_dead_members_do_not_block_the_group(address: str, proxy: CuttingProxy) -> None:
    """The records that they had in flight are redelivered too."""
    topic = make_topic(address, "dead", partitions=6)
    settings = {"group_id": topic, **SHORT_TIMEOUTS}
    dead = [consumer_of(proxy.address, topic, **settings) for _ in range(3)]

    def share_it() -> bool:
        for one in dead:
            one.poll(0)
        return [len(one.assignment) for one in dead] == [2, 2, 2]

    until(share_it, "the partitions are balanced")
    fill(address, topic, 6, partitions=6)
    for one in dead:
        read(one, 2)
    proxy.refuse()
    proxy.cut()
    with consumer_of(address, topic, **settings) as left, Admin(address) as admin:
        assert {value for value, _ in read_and_ack(left, 6)} == {b"%d" % one for one in range(6)}
        until(lambda: len(admin.describe_group(topic).members) == 1)
    for one in dead:
        one.close(0)


def test_member_whose_polling_thread_died_does_not_block_the_group(address: str) -> None:
    """The process is still alive, and its I/O thread keeps sending heartbeats."""
    topic = make_topic(address, "dead-thread", records=3)
    settings = {"group_id": topic, "ack_timeout_ms": 500, **SHORT_TIMEOUTS}
    left_alone = consumer_of(address, topic, **settings)

    def work() -> None:
        for record in left_alone:
            if record.value == b"1":
                return  # end the thread, as an uncaught exception would
            left_alone.ack(record)

    worker = threading.Thread(target=work, name="worker")
    worker.start()
    worker.join()
    with consumer_of(address, topic, **settings) as other:
        assert sorted(read_and_ack(other, 2)) == [(b"1", 2), (b"2", 1)]
        health = left_alone.health()
        assert (health.state, "'worker' polled last" in health.why) == ("stuck", True)
        fill(address, topic, 1)
        other.close()
        assert [record.value for record in read(left_alone, 1)] == [b"0"], "it is back"
    left_alone.close()


def test_member_whose_polling_task_ended_does_not_block_the_group(address: str) -> None:
    topic = make_topic(address, f"ended-task-{uuid.uuid4().hex}", records=3)
    settings = {"group_id": topic, "ack_timeout_ms": 500, "max_processing_ms": 1_000}

    async def take_one(consumer: AsyncConsumer) -> bytes:
        record = await anext(aiter(consumer))
        consumer.ack(record)
        return record.value

    def take_over() -> list[tuple[bytes, int]]:
        with consumer_of(address, topic, **settings) as other:
            return read_and_ack(other, 2)

    async def main() -> None:
        async with AsyncConsumer(topic, bootstrap_servers=address, **settings) as left_alone:
            assert await asyncio.create_task(take_one(left_alone)) == b"0"
            assert await asyncio.to_thread(take_over) == [(b"1", 1), (b"2", 1)]
            assert "task that polled last has ended" in left_alone.health().why
            await asyncio.to_thread(fill, address, topic, 1)
            assert await left_alone.lag() == {(topic, 0): 1}
            assert await asyncio.wait_for(take_one(left_alone), 30) == b"0", "it is back"

    asyncio.run(main())


def test_member_that_polls_in_short_tasks_stays_beyond_the_ack_timeout(address: str) -> None:
    topic = make_topic(address, f"short-tasks-{uuid.uuid4().hex}", records=1)

    async def main() -> None:
        settings = {"group_id": topic, "ack_timeout_ms": 300}
        async with AsyncConsumer(topic, bootstrap_servers=address, **settings) as consumer:
            (record,) = await asyncio.create_task(consumer.poll(30))
            consumer.ack(record)
            await asyncio.sleep(1.5)
            assert await consumer.commit({(topic, 0): 1}) == []
            assert consumer.health().state == "ok"

    asyncio.run(main())


def drop_and_collect(references: list[Consumer], warned: pytest.WarningsRecorder) -> None:
    def is_collected() -> bool:
        gc.collect()  # does nothing while another thread is collecting
        return len(warned) > 0

    references.clear()
    until(is_collected, "the consumer is collected")


def test_garbage_collected_member_leaves_the_group(address: str) -> None:
    """Session expiry would not help here, because the I/O thread keeps the session alive."""
    topic = make_topic(address, "collected", records=1)
    settings = {"group_id": topic, "session_timeout_ms": 60_000}
    references = [consumer_of(address, topic, **settings)]
    read(references[0], 1)
    with pytest.warns(ResourceWarning, match="was not closed") as warned:
        drop_and_collect(references, warned)
    begun = time.monotonic()
    with consumer_of(address, topic, **settings) as other:
        assert read_and_ack(other, 1) == [(b"0", 1)]
    assert time.monotonic() - begun < 50


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_new_group_has_offsets_even_if_its_first_member_closes_immediately(
    address: str, clients: Clients, mode: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ringlog.client.consumer.group_operations.INITIAL_OFFSETS_WAIT_MS", 30_000)
    topic = make_topic(address, f"at-once-{clients.kind}-{mode}", records=6, partitions=3)
    member = clients.consumer(address, group_id=topic, group_mode=mode)
    member.subscribe(topic)
    member.close()
    with Admin(address) as admin:
        assert admin.describe_group(topic).lag == 6
