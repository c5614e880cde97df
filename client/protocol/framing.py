"""The frame around every request and response.

    message         = [header][payload frame]*
    request header  = msgpack [api key, version, correlation id, body, checksum]
    response header = msgpack [correlation id, error or nil, body, checksum]

Payload frames carry record batches untouched. Owns the header's encoding, its bounds and the
checksum of a message. Must not know sockets, nor what a body means: `client.protocol.messages`
types it.

Invariants:
    W1  Decoding untrusted bytes raises `MalformedFrame` and nothing else.
    W2  A correlation id is echoed as it came; it is never looked up on the broker.
    W3  A message of ours in which one bit was flipped on the way is never taken for another one:
        the checksum covers all of it, and without its last field the header does not decode.
"""

from collections.abc import Sequence
from typing import TypeVar

import msgspec
from crc32c import crc32c

from ringlog.client.errors import ErrorInfo, InvalidArgument
from ringlog.client.protocol.struct import encode
from ringlog.storage.records.batch import KEEP_GIL
from ringlog.storage.types import Buffer

T = TypeVar("T")

MAX_FRAME_BYTES = 1 << 30
"""The most that a setting may allow of a batch or a fetch, and so what clients and other brokers
take of a broker whatever their own settings: what was stored once has to reach them."""

MAX_HEADER_BYTES = 1 << 20
"""A request's header above this is refused before it is decoded."""

MAX_ANSWER_BYTES = MAX_FRAME_BYTES
"""The same for a response's: that about the 1,000,000 partitions a broker may have has 100 MB."""

MAX_PAYLOAD_FRAMES = 1024
"""More payload frames than this in one message are refused."""


UNKNOWN_CORRELATION = -1
"""In the answer to a request whose own id cannot be believed."""

_UINT32 = b"\xce"
_CHECKSUM_BYTES = 4
SEAL_BYTES = len(_UINT32) + _CHECKSUM_BYTES
"""What `seal` adds to a header."""


class MalformedFrame(Exception):
    """A header that does not decode; the text says where."""


class DamagedMessage(MalformedFrame):
    """A message that is not as it was sent."""


class RequestHeader(msgspec.Struct, array_like=True, frozen=True):
    """First frame of a request. `body` is still encoded: its type depends on the api key."""

    api_key: int
    api_version: int
    correlation_id: int
    body: msgspec.Raw
    checksum: int | None = None
    """None: whoever sent it does without, and gets answers without."""


class ResponseHeader(msgspec.Struct, array_like=True, frozen=True):
    """First frame of a response. With an `error`, `body` is nil."""

    correlation_id: int
    error: ErrorInfo | None
    body: msgspec.Raw
    checksum: int | None = None


_request_decoder = msgspec.msgpack.Decoder(RequestHeader)
_response_decoder = msgspec.msgpack.Decoder(ResponseHeader)


def encode_request(api_key: int, api_version: int, correlation_id: int, body: object) -> bytes:
    """Encode a request's first frame.

    Raises:
        InvalidArgument: something in `body` has no encoding, such as a text that is no Unicode.
    """
    try:
        return encode((api_key, api_version, correlation_id, body))
    except (ValueError, TypeError, OverflowError, RecursionError) as error:
        raise InvalidArgument(f"the request cannot be encoded: {error}") from error


def encode_response(correlation_id: int, error: ErrorInfo | None, body: object) -> bytes:
    """Encode a response's first frame. `body` is None with an error."""
    return encode((correlation_id, error, body))


def seal(header: bytes, frames: Sequence[Buffer]) -> bytes:
    """The header of a message with the checksum of all of it as one more field."""
    longer = b"".join((bytes((header[0] + 1,)), memoryview(header)[1:], _UINT32))
    return longer + _checksum(longer, frames).to_bytes(_CHECKSUM_BYTES, "big")


def check_seal(header: Buffer, checksum: int | None, frames: Sequence[Buffer]) -> None:
    """Raise DamagedMessage when a message has a checksum, and it is that of another one."""
    if checksum is not None:
        found = _checksum(memoryview(header)[:-_CHECKSUM_BYTES], frames)
        if found != checksum:
            raise DamagedMessage(f"its checksum is {found:#010x}, it says {checksum:#010x}")


def _checksum(header: Buffer, frames: Sequence[Buffer]) -> int:
    value = crc32c(header, 0, KEEP_GIL)
    for frame in frames:
        value = crc32c(frame, value, KEEP_GIL)
    return value


def decode_request(frame: bytes | memoryview) -> RequestHeader:
    """Decode a request's first frame. Raises MalformedFrame."""
    return _decode(_request_decoder, frame, MAX_HEADER_BYTES)


def decode_response(frame: bytes | memoryview) -> ResponseHeader:
    """Decode a response's first frame. Raises MalformedFrame."""
    return _decode(_response_decoder, frame, MAX_ANSWER_BYTES)


def decode_body(raw: msgspec.Raw, decoder: msgspec.msgpack.Decoder[T]) -> T:
    """Decode the body of a header with the decoder of its type. Raises MalformedFrame."""
    return _decode(decoder, raw, MAX_ANSWER_BYTES)


def _decode(
    decoder: msgspec.msgpack.Decoder[T], data: bytes | memoryview | msgspec.Raw, most_bytes: int
) -> T:
    if len(memoryview(data)) > most_bytes:
        raise MalformedFrame(f"header of {len(memoryview(data))} bytes, limit {most_bytes}")
    try:
        return decoder.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        # ValidationError is a DecodeError; RecursionError is msgspec's answer to deep nesting.
        raise MalformedFrame(str(error)) from error
