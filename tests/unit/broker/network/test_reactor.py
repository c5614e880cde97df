"""Tests for the event loop and the client listener, run one iteration at a time."""

import socket
import time
from collections.abc import Iterator
from unittest import mock

import pytest
import zmq

from ringlog.broker.config.endpoint import ListenFailed
from ringlog.broker.network.reactor import (
    BACKLOG_CHECK_MS,
    SKIPPED_FRAMES_PER_ITERATION,
    SWEEP_INTERVAL_MS,
    ZERO_COPY_BYTES,
    Reactor,
    monitor_events,
)
from ringlog.client.protocol.framing import MAX_HEADER_BYTES, MAX_PAYLOAD_FRAMES
from tests.unit.broker.socket_bench import (
    ANY_PORT,
    TIMEOUT_S,
    SocketBench,
    is_closed_by_peer,
    socket_bench,
)

LIMIT = 2 << 20
"""The byte limit for a frame, for a session and for all sessions."""


class Loop:
    def __init__(self, bench: SocketBench) -> None:
        self.bench = bench
        self.reactor = bench.reactor
        self.connections = bench.reactor.connections
        self.endpoint = self.reactor.bind(ANY_PORT)
        self.peer = b""
        self.heard: list[tuple[bytes, int | str]] = []
        """Each received header, with its number of frames or the reason for discarding them."""
        self.listen()
        self.dealer = bench.dealer(self.endpoint)
        self.dealer.send(b"hello")
        self.hear(1)
        bench.until(lambda: self.connections)

    def listen(self) -> None:
        self.reactor.receive_from(
            lambda peer, header, frames: self._note(peer, bytes(header), len(frames)),
            lambda peer, header, cause, _: self._note(peer, bytes(header), cause),
        )

    def _note(self, peer: bytes, header: bytes, rest: int | str) -> None:
        self.peer = peer
        self.heard.append((header, rest))

    def hear(self, count: int) -> list[tuple[bytes, int | str]]:
        self.bench.until(lambda: len(self.heard) >= count)
        heard, self.heard = self.heard, []
        return heard


@pytest.fixture
def loop() -> Iterator[Loop]:
    limits = dict.fromkeys(("max_message_bytes", "max_session_bytes", "max_request_bytes"), LIMIT)
    with socket_bench(send_queue=1, **limits) as bench:
        yield Loop(bench)


def test_client_is_connected_even_if_its_message_precedes_the_accept_event(loop: Loop) -> None:
    loop.reactor._poller.unregister(loop.reactor._monitor_descriptor)
    loop.bench.dealer(loop.endpoint).send(b"hello")
    loop.hear(1)
    assert loop.connections.is_connected(loop.peer)


def test_idle_broker_forgets_the_estimated_backlog_of_closed_connections(loop):
    read_ahead = loop.reactor._read_ahead
    loop.bench.dealer(loop.endpoint).send(b"hello")
    loop.hear(1)
    read_ahead.orphaned_bytes = 1 << 40
    loop.bench.run_iteration()
    assert read_ahead.orphaned_bytes == 0


def test_both_clocks_count_milliseconds() -> None:
    for ours, theirs in ((Reactor.now_ms, time.time), (Reactor.monotonic_ms, time.monotonic)):
        assert theirs() * 1000 - 2 < ours() < theirs() * 1000 + 1


@pytest.mark.parametrize("beyond", [1, 2, 2 * SKIPPED_FRAMES_PER_ITERATION + 2])
def test_too_many_frames_are_refused_and_the_next_message_is_read(loop: Loop, beyond: int) -> None:
    most = MAX_PAYLOAD_FRAMES
    for header, count in ((b"a", most), (b"b", most + beyond), (b"c", 0)):
        loop.dealer.send_multipart([header] + [b""] * count)
    refusal = f"the message has more than {most} payload frames"
    assert loop.hear(3) == [(b"a", most), (b"b", refusal), (b"c", 0)]


def test_oversized_message_is_rejected_without_counting_as_a_flood(loop: Loop) -> None:
    frame = bytes(LIMIT)
    refusal = f"the message has more than {LIMIT} payload bytes (read {LIMIT + 1})"
    for _ in range(3):
        loop.dealer.send_multipart([b"a", frame])
        loop.dealer.send_multipart([b"b", frame, b"x", frame])
        assert loop.hear(2) == [(b"a", 1), (b"b", refusal)]
    loop.bench.run_iteration(BACKLOG_CHECK_MS)
    assert loop.connections.flooders == 0


def test_oversized_frame_closes_the_connection(loop: Loop) -> None:
    loop.dealer.send(bytes(LIMIT + 1))
    loop.bench.until(lambda: not loop.connections)
    assert loop.heard == []


def test_low_batch_limit_does_not_limit_headers() -> None:
    most_bytes, header = 64 << 10, bytes(MAX_HEADER_BYTES)
    with socket_bench(max_message_bytes=most_bytes) as bench:
        loop = Loop(bench)
        loop.dealer.send_multipart([b"a", bytes(most_bytes + 1)])
        loop.dealer.send_multipart([header, bytes(most_bytes)])
        assert loop.hear(2) == [(b"a", f"a batch has more than {most_bytes} bytes"), (header, 1)]


def test_flooder_is_closed_and_new_connections_refused_until_its_backlog_is_read(
    loop: Loop,
) -> None:
    loop.bench.run_iteration(BACKLOG_CHECK_MS)
    for _ in range(2):
        loop.reactor.stop_receiving()
    for _ in range(4):
        loop.dealer.send_multipart([bytes(MAX_HEADER_BYTES), bytes(LIMIT)])
    loop.bench.until(lambda: not loop.connections, BACKLOG_CHECK_MS)
    early = loop.bench.raw_connection(loop.endpoint)
    loop.bench.until(lambda: is_closed_by_peer(early))
    loop.listen()
    loop.bench.run_iteration()
    loop.bench.dealer(loop.endpoint).send(b"late")
    assert loop.hear(1) == [(b"late", 0)]
    assert (loop.connections.flooders, loop.connections.refused) == (1, 1)


def test_connections_are_capped_and_checked_for_silence(loop: Loop) -> None:
    loop.reactor.limit_connections(1)
    second = loop.bench.raw_connection(loop.endpoint)
    loop.bench.until(lambda: is_closed_by_peer(second), BACKLOG_CHECK_MS)
    with mock.patch.object(loop.connections, "close_silent") as end_silent:
        for _ in range(2):
            loop.bench.run_iteration(loop.bench.config.heartbeat_interval_ms)
            end_silent.assert_called_with(loop.bench.now_ms)


def test_queued_responses_are_sent_in_order_without_a_timer(loop: Loop) -> None:
    sessions = loop.reactor.sessions
    replies = [[b"%d" % number, b"x"] for number in range(50)]
    assert all(sessions.send(loop.peer, reply) for reply in replies)
    loop.bench.until(lambda: not sessions.has_unsent_replies)
    assert [loop.dealer.recv_multipart() for _ in replies] == replies


def test_large_response_counts_until_it_is_sent(loop: Loop) -> None:
    sessions, reply = loop.reactor.sessions, [b"a", bytes(ZERO_COPY_BYTES)]
    for _ in range(2):
        sessions.send(loop.peer, reply)
        assert sessions.outbound_bytes > ZERO_COPY_BYTES
        loop.bench.until(lambda: not sessions.outbound_bytes, SWEEP_INTERVAL_MS)
        assert loop.dealer.recv_multipart() == reply


def test_response_to_an_unknown_client_is_counted_as_dropped(loop: Loop) -> None:
    assert not loop.reactor.sessions.send(b"nobody", [b"a"])
    assert loop.reactor.sessions.drops.vanished == 1


def test_callback_exception_ends_the_loop_unless_on_broken_handles_it(loop: Loop) -> None:
    bug = mock.Mock(side_effect=KeyError("bug"))
    loop.reactor.call_at(0, bug)
    loop.reactor.call_at(0, loop.reactor.end)
    with pytest.raises(KeyError):
        loop.reactor.run()
    reported: list[Exception] = []
    loop.reactor.on_broken = reported.append
    loop.reactor.post(bug)
    loop.reactor.run()
    assert reported == [bug.side_effect]


def test_port_in_use_error_has_a_hint(loop: Loop) -> None:
    with socket_bench() as other, pytest.raises(ListenFailed) as caught:
        other.reactor.bind(loop.endpoint)
    assert caught.value.code == "LISTEN_FAILED"
    assert "another process is listening" in caught.value.hint
    other.reactor.close()  # closing twice is allowed


def test_unread_monitor_events_do_not_block_zeromq(loop: Loop) -> None:
    address = (loop.endpoint.host, loop.endpoint.port)
    try:
        for _ in range(1100):  # two events each, which exceeds the default queue of 2000
            with socket.create_connection(address, TIMEOUT_S) as stranger:
                assert stranger.recv(1), "ZeroMQ greets"
    finally:
        reported = [kind for kind, _ in monitor_events(loop.reactor._monitor)]
    assert reported.count(zmq.EVENT_ACCEPTED) == 1100
