"""`AsyncClient` with real ZeroMQ sockets, against a scripted broker or an unused port."""

import asyncio
import os
import re
import socket
import threading

import pytest

from ringlog.client.aio.io_loop import MAX_CONCURRENT_CALLS, AsyncClient
from ringlog.client.errors import (
    ClientClosed,
    ClientForked,
    DeadlineExceeded,
    InternalError,
    InvalidArgument,
    NoBrokerReachable,
    RinglogError,
    UnsupportedVersion,
)
from ringlog.client.network.connections.zmq_transport import Transport
from ringlog.client.network.engine import MESSAGES_PER_ITERATION, monotonic_ms
from ringlog.client.network.requests import ANY_BROKER, AtAddress, AtLeader, Request, Response
from ringlog.client.protocol.messages import (
    ApiKey,
    InitProducerIdRequest,
    InitProducerIdResponse,
    MetadataRequest,
    MetadataResponse,
)
from ringlog.client.runtime.config import ClientConfig
from tests.fixtures.looped import looped
from tests.unit.client.scripted_broker import ScriptedBroker

ID = InitProducerIdRequest()


def client_of(*addresses: str, **settings: int) -> AsyncClient:
    values = {"bootstrap_timeout_ms": 5_000, "connect_timeout_ms": 2_000, **settings}
    return AsyncClient(ClientConfig(addresses, **values))  # type: ignore[arg-type]  # kwargs


async def error_of(*addresses: str, **settings: int) -> RinglogError:
    client = client_of(*addresses, bootstrap_timeout_ms=400, **settings)
    try:
        error = (await client.call(ANY_BROKER, ID, timeout_ms=20_000)).error
    finally:
        await client.close()
    assert error is not None
    return error


def unused_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
        return port


@looped
@pytest.mark.own_process
async def test_calls_complete_without_a_thread_per_call() -> None:
    with ScriptedBroker({"t": 1}) as broker:
        client = client_of(broker.address)
        found = (await client.call(ANY_BROKER, MetadataRequest(["t"]))).expect(MetadataResponse)
        assert found.topics[0].name == "t"
        (await client.call(AtLeader("t", 0), ID)).expect(InitProducerIdResponse)
        before = set(threading.enumerate())
        # With ANY_BROKER, a slow machine would send each call again after 250 ms.
        answers = await asyncio.gather(*(client.call(AtLeader("t", 0), ID) for _ in range(300)))
        assert set(threading.enumerate()) == before
        ids = {response.expect(InitProducerIdResponse).producer_id for response in answers}
        assert len(ids) == 300
        await client.close()


@looped
async def test_responses_beyond_the_read_limit_of_one_iteration_all_arrive(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The responses are queued before the loop polls, so the descriptor signals only once."""
    count = 3 * MESSAGES_PER_ITERATION
    # Treat the responses as unexpected, because expected ones are exempt from the read limit.
    monkeypatch.setattr(Transport, "outstanding", property(lambda _: 0, lambda *_: None))
    with ScriptedBroker({}) as broker:
        client = client_of(broker.address)
        await client.call(ANY_BROKER, ID)
        # Disable the timer, which would also trigger a read.
        client._arm = lambda *_: None  # type: ignore[method-assign]  # stub
        # Use a fixed address: with ANY_BROKER, a timer would try another broker after 250 ms.
        route = AtAddress(broker.address)
        calls = asyncio.create_task(client.call_all([(route, ID, ())] * count, timeout_ms=30_000))
        for _ in range(3):
            await asyncio.sleep(0)
        while len(broker.seen) < count:
            pass
        threading.Event().wait(0.05)
        await asyncio.wait_for(calls, 60)
        await client.close()


@looped
async def test_error_names_each_refused_or_unresolvable_address() -> None:
    refused = f"127.0.0.1:{unused_port()}"
    error = await error_of(refused, "no-such-host.invalid:5555")
    assert isinstance(error, NoBrokerReachable)
    reasons = dict(error.reasons)
    assert "connection refused" in reasons[refused]
    assert "does not resolve" in reasons["no-such-host.invalid:5555"]


@looped
async def test_error_names_a_server_that_does_not_respond() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        error = await error_of(address, connect_timeout_ms=150)
    assert isinstance(error, NoBrokerReachable)
    # The client's timeout and ZeroMQ's handshake timeout are equal, so either may come first.
    assert re.search("accepts connections, but (no|is not a) ringlog broker", error.cause)


@looped
async def test_version_mismatch_is_reported_immediately() -> None:
    with ScriptedBroker({}) as broker:
        broker.apis[int(ApiKey.METADATA)] = (5, 6)
        broker.version = "7.0.0"
        client = client_of(broker.address, bootstrap_timeout_ms=60_000)
        async with asyncio.timeout(30):
            error = (await client.call(ANY_BROKER, ID, timeout_ms=60_000)).error
        await client.close()
    assert isinstance(error, UnsupportedVersion)
    assert "7.0.0" in error.cause


@looped
async def test_client_reconnects_to_a_broker_restarted_on_the_same_port() -> None:
    broker = ScriptedBroker({"t": 1})
    client = client_of(broker.address, retry_backoff_max_ms=100)
    (await client.call(ANY_BROKER, ID)).expect(InitProducerIdResponse)
    broker.close()
    with ScriptedBroker({"t": 1}, port=broker.port):
        (await client.call(ANY_BROKER, ID, timeout_ms=10_000)).expect(InitProducerIdResponse)
        await client.close()


@looped
async def test_disconnect_immediately_fails_a_call_without_retries() -> None:
    broker = ScriptedBroker({})
    broker.script = lambda request, _: "drop" if request.api_key else None
    client = client_of(broker.address)
    route = AtAddress(broker.address)
    call = asyncio.create_task(client.call(route, ID, timeout_ms=60_000, retry=False))
    while ApiKey.INIT_PRODUCER_ID not in broker.seen:
        await asyncio.sleep(0.005)
    broker.close()
    response = await asyncio.wait_for(call, 60)
    assert (response.sent, response.lost) == (True, True)
    await client.close()


@looped
async def test_call_times_out_at_its_deadline() -> None:
    with ScriptedBroker({}) as broker:
        broker.script = lambda request, _: "drop" if request.api_key else None
        client = client_of(broker.address)
        response = await client.call(ANY_BROKER, ID, timeout_ms=50)
        assert isinstance(response.error, DeadlineExceeded)
        await client.close()


@looped
async def test_client_keeps_working_after_a_cancelled_call() -> None:
    with ScriptedBroker({}) as broker:
        broker.script = lambda request, count: (
            "drop" if request.api_key == ApiKey.INIT_PRODUCER_ID and not count else None
        )
        client = client_of(broker.address)
        call = asyncio.create_task(client.call(ANY_BROKER, ID, retry=False, timeout_ms=1_000))
        while ApiKey.INIT_PRODUCER_ID not in broker.seen and not call.done():
            await asyncio.sleep(0.005)
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
        # The deadline of the cancelled call passes during these calls.
        for _ in range(5):
            (await client.call(ANY_BROKER, ID)).expect(InitProducerIdResponse)
            await asyncio.sleep(0.22)
        await client.close()


@looped
async def test_close_fails_pending_calls_and_rejects_new_ones() -> None:
    client = client_of(f"127.0.0.1:{unused_port()}", bootstrap_timeout_ms=60_000)
    call = asyncio.create_task(client.call(ANY_BROKER, ID, timeout_ms=60_000))
    await asyncio.sleep(0)
    await client.close()
    assert isinstance((await call).error, ClientClosed)
    with pytest.raises(ClientClosed):
        await client.call(ANY_BROKER, ID)
    await client.close()


@looped
async def test_close_cancels_a_connection_attempt() -> None:
    client = client_of("no-such-host.invalid:1", bootstrap_timeout_ms=60_000)
    call = asyncio.create_task(client.call(ANY_BROKER, ID))
    while not client._connect_tasks:
        await asyncio.sleep(0)
    await client.close()
    assert isinstance((await call).error, ClientClosed)


@looped
async def test_cancelled_connection_attempt_is_retried() -> None:
    """`asyncio.run` cancels all tasks at its end, when a producer may still hold records."""
    with ScriptedBroker({}) as broker:
        client = client_of(broker.address, connect_timeout_ms=60_000)
        answered = asyncio.get_running_loop().create_future()
        on_done = lambda response, _now_ms: answered.set_result(response)  # noqa: E731 short callback
        client.submit(Request(ANY_BROKER, ID, timeout_ms=60_000, on_done=on_done))
        while not client._connect_tasks:
            await asyncio.sleep(0)
        for task in client._connect_tasks:
            task.cancel()
        (await asyncio.wait_for(answered, 30)).expect(InitProducerIdResponse)
        await client.close()


@looped
async def test_cancelled_close_still_closes_the_client() -> None:
    with ScriptedBroker({}) as broker:
        client = client_of(broker.address)
        await client.call(ANY_BROKER, ID)
        closing = asyncio.create_task(client.close())
        await asyncio.sleep(0)
        closing.cancel()
        await asyncio.wait([closing])
        assert client._transports == {}
        with pytest.raises(ClientClosed):
            client.post(lambda _: None)
        assert client._context_closed is not None
        await client._context_closed


@looped
async def test_unused_client_closes_cleanly() -> None:
    client = client_of("127.0.0.1:1")
    await client.close()
    assert client._context_closed is None
    with pytest.raises(ClientClosed):
        await client.call(ANY_BROKER, ID)


@looped
async def test_request_sent_just_before_close_reaches_the_broker() -> None:
    with ScriptedBroker({}) as broker:
        client = client_of(broker.address)
        await client.call(ANY_BROKER, ID)
        seen = len(broker.seen)
        client.submit(Request(ANY_BROKER, ID, timeout_ms=5_000, on_done=lambda *_: None))
        await asyncio.sleep(0)
        await client.close()
        for _ in range(500):
            if len(broker.seen) > seen:
                break
            await asyncio.sleep(0.01)
        assert len(broker.seen) > seen


class Bomb:
    """An agent that raises in the I/O iteration once it is armed."""

    armed = False
    on_complete = 0

    def tick(self, _now_ms: int) -> None:
        if self.armed:
            raise RuntimeError("boom")

    def on_client_ended(self, _error: RinglogError) -> None:
        self.on_complete += 1
        raise RuntimeError("boom again")


@pytest.mark.parametrize("place", ["turn", "inbox", "callback"])
@looped
async def test_internal_error_fails_all_calls_immediately(
    place: str, caplog: pytest.LogCaptureFixture
) -> None:
    client = client_of("127.0.0.1:1", bootstrap_timeout_ms=60_000)
    bomb, other = Bomb(), Bomb()
    client.attach(bomb)
    client.attach(other)
    calls = [asyncio.create_task(client.call(ANY_BROKER, ID)) for _ in range(2)]
    await asyncio.sleep(0)

    def fail(*_: object) -> None:
        raise RuntimeError("boom")

    match place:
        case "turn":
            client.post(lambda _: setattr(bomb, "armed", True))
        case "inbox":
            client.post(fail)
        case _:
            client.submit(Request(AtAddress("a:1"), ID, timeout_ms=1, on_done=fail))
    answers: list[Response] = await asyncio.wait_for(asyncio.gather(*calls), 60)
    assert all(isinstance(one.error, InternalError) for one in answers)
    assert "boom" in caplog.text
    assert bomb.on_complete
    assert other.on_complete, "an error in one agent must not stop the next from closing"
    with pytest.raises(InternalError):
        client.post(fail)
    await client.close()


def test_use_in_another_loop_or_without_a_loop_is_rejected() -> None:
    with ScriptedBroker({}) as broker:
        client = client_of(broker.address)
        with pytest.raises(InvalidArgument, match="event loop"):
            client.post(lambda _: None)
        first = asyncio.new_event_loop()
        first.run_until_complete(client.call(ANY_BROKER, ID))
        with pytest.raises(InvalidArgument, match="another event loop"):
            asyncio.run(client.call(ANY_BROKER, ID))
        first.run_until_complete(client.close())
        first.run_until_complete(first.shutdown_default_executor())
        first.close()


@looped
async def test_forked_child_is_rejected_and_the_parent_continues() -> None:
    with ScriptedBroker({}) as broker:
        client = client_of(broker.address)
        await client.call(ANY_BROKER, ID)
        child = os.fork()
        if child == 0:
            code = 1
            try:
                client.post(lambda _: None)
            except ClientForked:
                code = 0
            finally:
                os._exit(code)
        _, status = os.waitpid(child, 0)
        assert os.waitstatus_to_exitcode(status) == 0
        (await client.call(ANY_BROKER, ID)).expect(InitProducerIdResponse)
        await client.close()


@looped
async def test_idle_client_does_not_poll() -> None:
    with ScriptedBroker({}) as broker:
        client = client_of(broker.address)
        await client.call(ANY_BROKER, ID)
        rounds: list[int] = []
        settle = client._run_due

        def counted(now_ms: int) -> int | None:
            rounds.append(now_ms)
            return settle(now_ms)

        client._run_due = counted  # type: ignore[method-assign]  # spy
        await asyncio.sleep(0.2)
        assert len(rounds) < 5
        await client.close()


@looped
async def test_earlier_deadline_reschedules_the_timer() -> None:
    client = client_of("127.0.0.1:1")
    client.post(lambda _: None)
    await asyncio.sleep(0)
    taken = asyncio.Event()
    client._run_iteration = taken.set  # type: ignore[method-assign]  # spy
    now_ms = monotonic_ms()
    for later_ms in (60_000, 20, 70_000):
        client._arm(now_ms + later_ms, now_ms)
    await asyncio.wait_for(taken.wait(), 30)
    await client.close()


@looped
async def test_concurrent_calls_are_limited_and_queued_calls_keep_their_deadline() -> None:
    dropped = ApiKey.INIT_PRODUCER_ID
    with ScriptedBroker({}) as broker:
        broker.script = lambda request, _: "drop" if request.api_key == dropped else None
        client = client_of(broker.address)
        try:
            first = [
                asyncio.create_task(client.call(ANY_BROKER, ID, timeout_ms=60_000))
                for _ in range(MAX_CONCURRENT_CALLS)
            ]
            await asyncio.sleep(0)
            late = await client.call(ANY_BROKER, MetadataRequest([]), timeout_ms=20)
            assert isinstance(late.error, DeadlineExceeded)
            assert "earlier calls are still in flight" in late.error.cause
            assert not late.sent
            patient = asyncio.create_task(client.call(ANY_BROKER, MetadataRequest([])))
            first[0].cancel()
            assert isinstance((await patient).body, MetadataResponse)
        finally:
            await client.close()
        await asyncio.wait(first)


@pytest.mark.parametrize(
    ("steps", "is_reported"),
    [
        ("open post round stall post", True),
        ("post open stall", True),
        ("post stall", False),
        ("post round stall open post", False),
    ],
)
@looped
async def test_blocked_loop_is_logged_only_if_work_was_pending(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, steps: str, is_reported: bool
) -> None:
    stood_ms = 0
    monkeypatch.setattr(
        "ringlog.client.aio.io_loop.monotonic_ms", lambda: monotonic_ms() + stood_ms
    )
    with ScriptedBroker({"t": 1}) as broker:
        client = client_of(broker.address)
        await client.call(ANY_BROKER, ID)
        caplog.clear()
        for step in [*steps.split(), "round"]:
            match step:
                case "open":
                    client.pending_work = ["a batch"]
                case "post":
                    client.post(lambda _: None)
                case "stall":
                    stood_ms = 9_000
                case _:
                    await asyncio.sleep(0)
        await client.close()
    assert caplog.text.count("the event loop was blocked") == is_reported


@looped
async def test_close_returns_in_a_loop_that_threads_cannot_wake(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("ringlog.client.aio.io_loop.CLOSE_WAIT_S", 0.01)
    client = client_of("127.0.0.1:1")
    client._context_closed = asyncio.get_running_loop().create_future()
    await asyncio.wait_for(client.close(), 10)
    assert not client._context_closed.done()
