"""Connection limits and timeouts, tested with plain loopback TCP connections."""

import contextlib
import logging
import os
import socket
import threading
from collections.abc import Iterator

import pytest

from ringlog.broker.network.connections import Connections

NOW_MS = 0
ATTEMPTS = 5


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as made:
        yield made


@contextlib.contextmanager
def connected(listener: socket.socket) -> Iterator[tuple[socket.socket, socket.socket]]:
    """Open a connection, and yield its client socket and its server socket."""
    with socket.create_connection(listener.getsockname(), timeout=20) as peer:
        ours, _ = listener.accept()
        with ours:
            yield peer, ours


def make_connections(
    listener: socket.socket, *, most: int = 100, silent_ms: int = 1 << 30
) -> Connections:
    made = Connections(most=most, silent_ms=silent_ms)
    made.port = listener.getsockname()[1]
    return made


def is_open(peer: socket.socket) -> bool:
    peer.setblocking(False)
    try:
        return peer.recv(1) != b""
    except BlockingIOError:
        return True


def test_only_the_connection_over_the_limit_is_closed(listener: socket.socket) -> None:
    connections = make_connections(listener, most=1)
    with connected(listener) as (first, ours_1), connected(listener) as (second, ours_2):
        connections.opened(ours_1.fileno(), NOW_MS)
        connections.opened(ours_2.fileno(), NOW_MS)
        assert second.recv(1) == b""
        assert is_open(first)
        assert connections.refused == 1
        connections.closed(ours_2.fileno())
        assert len(connections) == 1


@pytest.mark.parametrize(
    ("sent_bytes", "expected"),
    [
        (0, "it sent nothing"),
        (64, "sent 64 bytes but did not finish the handshake in time"),
        (256, "sent 256 bytes but did not finish the handshake"),
        (257, "without identifying itself as a broker; clients must connect to the --listen port"),
    ],
)
def test_log_of_unidentified_connection_depends_on_bytes_received(
    listener: socket.socket, caplog: pytest.LogCaptureFixture, sent_bytes: int, expected: str
) -> None:
    connections = make_connections(listener)
    with caplog.at_level(logging.INFO), connected(listener) as (peer, ours):
        connections.opened(ours.fileno(), NOW_MS)
        peer.sendall(bytes(sent_bytes))
        while sent_bytes and len(ours.recv(1024, socket.MSG_PEEK)) < sent_bytes:
            pass
        connections.close_unidentified(ours.fileno(), NOW_MS)
        (line,) = (row.getMessage() for row in caplog.records)
    assert line.startswith(f"closed a connection on port {connections.port}, which is for other")
    assert expected in line
    assert f"it sent {sent_bytes or 'nothing'}" in line


def test_closed_connection_frees_its_slot(listener: socket.socket) -> None:
    connections = make_connections(listener, most=1)
    with connected(listener) as (_, ours_1), connected(listener) as (second, ours_2):
        connections.opened(ours_1.fileno(), NOW_MS)
        connections.closed(ours_1.fileno())
        connections.opened(ours_2.fileno(), NOW_MS)
        assert is_open(second)
        assert connections.refused == 0


def test_silent_connection_is_closed_and_active_one_is_kept(listener: socket.socket) -> None:
    # Retry, because a stall between a send and the check makes the active connection look silent.
    assert any(closes_only_silent_connection(listener) for _ in range(ATTEMPTS))


def closes_only_silent_connection(listener: socket.socket) -> bool:
    connections = make_connections(listener, silent_ms=200)
    tick = threading.Event()
    with connected(listener) as (silent, ours_1), connected(listener) as (talking, ours_2):
        for ours in (ours_1, ours_2):
            connections.opened(ours.fileno(), NOW_MS)
        for _ in range(2000):
            talking.sendall(b"x")
            assert ours_2.recv(1) == b"x"
            connections.close_silent(NOW_MS)
            if connections.silent_or_unidentified:
                break
            tick.wait(0.01)
        assert silent.recv(1) == b""
        return connections.silent_or_unidentified == 1 and is_open(talking)


def test_unrelated_file_descriptors_are_left_alone(listener: socket.socket) -> None:
    connections = make_connections(listener, most=0, silent_ms=0)
    other_listener = socket.create_server(("127.0.0.1", 0))
    reading, writing = os.pipe()
    with other_listener, connected(other_listener) as (peer, ours):
        for number in (ours.fileno(), reading, writing, listener.fileno(), 1 << 20):
            connections.opened(number, NOW_MS)
        connections.close_silent(NOW_MS)
        assert is_open(peer)
        os.write(writing, b"x")
        assert os.read(reading, 1) == b"x"
    assert connections.refused == 0
    assert connections.silent_or_unidentified == 0
    os.close(reading)
    os.close(writing)


def test_received_bytes_counts_unread_data_and_is_zero_for_non_connections(
    listener: socket.socket,
) -> None:
    connections = make_connections(listener)
    reading, writing = os.pipe()
    with connected(listener) as (peer, ours):
        peer.sendall(bytes(1000))
        assert ours.recv(400, socket.MSG_WAITALL)
        tick = threading.Event()
        for _ in range(2000):
            if connections.received_bytes(ours.fileno()) == 1000:
                break
            tick.wait(0.01)
        assert connections.received_bytes(ours.fileno()) == 1000
        assert ours.recv(600, socket.MSG_WAITALL)
        assert [connections.received_bytes(number) for number in (reading, 1 << 20)] == [0, 0]
    os.close(reading)
    os.close(writing)


def test_flooding_and_rejected_connections_are_closed_counted_and_logged(
    listener: socket.socket, caplog: pytest.LogCaptureFixture
) -> None:
    connections = make_connections(listener)
    with connected(listener) as (flooder, ours_1), connected(listener) as (late, ours_2):
        for ours in (ours_1, ours_2):
            connections.opened(ours.fileno(), NOW_MS)
        connections.close_flooder(ours_1.fileno(), 1234, 1000, NOW_MS)
        connections.refuse_for_backlog(ours_2.fileno(), NOW_MS)
        assert flooder.recv(1) == late.recv(1) == b""
        connections.close_flooder(1 << 20, 1234, 1000, NOW_MS)
    assert (connections.flooders, connections.refused, connections.silent_or_unidentified) == (
        1,
        1,
        0,
    )
    assert "a backlog of 1234 unread bytes; the limit is 1000" in caplog.text
    assert "raise max_session_bytes" in caplog.text
    assert "max_request_bytes" in caplog.text


def test_stalled_reader_is_closed_and_slow_reader_is_kept(
    listener: socket.socket,
) -> None:
    # Retry, because a pause of this process before the check makes the slow reader look stalled.
    assert any(closes_only_stalled_reader(listener) for _ in range(ATTEMPTS))


def closes_only_stalled_reader(listener: socket.socket) -> bool:
    connections = make_connections(listener, silent_ms=400)
    tick = threading.Event()
    with connected(listener) as (deaf, ours_1), connected(listener) as (slow, ours_2):
        for peer, ours in ((b"deaf", ours_1), (b"slow", ours_2)):
            connections.opened(ours.fileno(), NOW_MS)
            connections.register_peer(peer, ours.fileno())
        for _ in range(300):
            deaf.sendall(b"x")
            ours_2.sendall(b"x")
            assert slow.recv(1) == b"x"
            connections.close_stalled([b"deaf", b"slow", b"gone"], NOW_MS)
            if not is_open(deaf):
                return is_open(slow)
            tick.wait(0.01)
    return False
