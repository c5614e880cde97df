"""What one record costs a client, in counts that do not depend on the machine's speed.

Each limit applies to the cheapest of several records, because background work can fall into any.
"""

import asyncio
import queue
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from ringlog.client import Admin, AsyncBatchProducer, AsyncConsumer, BatchProducer, Consumer
from ringlog.client.consumer.shared_consumer import SharedConsumer
from ringlog.client.fetch import io_driver
from ringlog.client.group import io_driver as group_driver
from ringlog.client.group import member
from ringlog.client.network.shared_io import SharedIo
from ringlog.client.producer.sending import lone_sender
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

RECORD = ("t", b"value", b"key", {"trace": "1"})
RECORDS = 10


class Calls:
    """Records the client's Python and socket calls, in this thread and those started later."""

    def __init__(self):
        self.python, self.sockets, self.threads = [], [], set()

    def __enter__(self):
        threading.setprofile(self._note)
        sys.setprofile(self._note)
        return self

    def __exit__(self, *_):
        sys.setprofile(None)
        threading.setprofile(None)

    def _note(self, frame, event, function):
        if not frame.f_globals.get("__name__", "").startswith("ringlog.client"):
            return
        if event == "call":
            self.python.append(frame.f_code.co_qualname)
            self.threads.add(threading.get_ident())
        elif event == "c_call" and function.__qualname__.startswith(("socket.", "poll.")):
            self.sockets.append(function.__name__)

    def take(self):
        taken = self.python, self.sockets, self.threads
        self.__init__()
        return taken


@pytest.fixture
def address(broker):
    with Admin(broker.address) as admin:
        admin.create_topic("t")
    return broker.address


@pytest.mark.parametrize("kind", [InProcessBroker, SecuredBroker])
@pytest.mark.own_process
def test_a_paced_send_stays_on_its_thread(kind, tmp_path, monkeypatch):
    monkeypatch.setattr(lone_sender, "TIMEOUT_MS", 20_000)
    costs = []
    with kind(tmp_path) as broker:
        key = getattr(broker, "admin_key", None)
        with Admin(broker.address, credentials=key) as admin:
            admin.create_topic("t")
        with Calls() as calls, BatchProducer(broker.address, credentials=key) as producer:
            for _ in range(RECORDS):
                threading.Event().wait(0.015)
                producer.send_and_wait(*RECORD, timeout=WAIT_TIMEOUT_S)
                costs.append(calls.take())
    python, sockets, threads = min(costs, key=lambda cost: len(cost[0]))
    assert len(python) <= 85
    assert len(sockets) + python.count("is_readable") <= (0 if key else 3)
    assert threads == {threading.get_ident()}


@pytest.mark.own_process
def test_an_asyncio_send_needs_no_iteration(address, monkeypatch):
    monkeypatch.setattr(lone_sender, "TIMEOUT_MS", 20_000)

    async def costs():
        async with AsyncBatchProducer(address) as producer:
            found = []
            with Calls() as calls:
                for _ in range(RECORDS):
                    await asyncio.sleep(0.015)
                    await producer.send_and_wait(*RECORD, timeout=WAIT_TIMEOUT_S)
                    found.append(calls.take()[0])
            return found

    python = min(asyncio.run(costs()), key=len)
    assert len(python) <= 125
    assert "AsyncClient._run_iteration" not in python


def consume_blocking(settings, on_record):
    with Consumer("t", **settings) as consumer:
        for _ in range(RECORDS):
            on_record(consumer.poll(WAIT_TIMEOUT_S))


def consume_shared(settings, on_record):
    changes = queue.SimpleQueue()
    with SharedConsumer(SharedIo(), lambda: changes.put(None), **settings) as consumer:
        consumer.subscribe(["t"])
        for _ in range(RECORDS):
            while not (records := consumer.poll(0)):
                changes.get(timeout=WAIT_TIMEOUT_S)
            on_record(records)


def consume_asyncio(settings, on_record):
    async def consume():
        async with AsyncConsumer("t", **settings) as consumer:
            for _ in range(RECORDS):
                on_record(await consumer.poll(WAIT_TIMEOUT_S))

    asyncio.run(consume())


@pytest.mark.parametrize("group_id", [None, "g"])
@pytest.mark.parametrize("consume", [consume_blocking, consume_shared, consume_asyncio])
@pytest.mark.own_process
def test_a_record_is_delivered_before_the_bookkeeping(address, consume, group_id, monkeypatch):
    monkeypatch.setattr(io_driver, "HANDOVER_MS", 600_000)  # so only the next poll can end it
    settings = {"bootstrap_servers": address, "group_id": group_id, "auto_offset_reset": "earliest"}
    delivered = queue.SimpleQueue()
    costs = []
    with BatchProducer(address) as producer, ThreadPoolExecutor(1) as pool:
        producer.send(*RECORD).result()
        with Calls() as calls:
            sys.setprofile(None)  # count only the consumer's threads
            done = pool.submit(consume, settings, lambda got: delivered.put((got, calls.take()[0])))
            for offset in range(RECORDS):
                (record,), python = delivered.get(timeout=WAIT_TIMEOUT_S)
                assert record.offset == offset
                costs.append(python[python.index("Fetcher._on_data") :])
                producer.send(*RECORD).result()
            done.result()
    python = min(costs, key=len)
    assert not {"Fetcher.build_requests", "GroupCore.step"} & set(python)
    # Only Python 3.14 needs that method (see `signal_safe`).
    assert len(python) - python.count("_NativeRLock.__enter__") <= 180, " ".join(python)


@pytest.mark.own_process
def test_fetching_continues_while_the_application_is_busy(address):
    with BatchProducer(address) as producer:
        producer.send(*RECORD).result()
        settings = {"bootstrap_servers": address, "auto_offset_reset": "earliest"}
        with Calls() as calls, Consumer("t", **settings) as consumer:
            assert consumer.poll(WAIT_TIMEOUT_S)
            calls.take()
            producer.send(*RECORD).result()
            until(lambda: "Fetcher._on_data" in calls.python)


@pytest.mark.own_process
def test_taking_leased_records_does_not_wake_a_lingering_member(address, monkeypatch):
    monkeypatch.setattr(io_driver, "HANDOVER_BYTES", 0)  # a handover would hide the wake-up
    settings = {"group_id": "g", "group_mode": "shared", "lease_linger_ms": 200}
    wakeups = []
    with (
        BatchProducer(address, linger_ms=60_000) as producer,
        Consumer("t", bootstrap_servers=address, **settings) as consumer,
    ):
        for _ in range(RECORDS):
            producer.send(*RECORD)
            producer.send(*RECORD)
            producer.flush()
            with Calls() as calls:
                for record in consumer.poll(WAIT_TIMEOUT_S):
                    consumer.ack(record)
            after_taking = calls.python[calls.python.index("Poller._on_progress") :]
            wakeups.append(after_taking.count("FetchAgent.wake"))
    assert min(wakeups) == 0


@pytest.mark.parametrize("consume", [consume_blocking, consume_shared, consume_asyncio])
@pytest.mark.own_process
def test_a_member_that_keeps_up_takes_a_lease_without_a_full_step(address, consume, monkeypatch):
    for module in (member, group_driver):
        monkeypatch.setattr(module, "TICK_MS", 600_000)  # a tick would fall into some records
    settings = {"bootstrap_servers": address, "group_id": "g", "group_mode": "shared"}
    delivered = queue.SimpleQueue()
    costs = []
    with BatchProducer(address) as producer, ThreadPoolExecutor(1) as pool, Calls() as calls:
        sys.setprofile(None)  # count only the consumer's threads
        done = pool.submit(consume, settings, lambda got: delivered.put((got, calls.take()[0])))
        for offset in range(RECORDS):
            producer.send(*RECORD).result()
            (record,), python = delivered.get(timeout=WAIT_TIMEOUT_S)
            assert record.offset == offset
            costs.append(python)
        done.result()
    assert any(
        "LeaseAcquirer._on_response" in python and "GroupCore.step" not in python
        for python in costs
    )


@pytest.mark.own_process
def test_a_stored_ack_runs_neither_the_fetcher_nor_the_group(address, monkeypatch):
    for module in (member, group_driver):
        monkeypatch.setattr(module, "TICK_MS", 300)  # so that the response comes before the tick
    settings = {"bootstrap_servers": address, "group_id": "g", "auto_offset_reset": "earliest"}
    costs = []
    with (
        BatchProducer(address) as producer,
        Calls() as calls,
        Consumer("t", **settings) as consumer,
    ):
        for count in range(1, RECORDS + 1):
            producer.send(*RECORD).result()
            (record,) = consumer.poll(WAIT_TIMEOUT_S)
            consumer.ack(record)
            until(lambda count=count: consumer.metrics().records_acked == count)
            threading.Event().wait(0.02)
            costs.append(calls.take()[0][::-1])
        assert consumer.committed("t", 0) == RECORDS
    after_response = [set(one[: one.index("AckSender._on_response")]) for one in costs]
    assert any(not one & {"Fetcher.build_requests", "GroupCore.step"} for one in after_response)
