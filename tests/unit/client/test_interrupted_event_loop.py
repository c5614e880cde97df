"""Interrupt the asyncio clients at many points, and then run their event loop again."""

import asyncio
import contextlib
import itertools
import os
from collections.abc import Coroutine, Iterator

import pytest

from ringlog.client import AsyncBatchProducer, AsyncConsumer, AsyncDelivery
from ringlog.client.aio.io_loop import AsyncClient
from ringlog.client.errors import ClientClosed, DeliveryUnknown, OutOfOrderSequence
from ringlog.client.network.requests import ANY_BROKER
from ringlog.client.protocol.messages import (
    ApiKey,
    InitProducerIdRequest,
    ProduceRequest,
    ProduceResponse,
    ProduceResult,
)
from ringlog.client.runtime.config import ClientConfig
from ringlog.storage.records.batch import check_batch
from tests.fixtures.waiting import collect_garbage
from tests.unit.client.scripted_broker import CONNECT_MS, ScriptedBroker
from tests.unit.client.test_ctrl_c_anywhere import interrupt_at

STEP = 29
"""Test only every n-th point, since each opens connections. Use 1 after changing the I/O loop."""
TIMEOUT_S = 10

# A socket or coroutine that is interrupted during creation is left to the garbage collector.
pytestmark = pytest.mark.filterwarnings(
    "ignore:unclosed:ResourceWarning", "ignore:coroutine .* was never awaited:RuntimeWarning"
)


class SequenceBroker(ScriptedBroker):
    """Checks sequence numbers: deduplicates batches and rejects those after a gap."""

    def __init__(self) -> None:
        super().__init__({"t": 1})
        self._offsets: dict[tuple[int, int, int], int] = {}
        self._next: dict[tuple[int, int], int] = {}

    def _produce(self, body: ProduceRequest, frames: list[bytes]) -> ProduceResponse:
        results = []
        for row, frame in zip(body.partitions, frames, strict=True):
            header = check_batch(frame, max_bytes=1 << 20)
            who, sequence = (header.producer_id, header.producer_epoch), header.base_sequence
            if sequence == self._next.get(who, 0):
                stored = super()._produce(ProduceRequest(1, 0, [row]), [frame])
                self._offsets[*who, sequence] = stored.results[0].base_offset
                self._next[who] = sequence + header.record_count
            offset = self._offsets.get((*who, sequence), -1)
            error = OutOfOrderSequence("a gap").info() if offset < 0 else None
            results.append(ProduceResult(offset, 0, error))
        return ProduceResponse(results)


@pytest.fixture
def loop() -> Iterator[asyncio.AbstractEventLoop]:
    with asyncio.Runner() as runner:
        yield runner.get_loop()
    collect_garbage()  # run finalizers now instead of in another test


def finish(loop: asyncio.AbstractEventLoop, call: Coroutine[object, None, object]) -> None:
    loop.run_until_complete(asyncio.wait_for(call, TIMEOUT_S))


def interrupt_task_at(
    place: int, loop: asyncio.AbstractEventLoop, call: Coroutine[object, None, object]
) -> bool:
    """Run `call` as a task, interrupt the loop at `place`, and let the task finish.

    Return False if the task finished before that point.
    """
    task = loop.create_task(call)
    task.add_done_callback(lambda _: loop.stop())
    was_cut = interrupt_at(place, loop.run_forever)
    if was_cut:
        timer = loop.call_later(TIMEOUT_S, loop.stop)
        loop.run_forever()
        timer.cancel()
    assert task.done(), place
    with contextlib.suppress(KeyboardInterrupt):
        task.result()
    return was_cut


async def send(producer: AsyncBatchProducer, sent: dict[bytes, AsyncDelivery]) -> None:
    for _ in range(5):
        value = os.urandom(8)
        sent[value] = await producer.send("t", value)
    await producer.flush()


@pytest.mark.parametrize("is_warm", [False, True])
def test_producer_stores_every_record_once_and_in_order(
    loop: asyncio.AbstractEventLoop, *, is_warm: bool
) -> None:
    with SequenceBroker() as broker:
        for place in itertools.count(0, STEP):
            producer = AsyncBatchProducer(
                broker.address, batch_size=2, connect_timeout_ms=CONNECT_MS
            )
            sent: dict[bytes, AsyncDelivery] = {}
            if is_warm:
                finish(loop, send(producer, sent))
            was_cut = interrupt_task_at(place, loop, send(producer, sent))
            finish(loop, send(producer, sent))
            finish(loop, producer.close())
            values = broker.values("t")
            assert [value for value in values if value in sent] == list(sent), place
            for value, one in sent.items():
                assert values[one.batch.offset_of(one.index)] == value, place
            if not was_cut:
                break
    assert place > 300


def test_consumer_continues_or_reports_why_it_closed(
    loop: asyncio.AbstractEventLoop, caplog: pytest.LogCaptureFixture
) -> None:
    async def read(consumer: AsyncConsumer) -> None:
        with contextlib.suppress(ClientClosed):
            async for record in consumer:
                if record.offset == 2:
                    return
            pytest.fail("the iteration ended without an error")

    with ScriptedBroker({"t": 1}) as broker:
        broker.fill("t", 0, 3)
        # The first points, up to the start of the first I/O iteration, need no connection.
        for place in itertools.chain(range(110), itertools.count(110, STEP)):
            consumer = AsyncConsumer(
                "t",
                bootstrap_servers=broker.address,
                auto_offset_reset="earliest",
                connect_timeout_ms=CONNECT_MS,
            )
            was_cut = interrupt_task_at(place, loop, read(consumer))
            assert not consumer._condition.is_owned, place
            finish(loop, consumer.close())
            if not was_cut:
                break
    assert "add_signal_handler" in caplog.text


def raise_exit(_now_ms: int = 0) -> None:
    raise SystemExit


def test_closing_right_after_an_interrupt_fails_half_completed_deliveries(
    loop: asyncio.AbstractEventLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    with SequenceBroker() as broker:
        producer = AsyncBatchProducer(broker.address)
        sent: dict[bytes, AsyncDelivery] = {}
        # Exit after the core has completed the batch but before its deliveries are notified.
        monkeypatch.setattr(producer._agent, "_record_result", lambda *_: raise_exit())
        task = loop.create_task(send(producer, sent))
        with pytest.raises(SystemExit):
            loop.run_until_complete(task)
        producer._client.end(ClientClosed("closed"))
        loop.run_until_complete(asyncio.wait([task], timeout=TIMEOUT_S))
        assert {type(one.batch.error) for one in sent.values()} == {DeliveryUnknown}
        finish(loop, producer.close())


def test_unanswered_batch_is_not_resent_without_idempotence(
    loop: asyncio.AbstractEventLoop,
) -> None:
    with ScriptedBroker({"t": 1}) as broker:
        producer = AsyncBatchProducer(broker.address, acks=0, enable_idempotence=False)
        finish(loop, send(producer, {}))
        broker.script = lambda request, _: "drop" if request.api_key == ApiKey.PRODUCE else None
        delivery = loop.run_until_complete(producer.send("t", b"once"))
        while delivery.batch.sent_ms < 0:
            finish(loop, asyncio.sleep(0))
        producer._client.post(raise_exit)
        with pytest.raises(SystemExit):
            loop.run_forever()
        with pytest.raises(DeliveryUnknown, match="signal handler"):
            finish(loop, delivery.result())
        finish(loop, producer.close())


def test_call_being_submitted_at_the_interrupt_fails_with_client_closed(
    loop: asyncio.AbstractEventLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    with ScriptedBroker({}) as broker:
        client = AsyncClient(ClientConfig((broker.address,)))
        monkeypatch.setattr(client.network, "submit", lambda *_: raise_exit())
        task = loop.create_task(client.call(ANY_BROKER, InitProducerIdRequest()))
        with pytest.raises(SystemExit):
            loop.run_until_complete(task)
        loop.run_until_complete(asyncio.wait([task], timeout=TIMEOUT_S))
        assert isinstance(task.result().error, ClientClosed)
        finish(loop, client.close())
