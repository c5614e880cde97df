"""Clients whose event loop is closed: they stop, release resources and log lost records."""

import asyncio
import contextlib
import os
import sys
import weakref
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator

import pytest

from ringlog.client import AsyncAdmin, AsyncBatchProducer, AsyncConsumer
from ringlog.client.aio import shutdown as at_loop_end
from ringlog.client.aio import waiting
from ringlog.client.aio.delivery import AsyncDelivery
from ringlog.client.errors import ClientClosed, InvalidArgument
from ringlog.client.network import shutdown
from ringlog.client.network.connections import zmq_transport
from tests.fixtures.waiting import collect_garbage
from tests.unit.client.scripted_broker import ScriptedBroker

Client = AsyncAdmin | AsyncBatchProducer | AsyncConsumer
Start = Callable[[str], Awaitable[Client]]


@pytest.fixture
def broker() -> Iterator[ScriptedBroker]:
    """Run a scripted broker, and check afterwards that no ZeroMQ context has leaked."""
    before = set(zmq_transport._open_contexts)
    with ScriptedBroker({"t": 1}) as running:
        yield running
    assert zmq_transport._open_contexts <= before


async def admin(address: str) -> AsyncAdmin:
    client = AsyncAdmin(address)
    await client.list_topics()
    return client


async def producer(address: str) -> AsyncBatchProducer:
    client = AsyncBatchProducer(address, linger_ms=60_000)
    await (await client.send("t", b"first"))
    return client


async def consumer(address: str) -> AsyncConsumer:
    client = AsyncConsumer("t", bootstrap_servers=address)
    await client.poll()
    return client


def new_loop() -> contextlib.closing[asyncio.AbstractEventLoop]:
    return contextlib.closing(asyncio.new_event_loop())


@pytest.mark.parametrize("start", [admin, producer, consumer])
def test_closing_a_loop_closes_its_clients(
    broker: ScriptedBroker, start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    with new_loop() as loop:
        client = loop.run_until_complete(start(broker.address))
        context = client._client._transport_factory._context
    assert context is not None
    assert context.closed
    if not isinstance(client, AsyncAdmin):
        assert client.health().state == "stuck"
        assert "its event loop was closed" in client.health().why
    asyncio.run(client.close())
    assert not caplog.records


@pytest.mark.parametrize("start", [admin, producer, consumer])
def test_close_in_another_loop_releases_all_resources(broker: ScriptedBroker, start: Start) -> None:
    with new_loop() as loop:
        client = loop.run_until_complete(start(broker.address))
        asyncio.run(client.close())
        assert not client._client._transport_factory.is_open


@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.parametrize("is_closed", [True, False])
def test_job_that_never_closes_its_producer_leaks_nothing(
    broker: ScriptedBroker, caplog: pytest.LogCaptureFixture, *, is_closed: bool
) -> None:
    async def job() -> weakref.ref[object]:
        client = await producer(broker.address)
        await client.send("t", b"open")
        return weakref.ref(client._client)

    loop = asyncio.new_event_loop()
    work = loop.run_until_complete(job())
    if is_closed:
        loop.close()
    del loop
    collect_garbage()
    assert caplog.text.count("its event loop ended with 1 undelivered records") == 1
    assert "destroyed" not in caplog.text or not is_closed
    assert work() is None


def test_internal_coroutine_that_never_runs_does_nothing_and_does_not_warn(
    recwarn: pytest.WarningsRecorder,
) -> None:
    """The garbage collector may finalize the coroutine before the object that would close it."""
    lock = asyncio.Lock()
    work = waiting.started_coroutine(lock.acquire)
    del work
    assert not lock.locked()
    assert not recwarn


def test_pending_records_fail_with_their_loop_and_new_ones_are_rejected(
    broker: ScriptedBroker, caplog: pytest.LogCaptureFixture
) -> None:
    notified: list[AsyncDelivery] = []
    with new_loop() as loop:
        client = loop.run_until_complete(producer(broker.address))
        delivery = loop.run_until_complete(client.send("t", b"open"))
        delivery.add_done_callback(lambda _: sys.exit(3))
        delivery.add_done_callback(notified.append)
    assert notified == [delivery]
    assert "its event loop was closed" in str(asyncio.run(delivery.exception()))
    assert "ended with 1 undelivered records" in caplog.text
    assert "sys.exit(3) in a delivery callback: its event loop is closed" in caplog.text
    with pytest.raises(InvalidArgument, match="another event loop"):
        asyncio.run(client.send("t", b"by the fast path"))


@pytest.mark.parametrize("rounds", range(1, 8))
def test_loop_can_be_closed_during_the_first_call(
    broker: ScriptedBroker, rounds: int, caplog: pytest.LogCaptureFixture
) -> None:
    client = AsyncConsumer("t", bootstrap_servers=broker.address)

    async def begin() -> None:
        polling = asyncio.create_task(client.poll(30))
        for _ in range(rounds):
            await asyncio.sleep(0)
        polling.cancel()
        await asyncio.wait([polling])

    with new_loop() as loop:
        loop.run_until_complete(begin())
    asyncio.run(client.close())
    assert not caplog.records


def test_loop_that_runs_for_days_keeps_its_clients_open(
    broker: ScriptedBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(at_loop_end, "DAY_S", 0)

    async def main() -> None:
        async with await admin(broker.address) as client:
            assert await client.list_topics() == ["t"]

    asyncio.run(main())


def test_closing_the_loop_in_a_forked_child_does_not_close_clients(
    broker: ScriptedBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This holds even if no fork hook has run."""
    with monkeypatch.context() as child, new_loop() as loop:
        client = loop.run_until_complete(admin(broker.address))
        child.setattr(os, "getpid", lambda: 0)
    assert client._client.loop is loop
    asyncio.run(client.close())


@pytest.mark.parametrize("hangs", [False, True])
def test_generator_cleanup_runs_before_clients_close_unless_it_hangs(
    broker: ScriptedBroker, monkeypatch: pytest.MonkeyPatch, *, hangs: bool
) -> None:
    kept: list[object] = []
    if hangs:
        monkeypatch.setattr(shutdown, "LEAVE_GROUPS_S", 0)

    async def generator() -> AsyncGenerator[None]:
        async with await producer(broker.address) as client:
            try:
                yield
            finally:
                for _ in range(10):
                    await asyncio.sleep(0)
                while hangs and client.health().state == "ok":
                    await asyncio.sleep(0)
                with contextlib.suppress(ClientClosed):
                    await client.send("t", b"last")

    async def main() -> None:
        kept.append(begun := generator())
        await anext(begun)

    asyncio.run(main())
    assert broker.values("t") == ([b"first"] if hangs else [b"first", b"last"])


def test_first_send_during_generator_cleanup_is_delivered(broker: ScriptedBroker) -> None:
    kept: list[object] = []

    async def generator(client: AsyncBatchProducer) -> AsyncGenerator[None]:
        try:
            yield
        finally:
            await client.send("t", b"last")

    async def main() -> None:
        client = AsyncBatchProducer(broker.address, linger_ms=60_000)
        kept.extend([client, begun := generator(client)])
        await anext(begun)

    asyncio.run(main())
    assert broker.values("t") == [b"last"]
