"""Clients that violate the protocol do not affect a broker's other clients.

Every test ends by checking that a well-behaved client is still served.
"""

import contextlib
import random
import socket
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
import zmq

from ringlog.client.errors import ErrorCode
from ringlog.client.protocol import framing
from ringlog.client.protocol.messages import (
    ApiKey,
    FetchRequest,
    MetadataRequest,
    ProducePartition,
    ProduceRequest,
    VersionsRequest,
    VersionsResponse,
)
from tests.cluster.stub_core import StubBroker
from tests.fixtures.raw_sockets import PING, zmtp, zmtp_connection
from tests.fixtures.waiting import until
from tests.fixtures.wire_client import WireClient

HELLO = VersionsRequest("test", "0")
METADATA = MetadataRequest(["topic-a", "topic-b"])


@contextlib.contextmanager
def serving(directory: Path, **settings: object) -> Iterator[StubBroker]:
    """Run a broker, then check that it still serves a client and had no internal error."""
    with StubBroker(directory, **settings) as broker:
        yield broker
        with broker.client() as honest:
            honest.call_next(ApiKey.VERSIONS, HELLO, VersionsResponse)
        dispatcher = broker.server._dispatcher
        assert dispatcher is not None
        assert dispatcher.internal_errors == 0
        assert broker.server.failure is None
        assert broker.server._reactor.sessions.request_bytes == 0


def valid_header() -> bytes:
    return framing.encode_request(int(ApiKey.METADATA), 0, 1, METADATA)


# -- Malformed requests ------------------------------------------------------------------


def answered(client: WireClient, count: int) -> list[framing.ResponseHeader]:
    return [client.receive()[0] for _ in range(count)]


def test_every_truncated_request_gets_an_error(tmp_path: Path) -> None:
    header = valid_header()
    with serving(tmp_path) as broker, broker.client() as client:
        for end in range(len(header)):
            client.send_frames([header[:end]])
        errors = [response.error for response in answered(client, len(header))]
        assert all(error is not None for error in errors)
        assert {error.code for error in errors if error} == {ErrorCode.INVALID_REQUEST}


def test_every_request_with_a_flipped_bit_gets_a_response(tmp_path: Path) -> None:
    header = valid_header()
    with serving(tmp_path) as broker, broker.client() as client:
        for place in range(len(header)):
            for bit in range(8):
                flipped = bytearray(header)
                flipped[place] ^= 1 << bit
                client.send_frames([bytes(flipped)])
            answered(client, 8)


def test_trailing_junk_and_random_bytes_get_a_response(tmp_path: Path) -> None:
    rng = random.Random(7)
    with serving(tmp_path) as broker, broker.client() as client:
        client.send_frames([valid_header() + b"\x00"])
        assert client.receive_error()[0] == ErrorCode.INVALID_REQUEST
        for _ in range(500):
            client.send_frames([rng.randbytes(rng.randrange(64))])
            client.receive()


@pytest.mark.parametrize(
    "value",
    [-1, 2**31, 2**63, 2**64 - 1, None, "x", 1.5, [], {}],
    ids=repr,
)
def test_invalid_value_in_any_header_field_gets_a_response(tmp_path: Path, value: object) -> None:
    with serving(tmp_path) as broker, broker.client() as client:
        for place in range(4):
            fields: list[object] = [int(ApiKey.METADATA), 0, 1, METADATA]
            fields[place] = value
            client.send_frames([msgspec.msgpack.encode(fields)])
            client.receive()


@pytest.mark.parametrize(
    "header",
    [
        b"\xdd\xff\xff\xff\xff",  # an array that claims 4 billion entries
        b"\xc6\xff\xff\xff\xff",  # a byte string that claims 4 GiB
        b"\x94\x01\x00\x01" + b"\xdd\xff\xff\xff\xff",
        b"\x94\x01\x00\x01" + b"\x91" * 100_000,  # nested 100,000 deep
        b"\x94\x01\x00\x01\x91\x91\xdb\xff\xff\xff\xff",  # a string that claims 4 GiB
        b"\x94\x01\x00\x01\x91\x91\xa2\xc3\x28",  # not UTF-8
        b"\xc1",  # a byte that MessagePack never uses
        b"\x00" * (framing.MAX_HEADER_BYTES + 1),
    ],
    ids=lambda header: header[:12].hex(),
)
def test_false_lengths_and_deep_nesting_get_an_error(tmp_path: Path, header: bytes) -> None:
    with serving(tmp_path) as broker, broker.client() as client:
        client.send_frames([header])
        assert client.receive_error()[0] == ErrorCode.INVALID_REQUEST


def test_unknown_api_and_future_version_get_an_error(tmp_path: Path) -> None:
    with serving(tmp_path) as broker, broker.client() as client:
        client.send_frames([framing.encode_request(999, 0, 1, METADATA)])
        code, cause = client.receive_error()
        assert code == ErrorCode.UNSUPPORTED_VERSION
        assert "METADATA" in cause
        client.send(ApiKey.METADATA, METADATA, version=9)
        code, cause = client.receive_error()
        assert code == ErrorCode.UNSUPPORTED_VERSION
        assert "0 to 0" in cause


# -- Size and count limits ---------------------------------------------------------------


def test_300_000_empty_frames_are_rejected_while_others_are_served(
    tmp_path: Path,
) -> None:
    with serving(tmp_path) as broker, broker.client() as flood, broker.client() as honest:
        honest.call_next(ApiKey.VERSIONS, HELLO, VersionsResponse)
        header = framing.encode_request(int(ApiKey.PRODUCE), 0, 77, METADATA)
        flood.send_frames([header, *[b""] * 300_000])
        honest.call_next(ApiKey.VERSIONS, HELLO, VersionsResponse)
        response, _ = flood.receive()
        assert response.correlation_id == 77
        assert response.error is not None
        assert response.error.code == ErrorCode.INVALID_REQUEST
        assert "1024 payload frames" in response.error.cause
        flood.call_next(ApiKey.VERSIONS, HELLO, VersionsResponse)


@pytest.mark.parametrize(("frames", "refused"), [(1024, False), (1025, True)])
def test_frame_count_limit_is_exact(tmp_path: Path, frames: int, refused: bool) -> None:
    request = ProduceRequest(-1, 1000, [])
    with serving(tmp_path) as broker, broker.client() as client:
        client.send(ApiKey.PRODUCE, request, [b"x"] * frames)
        response, _ = client.receive()
        assert (response.error is not None) == refused


def test_message_over_session_byte_limit_is_rejected_and_discarded(
    tmp_path: Path,
) -> None:
    small = 1 << 20
    settings = {
        "max_message_bytes": small, "max_session_bytes": small, "max_request_bytes": small,
        "max_session_outbound_bytes": small,
    }  # fmt: skip
    with serving(tmp_path, **settings) as broker, broker.client() as client:
        request = ProduceRequest(-1, 1000, [])
        client.send(ApiKey.PRODUCE, request, [bytes(600_000)] * 10)
        code, cause = client.receive_error()
        assert code == ErrorCode.INVALID_REQUEST
        assert "1048576 payload bytes" in cause
        client.send(ApiKey.PRODUCE, request, [bytes(600_000)])
        response, _ = client.receive()
        assert response.error is None


def test_oversized_frame_closes_only_its_connection(tmp_path: Path) -> None:
    with serving(tmp_path, max_message_bytes=1 << 20) as broker, broker.client() as client:
        client.send_frames([valid_header(), bytes((1 << 20) + 1)])
        assert client.is_silent(300)


def test_too_many_concurrent_requests_get_busy(tmp_path: Path) -> None:
    with serving(tmp_path, max_session_requests=16) as broker, broker.client() as client:
        for _ in range(18):
            client.send(ApiKey.FETCH, FetchRequest(600_000, 1, 1, []))
        assert [client.receive_error()[0] for _ in range(2)] == [ErrorCode.BUSY] * 2
        broker.core.answer_soon()
        assert [client.receive()[0].error for _ in range(16)] == [None] * 16


# -- Clients that stop reading or disconnect ---------------------------------------------


def slow_reader_options() -> dict[int, int]:
    return {zmq.RCVHWM: 1, zmq.RCVBUF: 4096}


def test_slow_reader_has_bounded_buffer_and_others_are_served(tmp_path: Path) -> None:
    reply_bytes = 1 << 20
    settings = {
        "send_queue": 1, "max_session_outbound_bytes": 9 << 20, "max_message_bytes": reply_bytes,
    }  # fmt: skip
    with serving(tmp_path, **settings) as broker:
        sessions = broker.server._reactor.sessions
        with broker.client(slow_reader_options()) as slow, broker.client() as honest:
            for _ in range(100):
                slow.send(ApiKey.FETCH, FetchRequest(0, 1, reply_bytes, []))
            for _ in range(20):
                honest.call_next(ApiKey.VERSIONS, HELLO, VersionsResponse)
            assert sessions.outbound_bytes <= (11 << 20) + reply_bytes + 512
            # Once the client reads, each response either arrives once or is counted as dropped.
            correlations: list[int] = []
            while len(correlations) + sessions.drops.outbound_full < 100:
                if not slow.is_silent(50):  # poll briefly, since the drop count can still rise
                    correlations.append(slow.receive()[0].correlation_id)
            assert len(set(correlations)) == len(correlations)
            assert sessions.drops.outbound_full + sessions.refused > 0
        assert sessions.drops.vanished == 0


def test_clients_that_fill_response_buffer_without_reading_are_disconnected(
    tmp_path: Path,
) -> None:
    reply_bytes = 10 << 20
    settings = {"max_outbound_bytes": 3 * reply_bytes, "heartbeat_interval_ms": 250}
    with serving(tmp_path, **settings) as broker, contextlib.ExitStack() as stack:
        sessions = broker.server._reactor.sessions
        honest = stack.enter_context(broker.client())
        request = framing.encode_request(
            int(ApiKey.FETCH), 0, 1, FetchRequest(0, 1, reply_bytes, [])
        )
        deaf = [stack.enter_context(zmtp_connection(broker.address)) for _ in range(3)]
        for connection in deaf:
            connection.sendall(zmtp(request, more=False))

        def is_accepted_again() -> bool:
            for connection in deaf:
                with contextlib.suppress(ConnectionError):
                    connection.sendall(PING)  # avoid the idle timeout
            is_one_ended = len(broker.server._reactor.connections) <= len(deaf)
            return is_one_ended and sessions.available_bytes(b"anybody") > 0

        honest.call_next(ApiKey.VERSIONS, HELLO, VersionsResponse)
        until(is_accepted_again)
        honest.call_next(ApiKey.VERSIONS, HELLO, VersionsResponse)


def test_responses_to_disconnected_client_are_dropped_and_counted(tmp_path: Path) -> None:
    with serving(tmp_path) as broker:
        sessions = broker.server._reactor.sessions
        with broker.client() as client:
            for _ in range(3):
                client.send(ApiKey.FETCH, FetchRequest(600_000, 1, 1, []))
            client.call_next(ApiKey.VERSIONS, HELLO, VersionsResponse)
        until(lambda: len(broker.server._reactor.connections) == 0)
        # ZeroMQ's I/O thread reports the disconnect before it tells the socket, which would take a
        # response in between. Once that thread has delivered another request, the socket knows.
        with broker.client() as other:
            other.call_next(ApiKey.VERSIONS, HELLO, VersionsResponse)
        broker.core.answer_soon()
        until(lambda: sessions.drops.vanished == 3)
        until(lambda: len(sessions) == 0)


def test_handler_can_detect_disconnected_client(tmp_path: Path) -> None:
    with serving(tmp_path) as broker, broker.client() as staying:
        with broker.client() as leaving:
            for client in (staying, leaving):
                client.send(ApiKey.FETCH, FetchRequest(600_000, 1, 1, []))
                client.call_next(ApiKey.VERSIONS, HELLO, VersionsResponse)
            first, second = (reply for reply, _ in broker.core.waiting.values())
            assert first.sender != second.sender
            assert (first.is_connected, second.is_connected) == (True, True)
        until(lambda: not second.is_connected)
        assert first.is_connected
        broker.core.answer_soon()
        staying.receive()


def test_duplicate_routing_id_does_not_receive_other_clients_responses(tmp_path: Path) -> None:
    with serving(tmp_path) as broker, broker.client() as first:
        first.close()
        sockets = []
        context = zmq.Context()
        for _ in range(2):
            dealer: zmq.Socket[bytes] = context.socket(zmq.DEALER)
            dealer.setsockopt(zmq.ROUTING_ID, b"same")
            dealer.setsockopt(zmq.LINGER, 0)
            dealer.connect(f"tcp://{broker.endpoint}")
            sockets.append(dealer)
            if len(sockets) == 1:
                dealer.send(framing.encode_request(int(ApiKey.VERSIONS), 0, 1, HELLO))
                assert dealer.poll(20_000)
                dealer.recv()
        sockets[0].send(framing.encode_request(int(ApiKey.VERSIONS), 0, 2, HELLO))
        assert sockets[0].poll(20_000)
        assert not sockets[1].poll(0)
        context.destroy(linger=0)


# -- Other protocols and connection floods -----------------------------------------------


def connect(broker: StubBroker) -> socket.socket:
    return socket.create_connection((broker.endpoint.address, broker.endpoint.port), timeout=20)


@pytest.mark.parametrize(
    "text",
    [b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(200), b"", b"\xff"],
    ids=["a TLS hello", "nothing", "one byte"],
)
def test_incomplete_handshake_is_disconnected_after_timeout(tmp_path: Path, text: bytes) -> None:
    # Use a long heartbeat interval, so that only the handshake timeout can close the connection.
    with (
        serving(tmp_path, handshake_timeout_ms=200, heartbeat_interval_ms=60_000) as broker,
        connect(broker) as raw_socket,
    ):
        raw_socket.sendall(text)
        with contextlib.suppress(ConnectionResetError):
            while raw_socket.recv(4096):
                pass


def test_silent_http_connection_is_closed_and_idle_client_is_kept(tmp_path: Path) -> None:
    with serving(tmp_path, heartbeat_interval_ms=100) as broker, broker.client() as idle:
        idle.call_next(ApiKey.VERSIONS, HELLO, VersionsResponse)
        connections = broker.server._reactor.connections
        with connect(broker) as raw_socket:
            raw_socket.sendall(b"GET / HTTP/1.1\r\n")
            with contextlib.suppress(ConnectionResetError):
                while raw_socket.recv(4096):
                    pass
        until(lambda: connections.silent_or_unidentified == 1)
        until(lambda: len(connections) == 1)
        idle.call_next(ApiKey.VERSIONS, HELLO, VersionsResponse)


def test_connections_over_limit_are_closed_and_others_are_served(tmp_path: Path) -> None:
    with serving(tmp_path, max_connections=3) as broker:
        reactor = broker.server._reactor
        with contextlib.ExitStack() as stack:
            honest = stack.enter_context(broker.client())
            honest.call_next(ApiKey.VERSIONS, HELLO, VersionsResponse)
            flood = [stack.enter_context(connect(broker)) for _ in range(20)]
            closed = 0
            for raw_socket in flood[2:]:
                with contextlib.suppress(ConnectionResetError):
                    while raw_socket.recv(4096):
                        pass
                closed += 1
            assert closed == 18
            until(lambda: reactor.connections.refused >= 18)
            honest.call_next(ApiKey.VERSIONS, HELLO, VersionsResponse)
        until(lambda: len(reactor.connections) == 0)


def test_request_flood_from_many_clients_leaks_no_state(tmp_path: Path) -> None:
    with serving(tmp_path) as broker:
        for _ in range(20):
            with broker.client() as client:
                for _ in range(50):
                    client.send(ApiKey.PRODUCE, produce_nothing(), [b"x"])
                client.receive()
        sessions = broker.server._reactor.sessions
        until(lambda: len(sessions) == 0 and len(broker.server._reactor.connections) == 0)
        assert sessions.outbound_bytes == 0


def produce_nothing() -> ProduceRequest:
    return ProduceRequest(-1, 1000, [ProducePartition("t", b"", 0)])
