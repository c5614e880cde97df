"""A producer ends with records open: amid an interruption, and behind the end of the program."""

import asyncio
import queue
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest

from ringlog.client import Admin, AsyncBatchProducer, BatchProducer, Delivery
from ringlog.client.errors import ClientClosed, DeadlineExceeded
from tests.features.group_on_loopback import TOPIC, broker_with_topic

LAST_WORDS = """
import atexit, sys

@atexit.register
def say():
    producer = BatchProducer(sys.argv[1])
    for _ in range(500):
        producer.send(sys.argv[2], b"goodbye")

from ringlog.client import BatchProducer
"""


def test_what_a_function_of_atexit_sends_is_delivered(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path) as address, Admin(address) as admin:
        subprocess.run([sys.executable, "-c", LAST_WORDS, address, TOPIC], check=True)
        assert admin.describe_topic(TOPIC).partitions[0].high_watermark == 500


@pytest.mark.parametrize(
    ("cause", "seen"), [(KeyboardInterrupt, KeyboardInterrupt), (SystemExit, DeadlineExceeded)]
)
def test_records_that_are_given_up_replace_an_exit_but_no_ctrl_c(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    cause: type[BaseException],
    seen: type[BaseException],
) -> None:
    monkeypatch.setattr("ringlog.client.producer.INTERRUPTED_TIMEOUT_S", 0.05)
    monkeypatch.setattr("ringlog.client.at_exit.DRAIN_S", 0.05)
    with broker_with_topic(tmp_path) as address:
        producer = BatchProducer(address)
        producer.send(TOPIC, b"stored").result()
    producer.send(TOPIC, b"open")
    with pytest.raises(seen), producer:
        raise cause


@pytest.mark.parametrize("kind", [SystemExit, GeneratorExit])
def test_an_exit_gives_records_the_time_of_the_end_of_a_program(kind: type[BaseException]) -> None:
    """Not that of Ctrl-C: `with` is to be no worse than not to close at all."""
    producer, in_loop = BatchProducer("127.0.0.1:1"), AsyncBatchProducer("127.0.0.1:1")
    with mock.patch.object(producer, "close", wraps=producer.close) as close:
        producer.__exit__(kind, kind(), None)
    with mock.patch.object(in_loop, "close", wraps=in_loop.close) as close_in_loop:
        asyncio.run(in_loop.__aexit__(kind, kind(), None))
    assert close.call_args == close_in_loop.call_args == mock.call(30.0)


def test_so_does_an_exit_elsewhere_in_the_loop() -> None:
    """As of a signal handler: the task with the producer is only cancelled."""
    producer = AsyncBatchProducer("127.0.0.1:1")

    async def main() -> None:
        async with producer:
            asyncio.get_running_loop().call_soon(sys.exit)
            await asyncio.Event().wait()

    with (
        mock.patch.object(producer, "close", wraps=producer.close) as close,
        pytest.raises(SystemExit),
    ):
        asyncio.run(main())
    assert close.call_args_list[0] == mock.call(30.0)


@pytest.mark.parametrize("is_leaving", [False, True])
def test_nor_a_cancellation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_leaving: bool
) -> None:
    monkeypatch.setattr("ringlog.client.aio.producer.INTERRUPTED_TIMEOUT_S", 0.05)

    async def main() -> None:
        with broker_with_topic(tmp_path) as address:
            producer = AsyncBatchProducer(address)
            await (await producer.send(TOPIC, b"stored"))
        async with producer:
            delivery = await producer.send(TOPIC, b"open")
            task = asyncio.current_task()
            assert task is not None
            task.cancel()
            if not is_leaving:
                await delivery

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(main())


def test_a_close_in_a_callback_gives_up_nothing(tmp_path: Path) -> None:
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
