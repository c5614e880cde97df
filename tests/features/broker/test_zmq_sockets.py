"""The broker is a ZeroMQ ROUTER on TCP that serves any DEALER socket.

A message consists of the frames `[header][record batch]*`. These tests send the documented frames
with plain pyzmq, without the client library.
"""

import contextlib

import msgspec
import zmq

from ringlog.broker.config.broker import BrokerConfig
from ringlog.client.protocol.messages import ApiKey
from ringlog.storage.records.codec import decode_records, encode_batch
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.raw_sockets import dealer

TIMEOUT_MS = 20_000


def send_request(
    socket: zmq.Socket[bytes], command: int, body: list[object], *frames: bytes
) -> tuple[list[object], list[bytes]]:
    """Send a request with payload frames, and return the response body and its frames."""
    socket.send_multipart([msgspec.msgpack.encode([command, 0, 42, body]), *frames])
    assert socket.poll(TIMEOUT_MS), "no response"
    header, *payload = socket.recv_multipart()
    correlation_id, error, answer = msgspec.msgpack.decode(header)
    assert correlation_id == 42
    assert error is None, error
    return answer, payload


def test_default_listen_address_is_loopback_port_5555() -> None:
    endpoint = BrokerConfig().listen_endpoint
    assert (endpoint.address, endpoint.port) == ("127.0.0.1", 5555)
    assert endpoint.is_loopback
    assert BrokerConfig(listen="localhost:5555").listen_endpoint.address == "127.0.0.1"


def test_plain_dealer_can_create_produce_and_fetch(broker: InProcessBroker) -> None:
    batch = encode_batch([b"hello", b"world"], timestamps=1_700_000_000_000)
    with dealer(broker.endpoint) as socket:
        send_request(socket, ApiKey.CREATE_TOPIC, ["orders", 1, -1, {}, b"r" * 16, 10_000])
        answer, _ = send_request(socket, ApiKey.PRODUCE, [-1, 10_000, [["orders", b"", 0]]], batch)
        assert answer[0] == [[0, 0, None, -1]]  # readers ignore the fields that follow
        wanted = [["orders", b"", 0, 0, 1 << 20]]
        answer, frames = send_request(socket, ApiKey.FETCH, [1000, 1, 1 << 20, wanted])
        assert [row[:4] for row in answer[0]] == [[2, 0, 0, None]]
        records = decode_records(frames[0])
        assert [record.value for record in records] == [b"hello", b"world"]


def test_each_of_many_dealers_gets_its_own_response(broker: InProcessBroker) -> None:
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(dealer(broker.endpoint)) for _ in range(50)]
        for number, socket in enumerate(sockets):
            request = [int(ApiKey.VERSIONS), 0, number, ["client", "0"]]
            socket.send(msgspec.msgpack.encode(request))
        for number, socket in enumerate(sockets):
            assert socket.poll(TIMEOUT_MS)
            assert msgspec.msgpack.decode(socket.recv())[0] == number
