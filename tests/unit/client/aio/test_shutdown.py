"""Clients left open when their loop ends are closed in order, or their losses are logged."""

import asyncio
import subprocess
import sys
import threading
import weakref

import pytest

from ringlog.client import AsyncBatchProducer, AsyncConsumer
from ringlog.client.aio import shutdown as at_loop_end
from ringlog.client.network import shutdown
from tests.fixtures.looped import looped
from tests.fixtures.waiting import collect_garbage

TIMEOUT_S = 30


class Client:
    """A fake that records its calls and timeouts, and also acts as its own network client."""

    def __init__(self, log: list[tuple[str, float]], name: str, *, fails: bool = False) -> None:
        self.loop: asyncio.AbstractEventLoop | None = asyncio.get_running_loop()
        self.log = log
        self.name = name
        self.fails = fails
        self.closed = asyncio.Event()
        at_loop_end.watch(self)

    unseen = None

    def pending_records(self) -> int:
        return 7

    def on_loop_closed(self) -> None:
        self.loop = None

    async def flush(self, timeout: float) -> None:
        self.log.append((f"flush {self.name}", timeout))
        await asyncio.sleep(timeout)

    async def close(self, timeout: float | None = None) -> None:
        assert timeout is not None
        self.log.append((self.name, timeout))
        await asyncio.sleep(0)
        self.closed.set()
        if self.fails:
            raise ValueError("of the application's on_revoke")


@pytest.fixture(autouse=True)
def alone(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide the clients that other tests have registered."""
    monkeypatch.setattr(shutdown, "members", weakref.WeakSet())
    monkeypatch.setattr(shutdown, "producers", weakref.WeakSet())
    monkeypatch.setattr(at_loop_end, "consumers", weakref.WeakKeyDictionary())
    monkeypatch.setattr(at_loop_end, "producers", weakref.WeakKeyDictionary())


def test_consumers_close_first_and_one_failure_does_not_stop_the_rest(
    caplog: pytest.LogCaptureFixture,
) -> None:
    log: list[tuple[str, float]] = []
    kept: list[Client] = []

    async def main() -> None:
        producer, member = Client(log, "producer"), Client(log, "member", fails=True)
        at_loop_end.producers[producer] = producer
        at_loop_end.consumers[member] = member
        kept.extend((producer, member))

    asyncio.run(main())
    assert log == [("member", shutdown.LEAVE_GROUPS_S), ("producer", shutdown.DRAIN_S)]
    assert "of the application's on_revoke" in caplog.text


def test_ctrl_c_shortens_the_shutdown_timeout() -> None:
    log: list[tuple[str, float]] = []
    kept: list[Client] = []

    async def main() -> None:
        producer = Client(log, "producer")
        at_loop_end.producers[producer] = producer
        kept.append(producer)
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        asyncio.run(main())
    assert log == [("producer", shutdown.INTERRUPTED_S)]


def test_clients_of_other_loops_are_not_closed() -> None:
    log: list[tuple[str, float]] = []
    kept: list[Client] = []

    async def main() -> None:
        producer = Client(log, "producer")
        producer.loop = None
        at_loop_end.producers[producer] = producer
        kept.append(producer)

    asyncio.run(main())
    assert log == []


@looped
async def test_abandoned_client_is_closed_in_the_background_with_a_warning() -> None:
    client = Client([], "left")
    with pytest.warns(ResourceWarning, match="was not closed"):
        at_loop_end.close_abandoned(client, at_loop_end.consumers, client)
    await asyncio.wait_for(client.closed.wait(), TIMEOUT_S)


def test_client_abandoned_as_the_loop_ends_keeps_its_records_despite_cancellation() -> None:
    """All tasks are cancelled first. That is harmless in `flush` but loses records in `close`."""
    log: list[tuple[str, float]] = []

    async def main() -> None:
        client = Client(log, "producer")
        with pytest.warns(ResourceWarning):
            at_loop_end.close_abandoned(client, at_loop_end.producers, client, client.flush)
        async with asyncio.timeout(TIMEOUT_S):
            while not log:
                await asyncio.sleep(0)

    asyncio.run(main())
    assert log == [("flush producer", shutdown.DRAIN_S), ("producer", shutdown.DRAIN_S)]


def test_clients_of_a_loop_in_another_thread_are_closed_at_exit() -> None:
    log: list[tuple[str, float]] = []
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()

    async def made() -> Client:
        client = Client(log, "producer")
        at_loop_end.producers[client] = client
        return client

    client = asyncio.run_coroutine_threadsafe(made(), loop).result(TIMEOUT_S)
    shutdown.close_all()
    assert client.closed.is_set()
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


def test_undelivered_records_in_a_stopped_loop_are_logged_at_exit(
    caplog: pytest.LogCaptureFixture,
) -> None:
    loop = asyncio.new_event_loop()

    async def main() -> Client:
        return Client([], "producer")

    client = loop.run_until_complete(main())
    at_loop_end.producers[client] = client
    shutdown.close_all()
    loop.close()
    assert "ended with 7 undelivered records" in caplog.text


def test_shutdown_hook_does_not_keep_the_loop_alive() -> None:
    async def main() -> weakref.ref[asyncio.AbstractEventLoop]:
        loop = asyncio.get_running_loop()
        Client([], "producer")
        return weakref.ref(loop)

    ended = asyncio.run(main())
    collect_garbage()
    assert ended() is None


@pytest.mark.parametrize("kind", [AsyncBatchProducer, AsyncConsumer])
def test_client_is_collected_even_if_its_network_client_refers_to_it(
    kind: type[AsyncBatchProducer | AsyncConsumer],
) -> None:
    """This happens if a serializer or the loop's exception handler is a method of the owner."""

    async def main() -> weakref.ref[object]:
        client = kind(bootstrap_servers="127.0.0.1:1")
        vars(client._client)["owner"] = client
        await client.close()
        return weakref.ref(client)

    ended = asyncio.run(main())
    collect_garbage()
    assert ended() is None


@pytest.mark.parametrize("rounds", range(5))
def test_exit_just_as_the_loop_ends_still_closes_all_clients(rounds: int) -> None:
    closed: list[bool] = []

    class Open:
        loop: asyncio.AbstractEventLoop | None = None

        async def close(self, timeout: float | None = None) -> None:
            closed.append(timeout is not None)

        def pending_records(self) -> int:
            return 0

        def on_loop_closed(self) -> None:
            pass

    def exit_after(left: int) -> None:
        if left:
            asyncio.get_running_loop().call_soon(exit_after, left - 1)
        else:
            at_loop_end.run_callback(sys.exit)

    async def main() -> None:
        client.loop = asyncio.get_running_loop()
        at_loop_end.producers[client] = client
        at_loop_end.watch(client)
        exit_after(rounds)

    client = Open()
    try:
        with pytest.raises(SystemExit):
            asyncio.run(main())
    finally:
        del at_loop_end.producers[client]
    assert closed == [True]


def test_client_finalized_during_interpreter_shutdown_prints_nothing() -> None:
    program = (
        "import os, sys; from ringlog.client import AsyncBatchProducer; "
        "os.kept = AsyncBatchProducer(); sys.kept = list(sys.modules.values())"
    )
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    assert ended.stderr == b""
