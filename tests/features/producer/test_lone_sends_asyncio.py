"""A task that waits for each record sends it itself, and may be cancelled at any await."""

import asyncio
import itertools
import threading
from contextlib import asynccontextmanager, suppress

import pytest

from ringlog.client import Admin, AsyncBatchProducer, Consumer, DeliveryUnknown
from ringlog.client.network.connections import direct_connection
from ringlog.client.producer.sending import lone_sender
from ringlog.pubsub import Closed, get_async_pubsub
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.cutting_proxy import CuttingProxy
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until


class Service:
    """A broker behind a proxy, with the records that the topic must hold in the end."""

    def __init__(self, broker, proxy, key, direct):
        self.broker, self.proxy, self.key, self.direct = broker, proxy, key, direct
        self.producer = AsyncBatchProducer(proxy.address, credentials=key)
        self.values = []

    def next_value(self):
        self.values.append(b"%d" % len(self.values))
        return self.values[-1]

    async def store(self, timeout=WAIT_TIMEOUT_S):
        return await self.producer.send_and_wait("t", self.next_value(), timeout=timeout)

    async def warm_up(self):
        before = len(self.direct)
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while len(self.direct) == before:
                await self.store()

    @asynccontextmanager
    async def running(self):
        async with self.producer:
            await self.warm_up()
            yield
            await self.producer.flush()
            assert self.producer.metrics().buffer_used_bytes == 0

    def check(self):
        with Consumer(bootstrap_servers=self.broker.address, credentials=self.key) as consumer:
            assert [record.value for record in consumer.replay("t")] == self.values


@pytest.fixture
def direct(monkeypatch):
    """The connections of the requests on the short path."""
    monkeypatch.setattr(lone_sender, "TIMEOUT_MS", 20_000)
    monkeypatch.setattr(direct_connection, "PAUSE_MS", 0)
    used, request = [], direct_connection.DirectConnection.request

    def spy(connection, *arguments):
        used.append(connection)
        return request(connection, *arguments)

    monkeypatch.setattr(direct_connection.DirectConnection, "request", spy)
    return used


@pytest.fixture(params=["plain", "keys"])
def service(request, tmp_path, direct):
    with (SecuredBroker if request.param == "keys" else InProcessBroker)(tmp_path) as broker:
        key = getattr(broker, "admin_key", None)
        with Admin(broker.address, credentials=key) as admin:
            admin.create_topic("t")
        with CuttingProxy(broker.address) as proxy:
            yield Service(broker, proxy, key, direct)


def test_both_ways_to_wait_take_the_short_path_and_let_other_tasks_run(service):
    async def main():
        async with service.running():
            before, turns = len(service.direct), []
            for _ in range(10):
                asyncio.get_running_loop().call_soon(turns.append, None)
                assert (await service.store()).offset == len(service.values) - 1
                assert turns.pop() is None
                stored = await (await service.producer.send("t", service.next_value()))
                assert stored.offset == len(service.values) - 1
            assert len(service.direct) - before > 10

    asyncio.run(main())
    service.check()


def test_a_cancelled_send_is_stored_once_and_in_order(service):
    async def main():
        async with service.running():
            for turns in range(1, 5):
                await service.warm_up()
                service.proxy.pause()
                before = len(service.direct)
                task = asyncio.create_task(service.store())
                for _ in range(turns):
                    await asyncio.sleep(0)
                assert len(service.direct) > before
                task.cancel()
                await asyncio.wait([task])
                service.proxy.restore()
        assert len(asyncio.get_running_loop()._selector.get_map()) == 1  # the loop's own

    asyncio.run(main())
    service.check()


def test_a_timeout_is_unknown_and_a_lost_response_is_repeated(service):
    async def main():
        async with service.running():
            service.proxy.pause()
            with pytest.raises(DeliveryUnknown):
                await service.store(timeout=0.05)
            service.proxy.restore()
            await service.warm_up()
            service.values.append(bytes(1000))
            lost = service.proxy.lose_reply(lambda chunk: len(chunk) > 1000)
            await service.producer.send_and_wait("t", bytes(1000), timeout=WAIT_TIMEOUT_S)
            assert lost.is_set()

    asyncio.run(main())
    service.check()


def test_concurrent_tasks_keep_their_order_and_share_batches(service):
    async def main():
        async with service.running():
            before = len(service.direct)
            for _ in range(5):
                await asyncio.gather(*(service.store() for _ in range(10)))
            assert len(service.direct) == before + 1

    asyncio.run(main())
    service.check()


@pytest.mark.parametrize("end", ["close", "close the loop"])
def test_the_producer_can_end_during_the_request(service, end, monkeypatch):
    loop = asyncio.new_event_loop()
    loop.run_until_complete(service.warm_up())
    monkeypatch.setattr(lone_sender, "TIMEOUT_MS", 250)
    service.proxy.pause()
    task = loop.create_task(service.store())
    loop.run_until_complete(asyncio.sleep(0.01))
    if end == "close":
        service.proxy.restore()
        loop.run_until_complete(service.producer.close())
        assert loop.run_until_complete(task).offset == len(service.values) - 1
        loop.close()
    else:
        task._log_destroy_pending = False
        loop.close()
        service.producer._client.on_loop_closed()
        service.proxy.restore()
        task.get_coro().close()
    until(lambda: not service.proxy.connections)


def test_pubsub_sends_a_lone_message_from_its_loop(broker, direct, tmp_path):
    async def main():
        settings = {"ringlog_bootstrap_servers": broker.address, "pubsub_state_dir": str(tmp_path)}
        async with get_async_pubsub(**settings) as pubsub, asyncio.timeout(WAIT_TIMEOUT_S):
            consumer = await pubsub.create_consumer("jobs", "s", dict)
            producer = await pubsub.create_producer("jobs", dict)
            numbers = itertools.count()
            while len(direct) < 3:
                await producer.send({"number": next(numbers)})
            await asyncio.gather(*(producer.send({"number": next(numbers)}) for _ in range(5)))
            for number in range(next(numbers)):
                message = await consumer.receive()
                assert message.value() == {"number": number}
                await consumer.acknowledge(message)

    asyncio.run(main())


@pytest.mark.own_process
def test_pubsub_closes_although_the_loop_of_a_send_has_stopped(service, tmp_path):
    threads = set(threading.enumerate())
    pubsub = get_async_pubsub(
        ringlog_bootstrap_servers=service.proxy.address,
        ringlog_credentials=service.key and str(service.key),
        pubsub_state_dir=str(tmp_path / "state"),
    )

    def new_threads():
        return {thread.name for thread in set(threading.enumerate()) - threads}

    async def begin_send():
        producer = await pubsub.create_producer("jobs", dict)
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while True:
                before = len(service.direct)
                task = asyncio.create_task(producer.send({}))
                while len(service.direct) == before and not task.done():
                    await asyncio.sleep(0)
                if not task.done():
                    return task

    loop = asyncio.new_event_loop()
    task = loop.run_until_complete(begin_send())
    assert "ringlog-client-ringlog-pubsub" in new_threads()
    asyncio.run(pubsub.close())
    until(lambda: "ringlog-client-ringlog-pubsub" not in new_threads())
    with suppress(Closed):
        loop.run_until_complete(task)
    loop.close()
