"""The gossip messages between brokers, and their encoding and validation.

A message is one frame containing the MessagePack array `[format, kind, body]`. `format` versions
the whole body. Fields can be appended to a body without changing the format, because older brokers
ignore them.

    | kind | message  | meaning                                                            |
    |------|----------|--------------------------------------------------------------------|
    | 0    | Hello    | the sender's identity; starts each connection and each round       |
    | 1    | Announce | new, changed and removed replica states, with a sequence number    |
    | 2    | Digest   | a checksum of all the sender's replica states                      |
    | 3    | Resend   | a request to announce all replica states again                     |
    | 4    | Wish     | a request to create topics automatically                           |

Decoding untrusted bytes raises only `RefusedMessage`, and allocates memory in proportion to the
input. Every field of a decoded message is within the bounds declared here, and a message within
those bounds encodes to at most `MAX_MESSAGE_BYTES`.
"""

import enum
from collections.abc import Sequence
from typing import Annotated

import msgspec
from msgspec import Meta

from ringlog.broker.peers.replica_states import (
    MAX_INT,
    MAX_TEXT,
    PartitionNumber,
    ReplicaState,
    Uuid,
)
from ringlog.storage.types import MAX_TOPIC_NAME_LENGTH, Buffer

FORMAT = 1

MAX_MESSAGE_BYTES = 256 << 10
MAX_STATES_PER_MESSAGE = 100
"""Maximum number of replica states in one message, and likewise of removed keys."""
MAX_NAMES = 100

BrokerNumber = Annotated[int, Meta(ge=0, le=2**31 - 1)]
Identifier = Annotated[str, Meta(min_length=1, max_length=64)]
Count = Annotated[int, Meta(ge=0, le=MAX_INT)]
Version = Annotated[int, Meta(ge=-1, le=MAX_INT)]
Name = Annotated[str, Meta(min_length=1, max_length=MAX_TOPIC_NAME_LENGTH)]


class Refusal(enum.StrEnum):
    """The reason why a message was rejected. The values appear in log lines."""

    MALFORMED = "malformed"
    NEWER_FORMAT = "of a newer format"
    UNKNOWN_KIND = "of an unknown kind"
    TOO_LARGE = "too large"
    BEFORE_HELLO = "before a Hello"
    OTHER_CLUSTER = "from another cluster"
    OWN_ID = "under this broker's own id"
    UNLISTED = "from a broker that is not in the registry"
    OTHER_DIRECTORY = "from another data directory than the registry names"
    OTHER_BOOT = "from an earlier run of the broker"
    TOO_MANY_ROWS = "with more rows than are kept"


class RefusedMessage(Exception):
    """A message was rejected. The error text never quotes the sender, so it is safe to log."""

    def __init__(self, refusal: Refusal, text: str) -> None:
        super().__init__(text)
        self.refusal = refusal


class Hello(msgspec.Struct, array_like=True, frozen=True):
    """Identifies the sender of all following messages on the connection."""

    cluster_id: Identifier
    broker_id: BrokerNumber
    boot_id: Identifier
    """The UUID of this incarnation of the broker, which changes at each restart."""
    directory_id: Annotated[str, Meta(max_length=64)] = ""
    software_version: Annotated[str, Meta(max_length=64)] = ""


class Announce(msgspec.Struct, array_like=True, frozen=True):
    """An update to the sender's replica states (`rows`), with sequence `number` in its `round`.

    A round starts at number 0 with a snapshot of all states, which ends with the message that has
    `last` set. Later messages of the round are incremental changes.
    """

    round: Count
    number: Count
    version: Version
    """The registry version that the sender has applied."""
    last: bool
    rows: Annotated[list[ReplicaState], Meta(max_length=MAX_STATES_PER_MESSAGE)]
    removed: Annotated[list[tuple[Uuid, PartitionNumber]], Meta(max_length=MAX_STATES_PER_MESSAGE)]


class Digest(msgspec.Struct, array_like=True, frozen=True):
    """The count and checksum of the sender's states, before message `number` of `round`."""

    round: Count
    number: Count
    version: Version
    rows: Count
    digest: Annotated[int, Meta(ge=0)]


class Resend(msgspec.Struct, array_like=True, frozen=True):
    """A request for a new round. `round` is the highest round that the requester has seen."""

    round: Count


class Wish(msgspec.Struct, array_like=True, frozen=True):
    """A request to create topics automatically, which the receiver may ignore."""

    names: Annotated[list[Name], Meta(max_length=MAX_NAMES)]


Message = Hello | Announce | Digest | Resend | Wish

_KINDS: tuple[type[Message], ...] = (Hello, Announce, Digest, Resend, Wish)
_NUMBERS = {kind: number for number, kind in enumerate(_KINDS)}


class _Envelope(msgspec.Struct, array_like=True, frozen=True):
    format: int
    kind: int
    body: msgspec.Raw


_encoder = msgspec.msgpack.Encoder()
_envelopes = msgspec.msgpack.Decoder(_Envelope)
_decoders: tuple[msgspec.msgpack.Decoder[Message], ...] = tuple(
    msgspec.msgpack.Decoder(kind) for kind in _KINDS
)


def encode(message: Message) -> bytes:
    """Encode a message as a single frame."""
    return _encoder.encode((FORMAT, _NUMBERS[type(message)], message))


def decode(frames: Sequence[Buffer]) -> Message:
    """Decode a message or raise RefusedMessage. Empty `frames` mean an oversized message."""
    if not frames:
        raise RefusedMessage(Refusal.TOO_LARGE, "the message exceeds the limit on frames or bytes")
    if len(frames) != 1:
        raise RefusedMessage(Refusal.MALFORMED, f"expected 1 frame, got {len(frames)}")
    size_bytes = len(frames[0])
    if size_bytes > MAX_MESSAGE_BYTES:
        raise RefusedMessage(
            Refusal.TOO_LARGE,
            f"the message has {size_bytes} bytes; the limit is {MAX_MESSAGE_BYTES}",
        )
    try:
        envelope = _envelopes.decode(frames[0])
        if envelope.format != FORMAT:
            raise RefusedMessage(
                Refusal.NEWER_FORMAT,
                f"the message has format {envelope.format}; this broker supports format {FORMAT}",
            )
        if not 0 <= envelope.kind < len(_KINDS):
            raise RefusedMessage(Refusal.UNKNOWN_KIND, f"kind {envelope.kind}")
        message = _decoders[envelope.kind].decode(envelope.body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        # This includes ValidationError, whose text names only paths and types, so it is safe to
        # log.
        raise RefusedMessage(Refusal.MALFORMED, str(error)) from error
    if isinstance(message, Announce):
        _check_errors(message.rows)
    return message


def _check_errors(rows: Sequence[ReplicaState]) -> None:
    for row in rows:
        error = row.error
        if (
            error is not None
            and max(len(error.cause), len(error.hint), len(error.endpoint)) > MAX_TEXT
        ):
            raise RefusedMessage(
                Refusal.MALFORMED, f"an error text is longer than {MAX_TEXT} characters"
            )
