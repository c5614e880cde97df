"""A key whose handler is slow delays neither other partitions nor, within limits, other keys."""

import asyncio
import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from ringlog.client import BatchProducer, RetryLater
from ringlog.client.group.busy_keys import MAX_RANGES, SHORT_READ_AHEAD
from ringlog.client.group.redelivery.schedule import MAX_DEFERRED
from ringlog.tools.cli import main
from tests.fixtures.consumer_group import (
    GROUP,
    TIMEOUT_S,
    TOPIC,
    broker_with_topic,
    member,
    read,
    wait_for_group,
)
from tests.fixtures.waiting import until

BUSY = b"importer"
KINDS = {
    "continue": {"retry_order": "continue"},
    "key": {"retry_order": "key"},
    "block": {"retry_order": "block"},
    "shared": {"group_mode": "shared"},
}


class Handlers:
    """The busy key's handler waits until it is released."""

    def __init__(self):
        self.release = threading.Event()
        self.busy = []
        self.others = []

    def blocking(self, record):
        if record.key == BUSY:
            self.release.wait(TIMEOUT_S)
        (self.busy if record.key == BUSY else self.others).append(record.offset)

    async def asyncio(self, record):
        if record.key == BUSY and not self.release.is_set():
            await asyncio.to_thread(self.release.wait, TIMEOUT_S)
        self.blocking(record)

    def finish(self, offsets):
        self.release.set()
        until(lambda: len(self.busy) >= len(offsets), lambda: len(self.busy))
        assert self.busy == list(offsets)


@contextlib.contextmanager
def running(consumer, kind="blocking"):
    handlers = Handlers()
    with ThreadPoolExecutor(1) as pool, consumer:
        run = pool.submit(consumer.run, getattr(handlers, kind), 4)
        try:
            yield handlers
        finally:
            handlers.release.set()
    run.result()


def send(address, keys, partition=0, value=b"row"):
    with BatchProducer(address, raise_on_failure=True) as producer:
        for key in keys:
            producer.send(TOPIC, value, key, partition=partition)


def wait_until_named(consumer):
    until(lambda: consumer.health().why.startswith("orders-0: "), consumer.health)


@pytest.mark.parametrize("kind", ["continue", "key", "shared"])
def test_other_keys_pass_thousands_of_records_in_their_partition(tmp_path, clients, kind):
    with broker_with_topic(tmp_path) as address:
        send(address, [BUSY] * 4000 + [b"a", b"b"])
        consumer = clients.consumer(address, TOPIC, group_id=GROUP, **KINDS[kind])
        with running(consumer, clients.kind) as handlers:
            until(lambda: len(handlers.others) == 2)
            handlers.finish(range(4000))


@pytest.mark.parametrize("kind", KINDS)
def test_large_values_stop_only_their_own_partition(tmp_path, clients, kind):
    with broker_with_topic(tmp_path, partitions=2) as address:
        send(address, [BUSY] * 80 + [b"behind"], value=bytes(100_000))
        settings = {"group_id": GROUP, "buffer_memory": 1_000_000, **KINDS[kind]}
        consumer = clients.consumer(address, TOPIC, **settings)
        with running(consumer, clients.kind) as handlers:
            wait_until_named(consumer)
            send(address, [b"a", b"b"] * 15, partition=1, value=bytes(100_000))
            until(lambda: len(handlers.others) >= 30, consumer.health)
            assert sorted(handlers.others) == list(range(30))
            handlers.finish(range(80))
            until(lambda: 80 in handlers.others and not consumer.health().why)


@pytest.mark.parametrize("kind", ["continue", "shared"])
def test_gaps_between_acks_leave_the_group_healthy_and_the_partition_named(tmp_path, capfd, kind):
    pairs = 2 * MAX_RANGES + 500
    with broker_with_topic(tmp_path, partitions=2) as address:
        send(address, [BUSY, None] * pairs)
        consumer = member(address, **KINDS[kind])
        with running(consumer) as handlers:
            group = wait_for_group(address, lambda group: "orders-0" in group.why)
            assert (group.health, consumer.health().state) == ("ok", "ok")
            assert main(["group", "describe", GROUP, "-b", address]) == 0
            assert "orders-0: so many records wait for a busy key" in capfd.readouterr().err
            send(address, [b"a"], partition=1)
            wait_for_group(address, lambda group: group.partitions[1].committed == 1)
            handlers.finish(range(0, 2 * pairs, 2))


def test_records_behind_a_retry_stop_only_their_own_partition(tmp_path):
    def handle(record):
        if record.key == BUSY:
            raise RetryLater(delay_ms=600_000)

    with broker_with_topic(tmp_path, partitions=2) as address, ThreadPoolExecutor(1) as pool:
        send(address, [BUSY] * (MAX_DEFERRED + 1000))
        with member(address, retry_order="key") as consumer:
            run = pool.submit(consumer.run, handle, 4)
            wait_for_group(address, lambda group: "orders-0" in group.why)
            wait_until_named(consumer)
            send(address, [b"a"], partition=1)
            wait_for_group(address, lambda group: group.partitions[1].committed == 1)
        run.result()


def test_a_second_shared_member_gets_records_that_the_first_had_read_ahead(tmp_path):
    with broker_with_topic(tmp_path) as address:
        send(address, [BUSY] * 5 * SHORT_READ_AHEAD + [b"a"])
        with running(member(address, group_mode="shared")) as handlers:
            until(lambda: handlers.others)
            with member(address) as second:
                assert read(second, bool)[0].attempt == 1


def test_waiting_records_do_not_time_out_and_until_end_waits_for_them(tmp_path):
    seen = []

    def handle(record):
        if record.offset == 0:
            threading.Event().wait(1.5)
        seen.append((record.offset, record.attempt))

    with broker_with_topic(tmp_path) as address:
        send(address, [BUSY] * 3000)
        with member(address, ack_timeout_ms=1000, buffer_memory=500_000) as consumer:
            consumer.run(handle, 4, until_end=True)
    assert seen == [(offset, 1) for offset in range(3000)]


def test_a_key_that_fills_the_buffer_keeps_its_order_in_one_shared_member(tmp_path):
    offsets = []

    def handle(record):
        time.sleep(0.0005)  # slower than the leases arrive
        offsets.append(record.offset)

    with broker_with_topic(tmp_path, partitions=2) as address:
        send(address, [BUSY] * 2000, value=bytes(20_000))
        with member(address, group_mode="shared", buffer_memory=1_000_000) as consumer:
            consumer.run(handle, 4, until_end=True)
    assert offsets == list(range(2000))
