"""The threaded client over real sockets, with a scripted broker or none."""

import os
import queue
import re
import socket
import threading
import time
from unittest.mock import Mock

import pytest

from ringlog.client.errors import (
    ClientClosed,
    ClientForked,
    InternalError,
    InvalidArgument,
    NoBrokerReachable,
    RinglogError,
    UnsupportedVersion,
)
from ringlog.client.network.io_thread import Client, _next_response, monotonic_ms
from ringlog.client.network.requests import ANY_BROKER, AtAddress, AtLeader, Request, Response
from ringlog.client.protocol.messages import (
    ApiKey,
    InitProducerIdRequest,
    InitProducerIdResponse,
    MetadataRequest,
    MetadataResponse,
)
from ringlog.client.runtime import io_log
from ringlog.client.runtime.config import ClientConfig
from tests.unit.client.scripted_broker import ScriptedBroker

ID = InitProducerIdRequest()


def client_of(*addresses: str, **settings: int) -> Client:
    values = {"bootstrap_timeout_ms": 5_000, "connect_timeout_ms": 2_000, **settings}
    return Client(ClientConfig(addresses, **values))  # type: ignore[arg-type]  # dynamic keywords


def error_of(*addresses: str, **settings: int) -> RinglogError:
    client = client_of(*addresses, bootstrap_timeout_ms=400, **settings)
    try:
        error = client.call(ANY_BROKER, ID, timeout_ms=20_000).error
    finally:
        client.close(5)
    assert error is not None
    return error


def test_call_returns_the_response_and_its_frames() -> None:
    with ScriptedBroker({"t": 1}) as broker:
        client = client_of(broker.address)
        found = client.call(ANY_BROKER, MetadataRequest(["t"])).expect(MetadataResponse)
        assert found.topics[0].name == "t"
        assert client.call(AtLeader("t", 0), ID).expect(InitProducerIdResponse).producer_id
        client.close(5)


def test_concurrent_calls_from_many_threads() -> None:
    with ScriptedBroker({"t": 1}) as broker:
        client = client_of(broker.address)
        ids: list[int] = []

        def work() -> None:
            for _ in range(20):
                found = client.call(ANY_BROKER, ID).expect(InitProducerIdResponse)
                ids.append(found.producer_id)

        threads = [threading.Thread(target=work) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        client.close(5)
        assert len(ids) == 80
        assert len(set(ids)) == 80


def unused_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
        return port


def test_error_lists_refused_and_unresolvable_addresses() -> None:
    refused = f"127.0.0.1:{unused_port()}"
    error = error_of(refused, "no-such-host.invalid:5555")
    assert isinstance(error, NoBrokerReachable)
    reasons = dict(error.reasons)
    assert reasons[refused] == "connection refused"
    assert "does not resolve" in reasons["no-such-host.invalid:5555"]


def test_server_with_another_protocol_is_reported() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        stop = threading.Event()

        def serve() -> None:
            server.settimeout(0.1)
            while not stop.is_set():
                try:
                    peer, _ = server.accept()
                except TimeoutError:
                    continue
                with peer:
                    peer.settimeout(0.1)
                    peer.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n" * 4)

        thread = threading.Thread(target=serve)
        thread.start()
        error = error_of(address)
        stop.set()
        thread.join()
    assert isinstance(error, NoBrokerReachable)
    assert address in error.cause


def test_silent_server_is_reported() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        error = error_of(address, connect_timeout_ms=150)
    assert isinstance(error, NoBrokerReachable)
    # The client's timeout and ZeroMQ's handshake timeout are equal, so either may come first.
    assert re.search("accepts connections, but (no|is not a) ringlog broker", error.cause)


def test_version_mismatch_is_reported_immediately() -> None:
    with ScriptedBroker({}) as broker:
        broker.apis[int(ApiKey.METADATA)] = (5, 6)
        broker.version = "7.0.0"
        client = client_of(broker.address, bootstrap_timeout_ms=60_000)
        began = monotonic_ms()
        error = client.call(ANY_BROKER, ID, timeout_ms=60_000).error
        assert monotonic_ms() - began < 30_000, "it waited for a timeout"
        client.close(5)
    assert isinstance(error, UnsupportedVersion)
    assert "7.0.0" in error.cause


def test_client_reconnects_to_a_restarted_broker() -> None:
    broker = ScriptedBroker({"t": 1})
    client = client_of(broker.address, retry_backoff_max_ms=100)
    client.call(ANY_BROKER, ID).expect(InitProducerIdResponse)
    broker.close()
    with ScriptedBroker({"t": 1}, port=broker.port):
        client.call(ANY_BROKER, ID, timeout_ms=10_000).expect(InitProducerIdResponse)
    client.close(5)


def test_disconnect_fails_a_single_attempt_immediately() -> None:
    with ScriptedBroker({}) as broker:
        broker.script = lambda request, _: "drop" if request.api_key else None
        client = client_of(broker.address)
        responses: list[Response] = []
        done = threading.Event()

        def on_done(response: Response, _now_ms: int) -> None:
            responses.append(response)
            done.set()

        route = AtAddress(broker.address)
        client.submit(Request(route, ID, timeout_ms=60_000, on_done=on_done, retry=False))
        while ApiKey.INIT_PRODUCER_ID not in broker.seen:
            assert not done.wait(0.005)
    assert done.wait(5), "the deadline would be a minute"
    assert (responses[0].sent, responses[0].lost) == (True, True)
    client.close(5)


def test_close_fails_pending_and_later_calls() -> None:
    client = client_of(f"127.0.0.1:{unused_port()}", bootstrap_timeout_ms=60_000)
    responses: list[Response] = []
    client.submit(
        Request(
            ANY_BROKER,
            ID,
            timeout_ms=60_000,
            on_done=lambda response, _: responses.append(response),
        )
    )
    client.close(5)
    assert isinstance(responses[0].error, ClientClosed)
    with pytest.raises(ClientClosed):
        client.call(ANY_BROKER, ID)
    client.close(5)


def test_unused_client_closes_without_starting_a_thread() -> None:
    client = client_of("127.0.0.1:1")
    client.close(5)
    with pytest.raises(ClientClosed):
        client.call(ANY_BROKER, ID)


def test_client_survives_a_signal_during_thread_start(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A SIGTERM handler may raise an exception during the first call."""
    start = threading.Thread.start

    def interrupted(thread: threading.Thread) -> None:
        start(thread)
        monkeypatch.undo()
        raise KeyboardInterrupt

    with ScriptedBroker({"t": 1}) as broker:
        for calls in (0, 1):
            client = client_of(broker.address)
            monkeypatch.setattr(threading.Thread, "start", interrupted)
            with pytest.raises(KeyboardInterrupt):
                client.call(ANY_BROKER, ID)
            for _ in range(calls):
                client.call(ANY_BROKER, ID).expect(InitProducerIdResponse)
            client.close(5)


def test_blocking_call_in_a_callback_is_rejected() -> None:
    with ScriptedBroker({}) as broker:
        client = client_of(broker.address)
        errors: list[Exception] = []
        done = threading.Event()

        def on_done(_answer: Response, _now_ms: int) -> None:
            try:
                client.call(ANY_BROKER, ID)
            except InvalidArgument as error:
                errors.append(error)
            done.set()

        client.submit(Request(ANY_BROKER, ID, timeout_ms=5_000, on_done=on_done))
        assert done.wait(10)
        assert "callback" in str(errors[0])
        client.close(5)


def test_io_thread_failure_is_reported_to_all_callers(caplog: pytest.LogCaptureFixture) -> None:
    client = client_of(f"127.0.0.1:{unused_port()}", bootstrap_timeout_ms=60_000)
    responses: list[Response] = []
    client.submit(
        Request(
            ANY_BROKER,
            ID,
            timeout_ms=60_000,
            on_done=lambda response, _: responses.append(response),
        )
    )

    def planted(_now_ms: int) -> None:
        raise ZeroDivisionError

    client.post(planted)
    assert client._thread is not None
    client._thread.join(10)
    assert isinstance(responses[0].error, InternalError)
    with pytest.raises(InternalError):
        client.call(ANY_BROKER, ID)
    io_log.flush()
    assert "ZeroDivisionError" in caplog.text


def test_client_fails_in_a_forked_child_and_works_in_the_parent() -> None:
    with ScriptedBroker({}) as broker:
        client, unused = client_of(broker.address), client_of(broker.address)
        client.call(ANY_BROKER, ID).expect(InitProducerIdResponse)
        child = os.fork()
        if child == 0:
            code = 1
            try:
                client.call(ANY_BROKER, ID)
            except ClientForked:
                # A client that was unused before the fork works in the child.
                code = 0 if unused.call(ANY_BROKER, ID).error is None else 2
            finally:
                os._exit(code)
        _, status = os.waitpid(child, 0)
        assert os.waitstatus_to_exitcode(status) == 0
        client.call(ANY_BROKER, ID).expect(InitProducerIdResponse)
        client.close(5)
        unused.close(5)


def test_idle_client_sleeps() -> None:
    with ScriptedBroker({}) as broker:
        client = client_of(broker.address)
        client.call(ANY_BROKER, ID).expect(InitProducerIdResponse)
        rounds: list[int] = []
        settle = client._run_due

        def counted(now_ms: int) -> int | None:
            rounds.append(now_ms)
            return settle(now_ms)

        client._run_due = counted  # type: ignore[method-assign]  # counts iterations
        threading.Event().wait(0.2)
        assert len(rounds) < 5
        client.close(5)


def test_clock_is_monotonic_milliseconds() -> None:
    assert abs(monotonic_ms() - time.monotonic() * 1000) < 50


def test_unencodable_request_fails_without_affecting_others() -> None:
    with ScriptedBroker({"t": 1}) as broker:
        client = client_of(broker.address)
        for name in ("\udcff", 2**70):
            bad = client.call(ANY_BROKER, MetadataRequest([name]))  # type: ignore[list-item]  # deliberate
            assert isinstance(bad.error, InvalidArgument)
            assert not bad.sent
        assert client.call(ANY_BROKER, ID).error is None
        client.close(5)


class Bomb:
    """An agent that raises an exception once it is armed."""

    armed = False
    on_complete = 0

    def tick(self, _now_ms: int) -> None:
        if self.armed:
            raise RuntimeError("boom")

    def on_client_ended(self, _error: RinglogError) -> None:
        self.on_complete += 1
        raise RuntimeError("boom again")


@pytest.mark.parametrize("place", ["turn", "inbox", "callback", "routing"])
def test_io_thread_failure_wakes_all_waiters_immediately(place: str) -> None:
    client = client_of("127.0.0.1:1", bootstrap_timeout_ms=60_000)
    bomb, other = Bomb(), Bomb()
    client.attach(bomb)
    client.attach(other)
    responses: list[Response] = []
    ended = threading.Semaphore(0)

    def on_done(response: Response, _now_ms: int) -> None:
        responses.append(response)
        ended.release()

    def fail(*_: object) -> None:
        raise RuntimeError("boom")

    for _ in range(2):
        client.submit(Request(ANY_BROKER, ID, timeout_ms=60_000, on_done=on_done))
    match place:
        case "turn":
            client.post(lambda _: setattr(bomb, "armed", True))
        case "inbox":
            client.post(fail)
        case "callback":
            client.submit(Request(AtAddress("a:1"), ID, timeout_ms=1, on_done=fail))
        case _:
            # This request is only partly routed, so it is in no queue.
            client.post(lambda _: setattr(client.network, "_route", fail))
            client.submit(Request(ANY_BROKER, ID, timeout_ms=60_000, on_done=on_done))
    count = 3 if place == "routing" else 2
    for _ in range(count):
        assert ended.acquire(timeout=10)
    assert all("boom" in str(response.error) for response in responses)
    assert len(responses) == count
    with pytest.raises(InternalError, match="boom"):
        client.post(fail)
    client.close(5)
    assert bomb.on_complete
    assert other.on_complete, "notified although the first agent raised again"


def test_guard_keeps_waiting_after_the_process_was_suspended() -> None:
    late = (0, Response())
    completed = Mock(get=Mock(side_effect=[queue.Empty, late]))
    assert _next_response(completed, 1_000) is late
