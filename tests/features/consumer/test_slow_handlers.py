"""A slow handler keeps its record. A hanging handler loses its record and is reported."""

import asyncio
import threading
import time

import pytest

from ringlog.client import Admin, Record
from tests.fixtures.clients import Clients, consumer_of, make_topic, read
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

SHORT_TIMEOUTS = {"retry_backoff_ms": 1, "retry_backoff_max_ms": 1, "ack_timeout_ms": 300}


def test_run_extends_the_ack_timeout_while_the_handler_works(address: str) -> None:
    """The handler outlasts the ack timeout, while a second member polls for records."""
    topic = make_topic(address, "slow-run", records=2)
    seen: list[tuple[int, int]] = []
    settings = {"group_id": topic, "group_mode": "shared", **SHORT_TIMEOUTS}
    consumer = consumer_of(address, topic, **settings)

    def handle(record: Record) -> None:
        seen.append((record.offset, record.attempt))
        time.sleep(0.6)

    running = threading.Thread(target=consumer.run, args=(handle,))
    with consumer_of(address, topic, **settings) as other:
        running.start()
        while consumer.committed(topic, 0) != 2:
            for record in other.poll(0.05):
                seen.append((record.offset, record.attempt))
                other.ack(record)
        consumer.close()
        running.join(WAIT_TIMEOUT_S)
    assert sorted(seen) == [(0, 1), (1, 1)]


def test_hanging_handler_loses_its_record_and_blocks_no_other(
    address: str,
) -> None:
    """The record is dead-lettered after 4 x `max_processing_ms`, so no second handler hangs."""
    topic = make_topic(address, "slow-hangs", records=5)
    settings = {"group_id": topic, "max_processing_ms": 200, **SHORT_TIMEOUTS}
    seen: list[tuple[int, int]] = []
    goes_on = threading.Event()
    with consumer_of(address, topic, **settings) as consumer:

        def handle(record: Record) -> None:
            seen.append((record.offset, record.attempt))
            if record.offset == 0:
                assert goes_on.wait(WAIT_TIMEOUT_S)
                assert not consumer.ack(record), "it comes too late"

        running = threading.Thread(target=consumer.run, args=(handle, 2))
        running.start()
        until(lambda: consumer.committed(topic, 0) == 5, "all records are committed")
        goes_on.set()
        consumer.close()
        running.join(WAIT_TIMEOUT_S)
    assert seen == [(offset, 1) for offset in range(5)]
    with Admin(address) as admin:
        (letter,) = admin.list_dead_letters(topic, topic)
    assert (letter.offset, letter.attempts) == (0, 1)
    assert letter.reason == "not acknowledged within 800 ms"


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_member_with_a_hanging_handler_is_reported_and_others_take_over(
    address: str, clients: Clients, mode: str
) -> None:
    """The record is dead-lettered, and the other member processes the rest."""
    topic = make_topic(address, f"slow-all-{mode}-{clients.kind}", records=40, partitions=4)
    settings = {"group_id": topic, "group_mode": mode, "max_processing_ms": 300}
    goes_on = threading.Event()

    def handle(record: Record) -> None:
        if record.value == b"5":
            assert goes_on.wait(WAIT_TIMEOUT_S)

    async def handle_in_loop(record: Record) -> None:
        while record.value == b"5" and not goes_on.is_set():
            await asyncio.sleep(0.01)

    members = [clients.consumer(address, topic, **settings) for _ in range(2)]
    handler = handle if clients.kind == "blocking" else handle_in_loop
    running = [
        threading.Thread(target=member.run, args=(handler,), daemon=True) for member in members
    ]
    for thread in running:
        thread.start()
    with Admin(address) as admin:
        until(lambda: "busy for more than 300 ms" in admin.describe_group(topic).why, "reported")
        until(lambda: admin.describe_group(topic).lag == 0, "all records are committed")
        (letter,) = admin.list_dead_letters(topic, topic)
        assert (letter.partition, letter.offset) == (1, 1)
        until(lambda: sorted(member.health().state for member in members) == ["ok", "stuck"])
        goes_on.set()
        until(lambda: admin.describe_group(topic).health == "ok", "the handler has returned")
    for member in members:
        member.close()
    for thread in running:
        thread.join(WAIT_TIMEOUT_S)


def test_extend_prolongs_the_ack_timeout_of_a_record(address: str) -> None:
    """A later record from the same poll does not time out while it waits."""
    topic = make_topic(address, "slow-extend", records=2)
    with consumer_of(address, topic, group_id=topic, **SHORT_TIMEOUTS) as consumer:
        first, second = read(consumer, 2)
        assert consumer.extend(first, 60_000)
        time.sleep(0.9)
        assert consumer.ack(first)
        assert consumer.ack(second)


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_slow_record_does_not_fail_other_records_of_its_poll(
    address: str, clients: Clients, mode: str
) -> None:
    """The record takes 2.5 times the ack timeout, and is the only one to fail."""
    topic = make_topic(address, f"slow-neighbours-{mode}-{clients.kind}", records=6)
    settings = {"group_id": topic, "group_mode": mode, "max_attempts": 1, "ack_timeout_ms": 1_000}
    seen: list[tuple[int, int, bool]] = []
    consumer = clients.consumer(address, topic, **settings)
    while consumer.committed(topic, 0) != 6:
        for record in consumer.poll(0.1):
            if record.offset == 1:
                time.sleep(2.5)
            seen.append((record.offset, record.attempt, consumer.ack(record)))
    consumer.close()
    healthy = [(offset, 1, True) for offset in (0, 2, 3, 4, 5)]
    assert sorted(seen) == sorted([*healthy, (1, 1, False)])
