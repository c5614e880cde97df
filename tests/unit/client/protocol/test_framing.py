"""Header encoding, size limits and checksums."""

import msgspec
import pytest

from ringlog.client.errors import ErrorInfo
from ringlog.client.protocol import framing
from ringlog.client.protocol.framing import MalformedFrame
from ringlog.client.protocol.messages import (
    DescribeTopicResponse,
    InitProducerIdResponse,
    PartitionDescription,
)


def test_request_header_round_trips() -> None:
    header = framing.decode_request(framing.encode_request(7, 2, 99, InitProducerIdResponse(5, 6)))
    assert (header.api_key, header.api_version, header.correlation_id) == (7, 2, 99)
    decoder = msgspec.msgpack.Decoder(InitProducerIdResponse)
    assert framing.decode_body(header.body, decoder) == InitProducerIdResponse(5, 6)


def test_response_header_round_trips_with_its_error() -> None:
    error = ErrorInfo(19, "cause", "hint")
    header = framing.decode_response(framing.encode_response(3, error, None))
    assert (header.correlation_id, header.error) == (3, error)


@pytest.mark.parametrize(
    "junk",
    [
        b"",
        b"\xc1",
        b"\x93\x01",
        b"\x94\x01\x00\xa1a\xc0",
        b"GET / HTTP/1.1\r\n",
        b"\x91" * 5000,
        b"\x94\x01\x00\x01\xc0trailing",
    ],
)
def test_junk_raises_only_malformed_frame(junk: bytes) -> None:
    for decode in (framing.decode_request, framing.decode_response):
        with pytest.raises(MalformedFrame):
            decode(junk)


def test_oversized_header_is_rejected() -> None:
    header = framing.encode_request(1, 0, 1, b"x" * framing.MAX_HEADER_BYTES)
    with pytest.raises(MalformedFrame, match="limit"):
        framing.decode_request(header)


def test_response_may_describe_very_many_partitions() -> None:
    states = ("leading", "following", "following")
    row = PartitionDescription(99_999, 1, 9, [1, 2, 3], 0, 10**9, 10**9, 10**12, None, states)
    body = DescribeTopicResponse("t" * 249, bytes(16), "online", 3, {}, [], [row] * 100_000)
    frame = framing.encode_response(1, None, body)
    assert framing.MAX_HEADER_BYTES < len(frame) < 10_000_000
    found = framing.decode_body(
        framing.decode_response(frame).body, msgspec.msgpack.Decoder(DescribeTopicResponse)
    )
    assert found == body


@pytest.mark.parametrize("kind", ["request", "response"])
def test_checksum_detects_every_flipped_bit(kind: str) -> None:
    body, frames = InitProducerIdResponse(5, 6), [b"batch", b"", b"another"]
    is_request = kind == "request"
    request, response = (
        framing.encode_request(7, 2, 99, body),
        framing.encode_response(99, None, body),
    )
    message = [framing.add_checksum(request if is_request else response, frames), *frames]

    def take_in(header: bytes, *frames: bytes) -> int:
        found = framing.decode_request(header) if is_request else framing.decode_response(header)
        framing.verify_checksum(header, found.checksum, frames)
        return found.correlation_id

    assert take_in(*message) == 99
    for place, frame in enumerate(message):
        for bit in range(8 * len(frame)):
            flipped = bytearray(frame)
            flipped[bit // 8] ^= 1 << bit % 8
            with pytest.raises(MalformedFrame):
                take_in(*message[:place], bytes(flipped), *message[place + 1 :])


def test_body_of_wrong_type_is_malformed() -> None:
    raw = msgspec.Raw(msgspec.msgpack.encode(["x"]))
    with pytest.raises(MalformedFrame):
        framing.decode_body(raw, msgspec.msgpack.Decoder(InitProducerIdResponse))
