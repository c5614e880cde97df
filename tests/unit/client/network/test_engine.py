"""The round of a client, on wires that are values."""

import subprocess
import sys
from collections.abc import Sequence
from typing import cast

import pytest

from ringlog.client.errors import ClientClosed, NoBrokerReachable, RinglogError
from ringlog.client.network.dial import Dialled, Progress
from ringlog.client.network.engine import MESSAGES_PER_ROUND, Engine, closed_error
from ringlog.client.network.requests import ANY_BROKER, Answer, Request
from ringlog.client.network.zmq_transport import HUNG_UP, Wire, WireMaker
from ringlog.client.protocol.messages import ApiKey, InitProducerIdRequest
from ringlog.client.runtime.config import ClientConfig
from ringlog.storage.types import Buffer


class StillWire:
    """A connection on which nothing moves by itself."""

    def __init__(self) -> None:
        self.sent: list[list[Buffer]] = []
        self.waiting = self.owed = 0
        self.reasons: list[str] = []
        self.closed: list[int] = []

    def send(self, frames: list[Buffer]) -> None:
        self.sent.append(frames)

    def has_message(self) -> bool:
        return self.waiting > 0

    def receive(self) -> list[Buffer]:
        self.waiting -= 1
        return []

    def ends(self) -> list[str]:
        return self.reasons

    def close(self, linger_ms: int) -> None:
        self.closed.append(linger_ms)


class StillEngine(Engine):
    """See the module."""

    def __init__(self) -> None:
        super().__init__(ClientConfig(("a:1",), bootstrap_timeout_ms=1_000))
        self.dialled: list[tuple[str, Progress]] = []
        self.in_vain: Sequence[str] = ()
        self.watched: list[Wire] = []
        self.wire = StillWire()
        self._maker = cast("WireMaker", self)

    def connect(self, _endpoint: str) -> Wire:
        return cast("Wire", self.wire)

    def _dial(self, address: str, token: Progress, in_vain: Sequence[str]) -> None:
        self.in_vain = in_vain
        self.dialled.append((address, token))

    def _watch(self, wire: Wire) -> None:
        self.watched.append(wire)

    def _unwatch(self, wire: Wire) -> None:
        self.watched.remove(wire)

    def ask(self) -> list[Answer]:
        answers: list[Answer] = []
        request = Request(
            ANY_BROKER,
            InitProducerIdRequest(),
            timeout_ms=60_000,
            on_done=lambda answer, _: answers.append(answer),
        )
        self._inbox.append(lambda now_ms: self.session.submit(request, now_ms))
        self._settle(0)
        return answers

    def open(self) -> None:
        address, token = self.dialled.pop()
        self._dialled(address, token, Dialled("tcp://127.0.0.1:1"), 0)
        self._settle(0)


def test_what_is_asked_is_dialled_and_the_greeting_sent() -> None:
    engine = StillEngine()
    engine.ask()
    engine.open()
    assert engine.watched == [cast("Wire", engine.wire)]
    (greeting,) = engine.wire.sent
    assert ApiKey.VERSIONS in greeting[0][:8]


def test_an_address_that_cannot_be_reached_is_told_with_its_reason() -> None:
    engine = StillEngine()
    answers = engine.ask()
    address, token = engine.dialled.pop()
    engine._dialled(address, token, Dialled(None, "no such host"), 0)
    assert engine.watched == []
    engine._settle(2_000)
    error = answers[0].error
    assert isinstance(error, NoBrokerReachable)
    assert "no such host" in error.cause


def test_a_dialling_that_was_given_up_makes_no_connection() -> None:
    engine = StillEngine()
    engine.ask()
    address, token = engine.dialled.pop()
    engine._drop(address)
    engine._dialled(address, token, Dialled("tcp://127.0.0.1:1"), 0)
    assert engine.watched == []


@pytest.mark.parametrize("is_amid_the_next", [True, False])
def test_a_look_up_that_outlasts_its_attempt_serves_the_next(*, is_amid_the_next: bool) -> None:
    engine, now_ms = StillEngine(), 0
    engine.ask()
    address, token = engine.dialled.pop()
    with token.looking_up("a"):
        engine._drop(address)
        if is_amid_the_next:
            engine._open(address, now_ms)
    engine._dialled(address, token, Dialled("tcp://127.0.0.1:1"), now_ms)
    if not is_amid_the_next:
        assert engine.watched == []
        engine._open(address, now_ms)
    assert engine.watched == [cast("Wire", engine.wire)]
    engine._drop(address)
    engine._open(address, now_ms)
    assert engine.watched == [], "it serves once"


def test_a_round_takes_a_bounded_number_of_messages() -> None:
    engine = StillEngine()
    engine.ask()
    engine.open()
    engine.wire.waiting = MESSAGES_PER_ROUND + 5
    engine._receive("a:1", engine.watched[0], 0)
    assert engine.wire.waiting == 5


def test_all_that_a_connection_owes_is_read_before_its_end_and_no_flood() -> None:
    engine = StillEngine()
    engine.ask()
    engine.open()
    engine.wire.owed, engine.wire.waiting, engine.wire.reasons = 200, 10_000, ["it was closed"]
    engine._look_for_end("a:1", engine.watched[0], 0)
    assert (engine.wire.waiting, engine.watched) == (9_800, [])


def test_what_came_before_the_end_of_a_connection_counts() -> None:
    engine = StillEngine()
    engine.ask()
    engine.open()
    engine.wire.waiting, engine.wire.reasons = 3, ["it was closed", "it was closed"]
    engine._look_for_end("a:1", engine.watched[0], 0)
    assert (engine.wire.waiting, engine.wire.closed, engine.watched) == (0, [0], [])
    engine._settle(1)
    assert engine.session.next_deadline_ms() is not None, "it is dialled again after a pause"


@pytest.mark.parametrize("greets", [False, True])
def test_who_hangs_up_before_it_greets_may_be_full(
    monkeypatch: pytest.MonkeyPatch, *, greets: bool
) -> None:
    """Whether zmq's handshake ends before a full broker hangs up is chance."""
    engine = StillEngine()
    engine.ask()
    engine.open()
    monkeypatch.setattr(engine.session, "is_ready", lambda _: greets)
    engine.wire.waiting, engine.wire.reasons = int(greets), [HUNG_UP]
    engine._look_for_end("a:1", engine.watched[0], 0)
    assert ("max_connections" in str(engine.session.out_of_reach)) != greets


def test_the_end_answers_what_is_open_and_lets_what_was_sent_leave() -> None:
    engine = StillEngine()
    answers = engine.ask()
    engine.open()
    engine._end(closed_error())
    assert isinstance(answers[0].error, ClientClosed)
    assert engine.wire.closed == [1_000]
    late: list[Answer] = []
    request = Request(
        ANY_BROKER,
        InitProducerIdRequest(),
        timeout_ms=60_000,
        on_done=lambda answer, _: late.append(answer),
    )
    engine._inbox.append(lambda now_ms: engine.session.submit(request, now_ms))
    engine._refuse_inbox()
    assert isinstance(late[0].error, ClientClosed)


def test_an_agent_that_fails_at_the_end_does_not_hide_it_from_the_next(
    caplog: pytest.LogCaptureFixture,
) -> None:
    told: list[RinglogError] = []

    class Sound:
        def turn(self, _now_ms: int) -> None:
            return None

        def on_client_ended(self, error: RinglogError) -> None:
            told.append(error)

    class Broken(Sound):
        def on_client_ended(self, error: RinglogError) -> None:
            raise RuntimeError("boom")

    engine = StillEngine()
    engine._agents += [Broken(), Sound()]
    engine._end(closed_error())
    assert told
    assert "boom" in caplog.text


def test_an_endpoint_is_tried_in_vain_until_a_broker_greets_there(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    engine = StillEngine()
    engine.ask()
    told = []
    for step, (endpoint, greets) in enumerate([("x", 0), ("y", 0), ("x", 0), ("y", 1)], 1):
        monkeypatch.setattr(engine.session, "is_ready", lambda _, greets=greets: greets)
        engine._dialled(*engine.dialled.pop(), Dialled(endpoint), 0)
        engine.wire.waiting, engine.wire.reasons = 2, ["it was closed"]
        engine._look_for_end("a:1", engine.watched[0], 0)
        engine._settle(200 * step)
        told.append("".join(engine.in_vain))
    assert told == ["x", "xy", "yx", "x"]


DRAWS = """
import os
from ringlog.client import AsyncBatchProducer, BatchProducer, Consumer

producer, other = BatchProducer("127.0.0.1:1"), AsyncBatchProducer("127.0.0.1:1")
consumer = Consumer(bootstrap_servers="127.0.0.1:1")
owners = (producer._accumulator, other._accumulator, producer._client.session._attempts, consumer)
for _ in range(2):
    if os.fork() == 0:
        print(*(owner._rng.getrandbits(64) for owner in owners), flush=True)
        os._exit(0)
    os.wait()
"""


def test_children_of_a_fork_draw_numbers_of_their_own() -> None:
    said = subprocess.check_output([sys.executable, "-c", DRAWS], text=True, timeout=60)
    assert len(set(said.split())) == 8
