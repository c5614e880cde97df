"""Tests for an outgoing link: connecting, backoff and name resolution."""

import socket
import threading
from collections.abc import Iterator
from unittest import mock

import pytest
import zmq

from ringlog.broker.peers.link import INITIAL_BACKOFF_MS, MAX_BACKOFF_MS, PeerLink
from tests.unit.broker.socket_bench import SocketBench, socket_bench
from tests.unit.no_descriptors import no_descriptors


class LinkHarness:
    def __init__(self, bench: SocketBench) -> None:
        self.bench = bench
        self.reported: list[str] = []
        self.router = bench.external_socket(zmq.ROUTER)
        self.router.rcvhwm = 1
        self.port = self.router.bind_to_random_port("tcp://127.0.0.1")
        self.link = PeerLink(
            bench.reactor, bench.config, "7", send_queue=2,
            on_up=lambda: self.reported.append("up"), on_down=self.reported.append,
        )  # fmt: skip
        bench.stack.callback(self.link.close)

    def next(self) -> str:
        self.bench.until(lambda: self.reported)
        return self.reported.pop(0)

    def turn(self, after_ms: int = 0) -> None:
        """Advance the clock and process the DNS lookups that have finished."""
        self.bench.run_iteration(after_ms)
        for thread in threading.enumerate():
            if thread.name == "ringlog-resolve-7":
                thread.join()
        self.bench.run_iteration()

    def dials_after(self, pause_ms: int) -> None:
        before = len(self.bench.sockets)
        self.turn(pause_ms - 1)
        assert len(self.bench.sockets) == before
        self.turn(1)
        assert len(self.bench.sockets) == before + 1


def resolve(host: str, port: int, **_: object) -> list[tuple[tuple[str, int]]]:
    assert threading.current_thread().daemon, "neither the reactor nor the end waits for it"
    if host == "unknown":
        raise socket.gaierror("no such name")
    return [(("127.0.0.2", port),), (("127.0.0.1", port),)]


@pytest.fixture
def dialler(monkeypatch: pytest.MonkeyPatch) -> Iterator[LinkHarness]:
    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    with socket_bench() as bench:
        yield LinkHarness(bench)


def test_messages_are_accepted_while_up_and_arrive_intact(dialler: LinkHarness) -> None:
    dialler.link.connect(f"127.0.0.1:{dialler.port}")
    assert (dialler.link.up, dialler.link.send([b"early"])) == (False, False)
    assert dialler.next() == "up"
    for frames in ([b"a"], [b"b", bytes(100_000), b"c"]):
        assert dialler.link.send(frames)
        assert dialler.router.recv_multipart()[1:] == frames
    dialler.turn()
    (dealer,) = dialler.bench.sockets
    assert (dealer.heartbeat_ivl, dealer.handshake_ivl, dealer.sndhwm) == (10_000, 30_000, 2)
    dialler.link.close()
    dialler.turn(MAX_BACKOFF_MS)
    assert (dialler.link.up, dialler.link.send([b"late"]), dialler.reported) == (False, False, [])


def test_send_does_not_block_on_a_stalled_peer(dialler: LinkHarness) -> None:
    dialler.link.connect(f"127.0.0.1:{dialler.port}")
    assert dialler.next() == "up"
    frame = bytes(1 << 20)
    assert not all(dialler.link.send([frame]) for _ in range(200))


def test_backoff_doubles_up_to_the_maximum_and_stops_on_close(dialler: LinkHarness) -> None:
    dialler.link.connect(str(dialler.bench.refusing_endpoint()))
    for attempt in range(6):
        assert "the connection was refused" in dialler.next()
        dialler.dials_after(min(INITIAL_BACKOFF_MS * 2**attempt, MAX_BACKOFF_MS))
    dialler.next()
    dialler.link.close()
    dialler.turn(MAX_BACKOFF_MS)
    assert len(dialler.bench.sockets) == 7


def test_resolved_addresses_rotate_and_success_resets_the_backoff(dialler: LinkHarness) -> None:
    dialler.link.connect(f"twofold:{dialler.port}")
    assert "the connection was refused" in dialler.next()
    dialler.dials_after(INITIAL_BACKOFF_MS)
    assert dialler.next() == "up"
    dialler.router.close()
    assert "was closed" in dialler.next()
    assert not dialler.link.up
    dialler.dials_after(INITIAL_BACKOFF_MS)


@pytest.mark.parametrize(("endpoint", "reported"), [("unknown:1", "no such name"), ("a:b", "a:b")])
def test_unusable_endpoint_is_reported_asynchronously(
    dialler: LinkHarness, endpoint: str, reported: str
) -> None:
    dialler.link.connect(endpoint)
    assert not dialler.reported
    assert reported in dialler.next()


@pytest.mark.parametrize("endpoint", ["twofold:1", "unknown:1", "a:b"])
def test_close_during_a_dns_lookup_causes_no_events(dialler: LinkHarness, endpoint: str) -> None:
    dialler.link.connect(endpoint)
    dialler.link.close()
    dialler.turn()
    assert (dialler.reported, dialler.bench.sockets) == ([], [])


@pytest.mark.parametrize("sockets", [0, 1], ids=["no dealer", "no monitor"])
def test_link_retries_when_out_of_descriptors(dialler: LinkHarness, sockets: int) -> None:
    reactor = dialler.bench.reactor
    ready = [reactor.make_socket(zmq.DEALER) for _ in range(sockets)]
    make = reactor.make_socket
    with (
        mock.patch.object(reactor, "make_socket", lambda of: ready.pop() if ready else make(of)),
        no_descriptors(),
    ):
        dialler.link.connect(f"127.0.0.1:{dialler.port}")
    assert "ulimit -n" in dialler.next()
    dialler.dials_after(INITIAL_BACKOFF_MS)
    assert dialler.next() == "up"


def test_attempt_without_a_result_is_retried_but_a_connected_link_is_kept(
    dialler: LinkHarness,
) -> None:
    long_ms = 3 * dialler.bench.config.handshake_timeout_ms
    with mock.patch.object(zmq.Socket, "connect"):
        dialler.link.connect(f"127.0.0.1:{dialler.port}")
    dialler.turn(long_ms)
    assert "ulimit -n" in dialler.next()
    dialler.dials_after(INITIAL_BACKOFF_MS)
    assert dialler.next() == "up"
    dialler.turn(long_ms)
    assert (dialler.link.up, dialler.reported) == (True, [])


def test_resolved_link_local_address_keeps_its_interface(dialler: LinkHarness) -> None:
    with (
        mock.patch.object(socket, "getaddrinfo", return_value=[(("fe80::1", 7, 0, 3),)]),
        mock.patch.object(zmq.Socket, "connect") as connect,
    ):
        dialler.link.connect("near:7")
        dialler.turn()
    connect.assert_called_with("tcp://[fe80::1%3]:7")
