"""Tests for tracking and closing connections, with plain loopback sockets."""

import contextlib
import logging
import os
import socket
from collections.abc import Callable, Iterator

import pytest

from ringlog.broker.network.connections import (
    COORDINATOR_ID,
    HANDSHAKE_BYTES,
    IDENTIFY_TIMEOUT_MS,
    Connections,
)
from ringlog.client.network.connections.connection import Connection
from ringlog.client.network.connections.traffic import TcpCounters
from tests.unit.broker.socket_bench import is_closed_by_peer
from tests.unit.no_descriptors import no_descriptors


class Listener:
    def __init__(self, stack: contextlib.ExitStack) -> None:
        self.stack = stack
        self.socket = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.connections = Connections(most=2, silent_ms=600_000)
        self.connections.port = self.socket.getsockname()[1]

    def accept(self, said: bytes = b"") -> socket.socket:
        """Return the server side of a new connection on which the client has sent `said`."""
        theirs = self.stack.enter_context(socket.create_connection(self.socket.getsockname()))
        ours = self.stack.enter_context(self.socket.accept()[0])
        theirs.sendall(said)
        ours.recv(len(said), socket.MSG_WAITALL)
        self.connections.opened(ours.fileno(), 0)
        return ours

    def counts(self) -> tuple[int, int, int]:
        return (
            self.connections.refused,
            self.connections.silent_or_unidentified,
            self.connections.flooders,
        )


@pytest.fixture
def listener(caplog: pytest.LogCaptureFixture) -> Iterator[Listener]:
    caplog.set_level(logging.INFO)
    with contextlib.ExitStack() as stack:
        yield Listener(stack)


def test_late_message_from_a_closed_connection_does_not_displace_the_new_peer(
    listener: Listener,
) -> None:
    connections, number = listener.connections, listener.accept().fileno()
    connections.register_peer(b"old", number)
    connections.closed(number)
    connections.register_peer(b"old", number)
    assert not connections.is_connected(b"old")
    connections.opened(number, 0)
    for peer in (b"new", b"old", b"new"):
        connections.register_peer(peer, number)
    assert connections.is_connected(b"new")
    connections.closed(number)
    assert not connections.is_connected(b"new")
    assert not connections.is_connected(b"old")


def test_connection_over_the_limit_is_closed_until_a_slot_is_free(
    listener: Listener, caplog: pytest.LogCaptureFixture
) -> None:
    made = [listener.accept() for _ in range(3)]
    assert [is_closed_by_peer(each) for each in made] == [False, False, True]
    assert "limit of 2 connections is reached (max_connections)" in caplog.text
    for each in made[1:]:
        listener.connections.closed(each.fileno())
    assert not is_closed_by_peer(listener.accept())
    assert (len(listener.connections), listener.counts()) == (2, (1, 0, 0))


@pytest.mark.parametrize(
    ("end", "counts", "logged"),
    [
        (lambda of, number: of.refuse_for_backlog(number, 0), (1, 0, 0), "max_request_bytes"),
        (lambda of, number: of.close_unidentified(number, 0), (0, 1, 0), "for other brokers"),
        (lambda of, number: of.close_flooder(number, 9, 8, 0), (0, 0, 1), "the limit is 8"),
    ],
)
def test_each_close_reason_closes_one_connection_and_is_counted_and_logged(
    listener: Listener,
    caplog: pytest.LogCaptureFixture,
    end: Callable[[Connections, int], None],
    counts: tuple[int, int, int],
    logged: str,
) -> None:
    one, other = listener.accept(), listener.accept()
    end(listener.connections, one.fileno())
    assert (is_closed_by_peer(one), is_closed_by_peer(other), listener.counts()) == (
        True,
        False,
        counts,
    )
    assert logged in caplog.text


@pytest.mark.parametrize(
    ("size", "logged"),
    [
        (0, "it sent nothing"),
        (HANDSHAKE_BYTES, "did not finish the handshake"),
        (HANDSHAKE_BYTES + 1, "--listen"),
    ],
)
def test_log_describes_what_an_unidentified_connection_sent(
    listener: Listener, caplog: pytest.LogCaptureFixture, size: int, logged: str
) -> None:
    number = listener.accept(bytes(size)).fileno()
    assert listener.connections.received_bytes(number) == size
    listener.connections.close_unidentified(number, 0)
    assert logged in caplog.text


def test_silent_connection_is_closed_at_the_timeout(
    listener: Listener, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    ours = listener.accept(b"x")
    listener.connections.close_silent(0)
    assert not is_closed_by_peer(ours)
    silent = TcpCounters(0, 600_000, 0, 0, 1)
    monkeypatch.setattr("ringlog.broker.network.connections._read_tcp_stats", lambda _: silent)
    listener.connections.close_silent(0)
    assert (is_closed_by_peer(ours), listener.counts()) == (True, (0, 1, 0))
    assert "nothing for 600000 ms" in caplog.text


def test_closed_or_reused_descriptor_is_left_alone(
    listener: Listener,
) -> None:
    foreign = Listener(listener.stack).accept()
    local = listener.stack.enter_context(socket.socket(socket.AF_UNIX))
    for number in (foreign.fileno(), local.fileno(), listener.socket.fileno(), 1 << 30):
        listener.connections.opened(number, 0)
        listener.connections.close_unidentified(number, 0)
        assert listener.connections.received_bytes(number) == 0
    listener.connections.close_silent(0)
    assert (is_closed_by_peer(foreign), listener.counts()) == (False, (0, 0, 0))


def test_duplicate_of_a_non_socket_descriptor_is_not_leaked(listener: Listener) -> None:
    reading, writing = os.pipe2(os.O_NONBLOCK)
    listener.stack.callback(os.close, reading)
    listener.connections.close_unidentified(writing, 0)
    os.close(writing)
    assert os.read(reading, 1) == b"", "a pipe ends with its last writer"


def test_only_our_connections_are_closed_when_out_of_descriptors(listener: Listener) -> None:
    ours, foreign = listener.accept(), Listener(listener.stack).accept()
    with no_descriptors():
        for each in (ours, foreign):
            listener.connections.refuse_for_backlog(each.fileno(), 0)
    assert (is_closed_by_peer(ours), is_closed_by_peer(foreign), listener.counts()) == (
        True,
        False,
        (1, 0, 0),
    )
    assert ours.getsockname()[1] == listener.connections.port, "the number is still its owner's"


@pytest.fixture
def full(listener: Listener) -> Listener:
    """Return a listener at its connection limit, with two spare slots."""
    listener.connections._spare = 2
    listener.accept()
    listener.accept()
    return listener


def greet(listener: Listener, client_id: str | None) -> socket.socket:
    ours = listener.accept()
    said = b"nonsense" if client_id is None else Connection("").handshake_request(client_id, "1")
    listener.connections.check_first_message(ours.fileno(), memoryview(said), 0)
    return ours


def test_spare_slots_are_limited_and_only_for_coordinators(full: Listener) -> None:
    made = [greet(full, one) for one in ("mine", None, *[COORDINATOR_ID] * 3)]
    full.connections.close_provisional(IDENTIFY_TIMEOUT_MS)
    assert [is_closed_by_peer(one) for one in made] == [True, True, False, False, True]
    full.connections.closed(made[2].fileno())
    assert not is_closed_by_peer(greet(full, COORDINATOR_ID))


def test_silent_provisional_connection_expires_and_does_not_block_a_coordinator(
    full: Listener,
) -> None:
    made = [full.accept(), full.accept(), greet(full, COORDINATOR_ID)]
    full.connections.close_provisional(IDENTIFY_TIMEOUT_MS - 1)
    assert [is_closed_by_peer(one) for one in made] == [True, False, False]
    full.connections.close_provisional(IDENTIFY_TIMEOUT_MS)
    assert [is_closed_by_peer(one) for one in made] == [True, True, False]


def test_coordinator_in_a_spare_slot_does_not_use_a_client_slot(full: Listener) -> None:
    greet(full, COORDINATOR_ID)
    full.connections.closed(next(iter(full.connections._open)))
    assert not is_closed_by_peer(greet(full, "mine"))
