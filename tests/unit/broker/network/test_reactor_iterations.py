"""Tests for the limits on client work in one event-loop iteration."""

from contextlib import closing

import pytest
import zmq

from ringlog.broker.config.broker import BrokerConfig
from ringlog.broker.network.reactor import Reactor


def test_expensive_requests_do_not_starve_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    handled: list[object] = []
    turns: list[tuple[int, int]] = []
    monkeypatch.setattr(Reactor, "monotonic_ms", staticmethod(lambda: 50 * len(handled)))

    def beat() -> None:
        turns.append((len(handled), reactor.backlog_age_ms()))
        reactor.call_at(0, beat if len(handled) < 7 else reactor.end)

    with closing(Reactor(BrokerConfig())) as reactor, reactor.make_socket(zmq.DEALER) as client:
        # Use inproc, so that all requests are queued before the first iteration.
        reactor._socket.bind("inproc://clients")
        client.connect("inproc://clients")
        for _ in range(7):
            client.send(b"request")
        reactor.receive_from(lambda *message: handled.append(message), lambda *_: None)
        reactor.call_at(0, beat)
        reactor.run()
    assert turns == [(2, 100), (4, 200), (6, 300), (7, 0)]


def test_response_of_many_small_frames_counts_until_it_is_read() -> None:
    with closing(Reactor(BrokerConfig())) as reactor, reactor.make_socket(zmq.DEALER) as client:
        reactor._socket.bind("inproc://clients")
        client.connect("inproc://clients")
        client.send(b"request")
        peer, _ = reactor._socket.recv_multipart()
        reactor.sessions.send(peer, [bytes(1_000)] * 100)
        reactor.sessions.sweep()
        assert reactor.sessions.outbound_bytes > 100_000
