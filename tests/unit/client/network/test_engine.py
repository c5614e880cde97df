"""The engine's event-loop iteration, tested with fake transports."""

import subprocess
import sys
from collections.abc import Sequence
from typing import cast

import pytest

from ringlog.client.errors import ClientClosed, NoBrokerReachable, RinglogError
from ringlog.client.network.connections.probe import ProbeResult, ProbeState
from ringlog.client.network.connections.zmq_transport import HUNG_UP, Transport, TransportFactory
from ringlog.client.network.engine import MESSAGES_PER_ITERATION, Engine, closed_error
from ringlog.client.network.requests import ANY_BROKER, Request, Response
from ringlog.client.protocol.messages import ApiKey, InitProducerIdRequest
from ringlog.client.runtime.config import ClientConfig
from ringlog.storage.types import Buffer


class FakeTransport:
    """A fake transport that the test controls."""

    def __init__(self) -> None:
        self.sent: list[list[Buffer]] = []
        self.waiting = self.outstanding = 0
        self.reasons: list[str] = []
        self.closed: list[int] = []

    def send(self, frames: list[Buffer]) -> None:
        self.sent.append(frames)

    def has_message(self) -> bool:
        return self.waiting > 0

    def receive(self) -> list[Buffer]:
        self.waiting -= 1
        return []

    def disconnect_reasons(self) -> list[str]:
        return self.reasons

    def close(self, linger_ms: int) -> None:
        self.closed.append(linger_ms)


class FakeEngine(Engine):
    """An engine whose probes and I/O the test performs by hand."""

    def __init__(self) -> None:
        super().__init__(ClientConfig(("a:1",), bootstrap_timeout_ms=1_000))
        self.probes: list[tuple[str, ProbeState]] = []
        self.unverified: Sequence[str] = ()
        self.watched: list[Transport] = []
        self.transport = FakeTransport()
        self._transport_factory = cast("TransportFactory", self)

    def connect(self, _endpoint: str, _keys: object) -> Transport:
        return cast("Transport", self.transport)

    def _start_probe(self, address: str, token: ProbeState, unverified: Sequence[str]) -> None:
        self.unverified = unverified
        self.probes.append((address, token))

    def _watch(self, transport: Transport) -> None:
        self.watched.append(transport)

    def _unwatch(self, transport: Transport) -> None:
        self.watched.remove(transport)

    def ask(self) -> list[Response]:
        responses: list[Response] = []
        request = Request(
            ANY_BROKER,
            InitProducerIdRequest(),
            timeout_ms=60_000,
            on_done=lambda response, _: responses.append(response),
        )
        self._inbox.append(lambda now_ms: self.network.submit(request, now_ms))
        self._run_due(0)
        return responses

    def open(self) -> None:
        address, token = self.probes.pop()
        self._on_probed(address, token, ProbeResult("tcp://127.0.0.1:1"), 0)
        self._run_due(0)


def test_request_triggers_a_probe_and_a_handshake() -> None:
    engine = FakeEngine()
    engine.ask()
    engine.open()
    assert engine.watched == [cast("Transport", engine.transport)]
    (handshake,) = engine.transport.sent
    assert ApiKey.VERSIONS in handshake[0][:8]


def test_unreachable_address_is_reported_with_its_reason() -> None:
    engine = FakeEngine()
    responses = engine.ask()
    address, token = engine.probes.pop()
    engine._on_probed(address, token, ProbeResult(None, "no such host"), 0)
    assert engine.watched == []
    engine._run_due(2_000)
    error = responses[0].error
    assert isinstance(error, NoBrokerReachable)
    assert "no such host" in error.cause


def test_abandoned_probe_opens_no_connection() -> None:
    engine = FakeEngine()
    engine.ask()
    address, token = engine.probes.pop()
    engine._drop(address)
    engine._on_probed(address, token, ProbeResult("tcp://127.0.0.1:1"), 0)
    assert engine.watched == []


@pytest.mark.parametrize("is_during_next_attempt", [True, False])
def test_late_dns_result_is_used_by_the_next_attempt(*, is_during_next_attempt: bool) -> None:
    engine, now_ms = FakeEngine(), 0
    engine.ask()
    address, token = engine.probes.pop()
    with token.resolving("a"):
        engine._drop(address)
        if is_during_next_attempt:
            engine._open(address, now_ms)
    engine._on_probed(address, token, ProbeResult("tcp://127.0.0.1:1"), now_ms)
    if not is_during_next_attempt:
        assert engine.watched == []
        engine._open(address, now_ms)
    assert engine.watched == [cast("Transport", engine.transport)]
    engine._drop(address)
    engine._open(address, now_ms)
    assert engine.watched == [], "a late result is used only once"


def test_iteration_reads_a_bounded_number_of_messages() -> None:
    engine = FakeEngine()
    engine.ask()
    engine.open()
    engine.transport.waiting = MESSAGES_PER_ITERATION + 5
    engine._receive("a:1", engine.watched[0], 0)
    assert engine.transport.waiting == 5


def test_outstanding_responses_are_read_before_a_disconnect_but_a_flood_is_not() -> None:
    engine = FakeEngine()
    engine.ask()
    engine.open()
    engine.transport.outstanding, engine.transport.waiting, engine.transport.reasons = (
        200,
        10_000,
        ["it was closed"],
    )
    engine._check_disconnect("a:1", engine.watched[0], 0)
    assert (engine.transport.waiting, engine.watched) == (9_800, [])


def test_response_received_before_a_disconnect_is_processed() -> None:
    engine = FakeEngine()
    engine.ask()
    engine.open()
    engine.transport.waiting, engine.transport.reasons = 3, ["it was closed", "it was closed"]
    engine._check_disconnect("a:1", engine.watched[0], 0)
    assert (engine.transport.waiting, engine.transport.closed, engine.watched) == (0, [0], [])
    engine._run_due(1)
    assert engine.network.next_deadline_ms() is not None, "a reconnect is scheduled"


@pytest.mark.parametrize("greets", [False, True])
def test_disconnect_before_the_handshake_suggests_max_connections(
    monkeypatch: pytest.MonkeyPatch, *, greets: bool
) -> None:
    """A broker at its limit may disconnect before or after the ZMTP handshake completes."""
    engine = FakeEngine()
    engine.ask()
    engine.open()
    monkeypatch.setattr(engine.network, "is_ready", lambda _: greets)
    engine.transport.waiting, engine.transport.reasons = int(greets), [HUNG_UP]
    engine._check_disconnect("a:1", engine.watched[0], 0)
    assert ("max_connections" in str(engine.network.unreachable_error)) != greets


def test_stop_fails_pending_requests_and_lingers() -> None:
    engine = FakeEngine()
    responses = engine.ask()
    engine.open()
    engine._end(closed_error())
    assert isinstance(responses[0].error, ClientClosed)
    assert engine.transport.closed == [1_000]
    late: list[Response] = []
    request = Request(
        ANY_BROKER,
        InitProducerIdRequest(),
        timeout_ms=60_000,
        on_done=lambda response, _: late.append(response),
    )
    engine._inbox.append(lambda now_ms: engine.network.submit(request, now_ms))
    engine._drain_inbox()
    assert isinstance(late[0].error, ClientClosed)


def test_agent_failing_at_stop_does_not_affect_the_next(
    caplog: pytest.LogCaptureFixture,
) -> None:
    reported: list[RinglogError] = []

    class Sound:
        def tick(self, _now_ms: int) -> None:
            return None

        def on_client_ended(self, error: RinglogError) -> None:
            reported.append(error)

    class Broken(Sound):
        def on_client_ended(self, error: RinglogError) -> None:
            raise RuntimeError("boom")

    engine = FakeEngine()
    engine._agents += [Broken(), Sound()]
    engine._end(closed_error())
    assert reported
    assert "boom" in caplog.text


def test_endpoint_is_unverified_until_a_handshake_succeeds(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    engine = FakeEngine()
    engine.ask()
    reported = []
    for step, (endpoint, greets) in enumerate([("x", 0), ("y", 0), ("x", 0), ("y", 1)], 1):
        monkeypatch.setattr(engine.network, "is_ready", lambda _, greets=greets: greets)
        engine._on_probed(*engine.probes.pop(), ProbeResult(endpoint), 0)
        engine.transport.waiting, engine.transport.reasons = 2, ["it was closed"]
        engine._check_disconnect("a:1", engine.watched[0], 0)
        engine._run_due(200 * step)
        reported.append("".join(engine.unverified))
    assert reported == ["x", "xy", "yx", "x"]


DRAWS = """
import os
from ringlog.client import AsyncBatchProducer, BatchProducer, Consumer

producer, other = BatchProducer("127.0.0.1:1"), AsyncBatchProducer("127.0.0.1:1")
consumer = Consumer(bootstrap_servers="127.0.0.1:1")
owners = (producer._accumulator, other._accumulator, producer._client.network._requests)
generators = [owner._rng for owner in owners] + [consumer._fetcher._retries.rng]
for _ in range(2):
    if os.fork() == 0:
        print(*(generator.getrandbits(64) for generator in generators), flush=True)
        os._exit(0)
    os.wait()
"""


def test_forked_children_reseed_their_random_generators() -> None:
    output = subprocess.check_output([sys.executable, "-c", DRAWS], text=True, timeout=60)
    assert len(set(output.split())) == 8
