"""One transport over loopback: messages and disconnect reasons."""

import socket
from collections.abc import Iterator

import pytest
import zmq

from ringlog.client.network.connections.zmq_transport import TransportFactory
from ringlog.client.protocol.framing import MAX_RESPONSE_BYTES
from tests.fixtures.ipv6 import needs_ipv6
from tests.unit.broker.setting_limits import max_value_of


class Peer:
    """A ROUTER socket for the transport to connect to."""

    def __init__(self, host: str = "127.0.0.1") -> None:
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.router: zmq.Socket[bytes] = self.context.socket(zmq.ROUTER)
        self.router.setsockopt(zmq.RCVTIMEO, 10_000)
        self.router.setsockopt(zmq.IPV6, ":" in host)
        self.port = self.router.bind_to_random_port(f"tcp://{host}")

    def close(self) -> None:
        self.router.close(linger=0)
        self.context.term()


@pytest.fixture
def maker() -> Iterator[TransportFactory]:
    made = TransportFactory(2_000)
    yield made
    made.close()


@pytest.fixture
def peer() -> Iterator[Peer]:
    made = Peer()
    yield made
    made.close()


def test_multipart_messages_are_sent_and_received_whole(
    maker: TransportFactory, peer: Peer
) -> None:
    transport = maker.connect(f"tcp://127.0.0.1:{peer.port}")
    large = b"y" * 100_000
    transport.send([b"head", large, b""])
    who, *frames = peer.router.recv_multipart()
    assert frames == [b"head", large, b""]
    assert not transport.has_message()
    peer.router.send_multipart([who, b"a", b"b"])
    transport.dealer.poll(10_000, zmq.POLLIN)
    assert transport.has_message()
    assert [bytes(frame) for frame in transport.receive()] == [b"a", b"b"]
    assert not transport.has_message()
    transport.close(0)


def test_outstanding_responses_are_counted(
    maker: TransportFactory, peer: Peer, request: pytest.FixtureRequest
) -> None:
    transport = maker.connect(f"tcp://127.0.0.1:{peer.port}")
    request.addfinalizer(lambda: transport.close(0))
    transport.send([b"a", b"b"])
    transport.send([b"c"])
    who, owed = peer.router.recv_multipart()[0], [transport.outstanding]
    for _ in range(3):
        peer.router.send_multipart([who, b"a", b"b"])
        transport.dealer.poll(10_000, zmq.POLLIN)
        transport.receive()
        owed.append(transport.outstanding)
    assert owed == [2, 1, 0, 0]


def test_largest_allowed_frame_is_accepted(maker: TransportFactory, peer: Peer) -> None:
    transport = maker.connect(f"tcp://127.0.0.1:{peer.port}")
    taken_bytes = transport.dealer.getsockopt(zmq.MAXMSGSIZE)
    transport.close(0)
    assert isinstance(taken_bytes, int)
    for name in ("max.message.bytes", "max_message_bytes", "fetch_max_bytes"):
        assert max_value_of(name) <= taken_bytes, name
    # A partition entry takes about 100 bytes, and a topic name up to 249.
    assert (
        100 * max_value_of("max_partitions") + 300 * max_value_of("max_topics")
        <= MAX_RESPONSE_BYTES
    )
    assert taken_bytes >= MAX_RESPONSE_BYTES


def test_descriptors_become_readable_on_a_message_and_on_disconnect(
    maker: TransportFactory, peer: Peer
) -> None:
    transport = maker.connect(f"tcp://127.0.0.1:{peer.port}")
    transport.send([b"x"])
    who, _ = peer.router.recv_multipart()
    talk, tell = transport.descriptors()
    assert talk != tell
    poller = zmq.Poller()
    poller.register(talk, zmq.POLLIN)
    while transport.has_message():
        transport.receive()
    peer.router.send_multipart([who, b"answer"])
    while not transport.has_message():
        assert poller.poll(10_000)
    assert list(transport.disconnect_reasons()) == []
    peer.close()
    poller = zmq.Poller()
    poller.register(tell, zmq.POLLIN)
    assert poller.poll(10_000)
    assert "closed" in next(transport.disconnect_reasons())
    transport.close(0)


def test_disconnect_has_a_reason(maker: TransportFactory) -> None:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        transport = maker.connect(f"tcp://127.0.0.1:{probe.getsockname()[1]}")
        reasons: list[str] = []
        while not reasons:
            assert transport.monitor.poll(10_000, zmq.POLLIN)
            reasons += transport.disconnect_reasons()
        assert reasons[0] in {"the connection could not be made", "the connection was closed"}
        transport.close(0)
        assert list(transport.disconnect_reasons()) == [], "a closed transport reports no events"


def test_unused_factory_has_no_context() -> None:
    maker = TransportFactory(1_000)
    assert not maker.is_open
    maker.close()


def test_received_message_does_not_reference_pyzmq_frames(
    maker: TransportFactory, peer: Peer
) -> None:
    """Freeing a pyzmq frame can swallow a Ctrl-C, and any thread might drop the last reference."""
    transport = maker.connect(f"tcp://127.0.0.1:{peer.port}")
    transport.send([b"x"])
    who, _ = peer.router.recv_multipart()
    peer.router.send_multipart([who, b"a", b"b" * 100_000])
    transport.dealer.poll(10_000, zmq.POLLIN)
    owners = [type(memoryview(frame).obj) for frame in transport.receive()]
    transport.close(0)
    assert owners == [bytes, bytes]


def test_send_after_disconnect_is_dropped_and_the_disconnect_is_reported(
    maker: TransportFactory,
) -> None:
    """ZeroMQ refuses to send after it has received a bad frame."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        transport = maker.connect(f"tcp://127.0.0.1:{listener.getsockname()[1]}")
        with listener.accept()[0] as other:
            other.sendall(b"\xff" + bytes(8) + b"\x7f\3\1" + b"NULL".ljust(52, b"\0"))
            other.sendall(b"\4\x1c\5READY\x0bSocket-Type\0\0\0\6ROUTER")
            transport.send([b"hello"])
            while b"hello" not in other.recv(1_000):
                pass
            other.sendall(b"\2\x40" + bytes(7))
            while transport.dealer.poll(0, zmq.POLLOUT):
                transport.dealer.poll(10, zmq.POLLIN)
            try:
                transport.send([b"a", b"b"])
                assert any(transport.disconnect_reasons())
            finally:
                transport.close(0)


@pytest.mark.parametrize("host", ["127.0.0.1", pytest.param("[::1]", marks=needs_ipv6)])
def test_message_received_before_a_disconnect_is_read_whole(
    maker: TransportFactory, host: str
) -> None:
    """The message has 300 frames, as ZeroMQ processes a disconnect after every 100 frames read."""
    peer = Peer(host)
    transport = maker.connect(f"tcp://{host}:{peer.port}")
    try:
        transport.send([b"x"])
        who, _ = peer.router.recv_multipart()
        peer.router.send_multipart([who, *[b"a"] * 300])
        assert transport.dealer.poll(10_000, zmq.POLLIN)
        peer.close()
        while not any(transport.disconnect_reasons()):
            assert transport.monitor.poll(10_000, zmq.POLLIN)
        # ZeroMQ reports a disconnect before acting on it. It has only one I/O thread, so the first
        # has been handled once a second is reported.
        other = maker.connect(f"tcp://{host}:{peer.port}")
        other.monitor.poll(10_000, zmq.POLLIN)
        other.close(0)
        assert len(transport.receive()) == 300
    finally:
        transport.close(0)
        peer.close()
