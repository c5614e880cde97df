"""Tests for the broker's internal client: lazy startup, callbacks and closing."""

from collections.abc import Callable
from typing import cast

import pytest

from ringlog.broker.network.internal_client import (
    NetworkInternalClient,
    NullInternalClient,
    own_address,
)
from ringlog.broker.runtime.interface import Runtime
from ringlog.client.errors import ClientClosed, NoBrokerReachable
from ringlog.client.network.requests import ANY_BROKER, Response
from ringlog.client.protocol.messages import MetadataRequest


class Reactor:
    """A stand-in for the runtime that collects posted callbacks."""

    def __init__(self) -> None:
        self.calls: list[Callable[[], None]] = []

    def post(self, call: Callable[[], None]) -> None:
        self.calls.append(call)

    @property
    def as_runtime(self) -> Runtime:
        return cast("Runtime", self)


def test_null_client_fails_requests_asynchronously() -> None:
    reactor, answers = Reactor(), list[Response]()
    client = NullInternalClient(reactor.as_runtime)
    client.request(ANY_BROKER, MetadataRequest(), timeout_ms=10, on_done=answers.append)
    assert answers == []
    reactor.calls.pop()()
    assert isinstance(answers[0].error, NoBrokerReachable)
    client.close()


def test_closed_client_fails_requests_and_starts_nothing() -> None:
    reactor, answers = Reactor(), list[Response]()
    asked: list[str] = []

    def bootstrap() -> list[str]:
        asked.append("bootstrap")
        return ["127.0.0.1:1"]

    client = NetworkInternalClient(reactor.as_runtime, bootstrap)
    assert asked == []
    client.close()
    client.request(ANY_BROKER, MetadataRequest(), timeout_ms=10, on_done=answers.append)
    assert answers == []
    reactor.calls.pop()()
    assert isinstance(answers[0].error, ClientClosed)
    assert not answers[0].sent
    assert asked == ["bootstrap"]


@pytest.mark.parametrize(
    ("listen", "found"),
    [
        ("127.0.0.1:5", "127.0.0.1:5"),
        ("10.0.0.1:5", "10.0.0.1:5"),
        ("0.0.0.0:5", "127.0.0.1:5"),
        ("[::]:5", "127.0.0.1:5"),
    ],
)
def test_own_address_is_the_listener_unless_that_is_a_wildcard(listen: str, found: str) -> None:
    assert own_address(listen) == found
