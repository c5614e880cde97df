"""Row 5: a handler that takes long keeps its record; one that hangs gives it up, and is counted."""

import asyncio
import threading
import time

import pytest

from ringlog.client import Admin, Record
from tests.fixtures.clients import Clients, consumer_of, make_topic, read
from tests.fixtures.waiting import PATIENCE_S, until

SOON = {"retry_backoff_ms": 1, "retry_backoff_max_ms": 1, "ack_timeout_ms": 300}


def test_c05_run_keeps_a_record_for_as_long_as_its_handler_works(address: str) -> None:
    """The handler takes six times the ack timeout, and a second member stands by."""
    topic = make_topic(address, "c05-run", records=2)
    seen: list[tuple[int, int]] = []
    settings = {"group_id": topic, "group_mode": "shared", **SOON}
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
        running.join(PATIENCE_S)
    assert sorted(seen) == [(0, 1), (1, 1)]


def test_c05_a_handler_that_hangs_gives_its_record_up_and_holds_up_nobody_else(
    address: str,
) -> None:
    """`max_processing_ms` is the cap, four times: no second handler hangs in the record."""
    topic = make_topic(address, "c05-hangs", records=5)
    settings = {"group_id": topic, "max_processing_ms": 200, **SOON}
    seen: list[tuple[int, int]] = []
    goes_on = threading.Event()
    with consumer_of(address, topic, **settings) as consumer:

        def handle(record: Record) -> None:
            seen.append((record.offset, record.attempt))
            if record.offset == 0:
                assert goes_on.wait(PATIENCE_S)
                assert not consumer.ack(record), "it comes too late"

        running = threading.Thread(target=consumer.run, args=(handle, 2))
        running.start()
        until(lambda: consumer.committed(topic, 0) == 5, "all others are done, and it is parked")
        goes_on.set()
        consumer.close()
        running.join(PATIENCE_S)
    assert seen == [(offset, 1) for offset in range(5)]
    with Admin(address) as admin:
        (letter,) = admin.list_dead_letters(topic, topic)
    assert (letter.offset, letter.attempts) == (0, 1)
    assert letter.reason == "no verdict within 800 ms"


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_c05_where_the_only_handler_hangs_others_get_on_and_everybody_is_told(
    address: str, clients: Clients, mode: str
) -> None:
    """Its record goes to the dead letters, the other member has the rest."""
    topic = make_topic(address, f"c05-all-{mode}-{clients.kind}", records=40, partitions=4)
    settings = {"group_id": topic, "group_mode": mode, "max_processing_ms": 300}
    goes_on = threading.Event()

    def handle(record: Record) -> None:
        if record.value == b"5":
            assert goes_on.wait(PATIENCE_S)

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
        until(lambda: "busy for more than 300 ms" in admin.describe_group(topic).why, "told")
        until(lambda: admin.describe_group(topic).lag == 0, "all others are done")
        (letter,) = admin.list_dead_letters(topic, topic)
        assert (letter.partition, letter.offset) == (1, 1)
        assert sorted(member.health().state for member in members) == ["ok", "stuck"]
        goes_on.set()
        until(lambda: admin.describe_group(topic).health == "ok", "it has ended")
    for member in members:
        member.close()
    for thread in running:
        thread.join(PATIENCE_S)


def test_c05_by_hand_a_record_may_be_extended(address: str) -> None:
    """Those that came with it wait: nobody works on them meanwhile."""
    topic = make_topic(address, "c05-extend", records=2)
    with consumer_of(address, topic, group_id=topic, **SOON) as consumer:
        first, second = read(consumer, 2)
        assert consumer.extend(first, 60_000)
        time.sleep(0.9)
        assert consumer.ack(first)
        assert consumer.ack(second)


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_c05_a_slow_record_costs_its_neighbours_nothing(
    address: str, clients: Clients, mode: str
) -> None:
    """It takes two and a half times the ack timeout, and goes to the dead letters alone."""
    topic = make_topic(address, f"c05-neighbours-{mode}-{clients.kind}", records=6)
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
