"""Closing a producer with undelivered records, on interruption and at program exit."""

import asyncio
import contextlib
import queue
import signal
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from pathlib import Path

import pytest

from ringlog.client import Admin, AsyncBatchProducer, AsyncDelivery, BatchProducer, Delivery
from ringlog.client.errors import ClientClosed, DeadlineExceeded
from ringlog.client.network import shutdown
from ringlog.client.protocol.framing import RequestHeader
from ringlog.client.protocol.messages import ApiKey
from tests.fixtures.consumer_group import TOPIC, broker_with_topic
from tests.fixtures.looped import looped
from tests.unit.client.scripted_broker import ScriptedBroker

TIMEOUT_S = 20

SEND_AT_EXIT = """
import atexit, sys

@atexit.register
def say():
    producer = BatchProducer(sys.argv[1])
    for _ in range(500):
        producer.send(sys.argv[2], b"goodbye")

from ringlog.client import BatchProducer
"""


def test_records_sent_from_an_atexit_function_are_delivered(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path) as address, Admin(address) as admin:
        subprocess.run([sys.executable, "-c", SEND_AT_EXIT, address, TOPIC], check=True)
        assert admin.describe_topic(TOPIC).partitions[0].high_watermark == 500


@pytest.mark.parametrize(
    ("cause", "seen"), [(KeyboardInterrupt, KeyboardInterrupt), (SystemExit, DeadlineExceeded)]
)
def test_delivery_error_replaces_system_exit_but_not_keyboard_interrupt(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    cause: type[BaseException],
    seen: type[BaseException],
) -> None:
    monkeypatch.setattr("ringlog.client.network.shutdown.INTERRUPTED_S", 0.05)
    monkeypatch.setattr("ringlog.client.network.shutdown.DRAIN_S", 0.05)
    with broker_with_topic(tmp_path) as address:
        producer = BatchProducer(address)
        producer.send(TOPIC, b"stored").result()
    producer.send(TOPIC, b"open")
    with pytest.raises(seen), producer:
        raise cause


@pytest.fixture
def broker(monkeypatch: pytest.MonkeyPatch) -> Iterator[ScriptedBroker]:
    """Yield a slow broker that responds only within the timeout of an orderly shutdown."""
    monkeypatch.setattr(shutdown, "INTERRUPTED_S", 0)
    monkeypatch.setattr(shutdown, "CANCELLED_S", 0)
    with ScriptedBroker({"t": 1}) as running:
        delay_produce_responses(running, 0.05)
        yield running


def delay_produce_responses(
    broker: ScriptedBroker, at_most_s: float = TIMEOUT_S
) -> threading.Event:
    """Delay produce responses until the returned event is set, or for `at_most_s`."""
    gate = threading.Event()

    def late(request: RequestHeader, _count: int) -> None:
        if request.api_key == ApiKey.PRODUCE:
            gate.wait(at_most_s)

    broker.script = late
    return gate


@pytest.mark.parametrize("kind", [SystemExit, GeneratorExit])
def test_exit_from_a_with_block_gets_the_full_flush_timeout(
    broker: ScriptedBroker, kind: type[BaseException]
) -> None:
    """With the short Ctrl-C timeout, using `with` would be worse than never closing."""
    producer = BatchProducer(broker.address, linger_ms=60_000)
    delivery = producer.send("t", b"x")
    with pytest.raises(kind), producer:
        raise kind
    assert delivery.result(0).offset == 0


@pytest.mark.parametrize("kind", [SystemExit, KeyboardInterrupt, TimeoutError])
def test_signal_during_close_abandons_no_records(
    broker: ScriptedBroker, monkeypatch: pytest.MonkeyPatch, kind: type[BaseException]
) -> None:
    def interrupted(_timeout: float | None) -> None:
        patch.undo()
        raise kind

    monkeypatch.setattr(shutdown, "INTERRUPTED_S", TIMEOUT_S)
    gate = delay_produce_responses(broker)
    producer = BatchProducer(broker.address)
    delivery = producer.send("t", b"x")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(producer, "flush", interrupted)
        with pytest.raises(kind):
            producer.close()
    with pytest.raises(ClientClosed):
        producer.send("t", b"y")
    gate.set()
    assert delivery.result(TIMEOUT_S).offset == 0
    producer.close()


class Program:
    """An asyncio program. Each public method ends it differently, with one undelivered record."""

    def __init__(self, broker: ScriptedBroker) -> None:
        self.producer = AsyncBatchProducer(broker.address, linger_ms=60_000)
        self.sent: list[AsyncDelivery] = []
        self.generator = self._generator()

    async def _send(self) -> None:
        self.sent.append(await self.producer.send("t", b"x"))

    async def _generator(self) -> AsyncIterator[None]:
        async with self.producer:
            await self._send()
            yield

    async def exit_in_the_block(self) -> None:
        async with self.producer:
            await self._send()
            sys.exit()

    async def exit_without_a_block(self) -> None:
        await self._send()
        asyncio.get_running_loop().call_soon(sys.exit)  # like a signal handler
        await asyncio.Event().wait()

    async def exit_elsewhere(self) -> None:
        async with self.producer:
            await self.exit_without_a_block()

    async def exit_in_an_awaited_task(self) -> None:
        async def leave() -> None:
            sys.exit()

        async with self.producer:
            await self._send()
            await asyncio.gather(leave())

    async def generator_left(self) -> None:
        async for _ in self._generator():
            break

    async def generator_being_finalized(self) -> None:
        await self.generator_left()
        for _ in range(2):  # let the generator's cleanup task be created and start
            await asyncio.sleep(0)

    async def generator_kept(self) -> None:
        await anext(self.generator)

    async def ctrl_c(self) -> None:
        async with self.producer:
            await self._send()
            signal.raise_signal(signal.SIGINT)
            await asyncio.Event().wait()

    async def ctrl_c_beside_a_generator(self) -> None:
        await self.generator_kept()
        signal.raise_signal(signal.SIGINT)
        await asyncio.Event().wait()


@pytest.mark.parametrize("end", [one for one in vars(Program) if one.startswith(("exit", "gen"))])
def test_every_orderly_end_of_an_event_loop_flushes_records(
    broker: ScriptedBroker, end: str
) -> None:
    program = Program(broker)
    with pytest.raises(SystemExit) if end.startswith("exit") else contextlib.nullcontext():
        asyncio.run(getattr(program, end)())
    assert "stored at offset 0" in repr(program.sent)


@pytest.mark.parametrize("end", [Program.ctrl_c, Program.ctrl_c_beside_a_generator])
def test_ctrl_c_in_an_event_loop_does_not_wait_for_the_full_flush(
    broker: ScriptedBroker,
    end: Callable[[Program], Coroutine[None, None, None]],
    caplog: pytest.LogCaptureFixture,
) -> None:
    program, gate = Program(broker), delay_produce_responses(broker)
    before = signal.signal(signal.SIGINT, signal.default_int_handler)  # background jobs ignore it
    try:
        with pytest.raises(KeyboardInterrupt):
            asyncio.run(end(program))
    finally:
        signal.signal(signal.SIGINT, before)
        gate.set()
    assert "failed" in repr(program.sent)
    assert "1 deliveries are still pending (the records were abandoned)" in caplog.text


@pytest.mark.parametrize("is_leaving", [False, True])
@looped
async def test_timeout_returns_at_once_and_delivery_continues_in_the_background(
    broker: ScriptedBroker, *, is_leaving: bool
) -> None:
    producer, gate = AsyncBatchProducer(broker.address), delay_produce_responses(broker)
    delivery = await producer.send("t", b"x")

    async def block() -> None:
        async with asyncio.timeout(0), producer:
            if not is_leaving:
                await delivery

    with pytest.raises(TimeoutError):
        await block()
    assert not delivery.done()
    for topic in ("t", "other"):
        with pytest.raises(ClientClosed):
            await producer.send(topic, b"late")
    gate.set()
    await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})
    assert (await delivery).offset == 0
    assert producer._client.loop is None


def test_cancelled_blocking_producer_continues_delivery_in_the_background(
    broker: ScriptedBroker,
) -> None:
    producer, gate = BatchProducer(broker.address), delay_produce_responses(broker)
    delivery, others = producer.send("t", b"x"), set(shutdown._background_closes)
    with pytest.raises(asyncio.CancelledError), producer:
        raise asyncio.CancelledError
    assert not delivery.done()
    with pytest.raises(ClientClosed):
        producer.send("t", b"late")
    (leaving,) = shutdown._background_closes - others
    gate.set()
    assert leaving.wait(TIMEOUT_S)
    assert delivery.result(0).offset == 0


def test_cancelled_with_block_delivers_before_the_loop_is_closed_manually(
    broker: ScriptedBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shutdown, "CANCELLED_S", TIMEOUT_S)
    program = Program(broker)

    async def main() -> None:
        async with program.producer:
            await program._send()
            raise asyncio.CancelledError

    with (
        contextlib.closing(asyncio.new_event_loop()) as loop,
        pytest.raises(asyncio.CancelledError),
    ):
        loop.run_until_complete(main())
    assert "stored at offset 0" in repr(program.sent)


def test_close_from_a_callback_abandons_no_records(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path) as address, BatchProducer(address) as producer:
        producer.send(TOPIC, b"first").result()
        sent: queue.SimpleQueue[Delivery] = queue.SimpleQueue()

        def as_a_callback(_now_ms: int) -> None:
            sent.put(producer.send(TOPIC, b"open"))
            producer.close()
            with pytest.raises(ClientClosed):
                producer.send(TOPIC, b"late")

        producer._client.post(as_a_callback)
        assert sent.get(timeout=60).result().offset == 1
