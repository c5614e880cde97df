"""The asyncio clients in a loop that has a task factory, and errors while they connect."""

import asyncio
import subprocess
import sys
from contextvars import ContextVar

import pytest

from ringlog.client import AsyncBatchProducer, AsyncConsumer, NoBrokerReachable
from tests.fixtures.clients import make_topic
from tests.fixtures.processes import environment

SENTRY = """
import asyncio, logging, sys
import sentry_sdk
from sentry_sdk.integrations.asyncio import AsyncioIntegration
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport
from ringlog.client import AsyncConsumer

class Printing(Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            sys.stdout.write(f"{event['exception']['values'][-1]['value']}:{event['user']['id']} ")

async def main():
    sentry_sdk.init(
        "http://key@127.0.0.1:9/1", transport=Printing, auto_enabling_integrations=False,
        integrations=[AsyncioIntegration(), LoggingIntegration(event_level=logging.ERROR)],
    )
    together = asyncio.Barrier(3)

    async def handle(record):
        sentry_sdk.set_user({"id": record.offset})
        await together.wait()
        raise ValueError(record.offset)

    options = {"bootstrap_servers": sys.argv[1], "group_id": "g", "max_attempts": 1}
    async with AsyncConsumer("t", pause_on_outage=False, **options) as consumer:
        await consumer.run(handle, 3, until_end=True)

asyncio.run(main())
"""
scope = ContextVar("scope")


def wrapping(loop, coroutine, **options):
    async def wrapper():
        scope.set(object())
        return await coroutine

    return asyncio.Task(wrapper(), loop=loop, **options)


FACTORIES = [wrapping, *filter(None, [getattr(asyncio, "eager_task_factory", None)])]


@pytest.mark.parametrize("factory", FACTORIES)
def test_the_clients_work_with_a_task_factory(broker, factory):
    scopes = []

    async def main():
        asyncio.get_running_loop().set_task_factory(factory)
        together = asyncio.Barrier(2)

        async def handle(_):
            await together.wait()
            scopes.append(scope.get(None))

        async with AsyncBatchProducer(broker.address) as producer:
            await producer.send("t", b"1")
            await producer.send("t", b"2")
        async with AsyncConsumer("t", bootstrap_servers=broker.address, group_id="g") as consumer:
            await consumer.run(handle, 2, until_end=True)
            assert len([record async for record in consumer.replay("t")]) == 2

    make_topic(broker.address, "t")
    asyncio.run(main())
    assert len(scopes) == 2
    if factory is wrapping:
        assert len(set(scopes) - {None}) == 2


def test_cancelling_the_run_cancels_a_handler_under_a_factory(broker):
    async def main():
        asyncio.get_running_loop().set_task_factory(wrapping)
        started = asyncio.Event()
        ends = []

        async def handle(_):
            started.set()
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(0.01)
                ends.append("cleaned up")

        async with AsyncConsumer("t", bootstrap_servers=broker.address, group_id="g") as consumer:
            running = asyncio.create_task(consumer.run(handle))
            await started.wait()
            running.cancel()
            await asyncio.wait([running])
            assert ends == ["cleaned up"]

    make_topic(broker.address, "t", records=1)
    asyncio.run(main())


def test_sentry_reports_each_dead_letter_with_its_own_user(broker):
    make_topic(broker.address, "t", records=3)
    command = [sys.executable, "-c", SENTRY, broker.address]
    printed = subprocess.check_output(command, env=environment(), text=True)
    assert sorted(printed.split()) == ["0:0", "1:1", "2:2"]


def test_the_error_names_an_exception_while_connecting(clients, broker, monkeypatch):
    def refuse(*_, **__):
        raise LookupError("this sandbox forbids sockets")

    monkeypatch.setattr("socket.getaddrinfo", refuse)
    with (
        pytest.raises(NoBrokerReachable, match="this sandbox forbids sockets"),
        clients.consumer(broker.address) as consumer,
    ):
        consumer.subscribe(["t"])
