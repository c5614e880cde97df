"""What brokers say to each other: typed messages, and strict decoding of what arrives.

Owns the bytes of the peer mesh. Must not know sockets, connections or what a message leads to.

A message is one frame, a MessagePack array `[format, kind, body]`. `format` is that of the whole
body; a body may gain trailing fields, which older brokers pass over.

    | kind | message  | says                                                                  |
    |------|----------|-----------------------------------------------------------------------|
    | 0    | Hello    | who I am; the first message of a connection and of each announcement  |
    | 1    | Announce | rows that are so now, rows that are no more; numbered                 |
    | 2    | Digest   | what all my rows come to: ask if yours differ                         |
    | 3    | Resend   | announce everything to me again                                       |
    | 4    | Wish     | topics that somebody asked me for, to be created                      |

Invariants:
    PM1 Decoding untrusted bytes raises `RefusedMessage` and nothing else, and allocates in
        proportion to the bytes that came.
    PM2 Every number, text and list of a decoded message is within the bounds written here.
    PM3 Whatever is encoded here within these bounds is at most `MAX_MESSAGE_BYTES` long.
"""

import enum
from collections.abc import Sequence
from typing import Annotated

import msgspec
from msgspec import Meta

from ringlog.broker.peers.replica_states import MAX_INT, MAX_TEXT, Holding, PartitionNumber, Uuid
from ringlog.storage.types import MAX_TOPIC_NAME_LENGTH, Buffer

FORMAT = 1

MAX_MESSAGE_BYTES = 256 << 10
MAX_ROWS = 100
"""Rows of one message, and keys of rows that are no more."""
MAX_NAMES = 100

BrokerNumber = Annotated[int, Meta(ge=0, le=2**31 - 1)]
Identifier = Annotated[str, Meta(min_length=1, max_length=64)]
Count = Annotated[int, Meta(ge=0, le=MAX_INT)]
Version = Annotated[int, Meta(ge=-1, le=MAX_INT)]
Name = Annotated[str, Meta(min_length=1, max_length=MAX_TOPIC_NAME_LENGTH)]


class Refusal(enum.StrEnum):
    """Why a message was not taken."""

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
    """A message that is not taken. Its text has nothing of the sender's own words."""

    def __init__(self, refusal: Refusal, text: str) -> None:
        super().__init__(text)
        self.refusal = refusal


class Hello(msgspec.Struct, array_like=True, frozen=True):
    """Who speaks on this connection from here on."""

    cluster_id: Identifier
    broker_id: BrokerNumber
    boot_id: Identifier
    """UUID of this run of the process."""
    directory_id: Annotated[str, Meta(max_length=64)] = ""
    software_version: Annotated[str, Meta(max_length=64)] = ""


class Announce(msgspec.Struct, array_like=True, frozen=True):
    """Changes of the sender's rows: `number` in announcement `round`.

    A round begins with number 0 and holds all rows; it is complete with the message that has
    `last`. Later numbers of the round are changes.
    """

    round: Count
    number: Count
    version: Version
    """Version of the registry that the sender has seen."""
    last: bool
    rows: Annotated[list[Holding], Meta(max_length=MAX_ROWS)]
    removed: Annotated[list[tuple[Uuid, PartitionNumber]], Meta(max_length=MAX_ROWS)]


class Digest(msgspec.Struct, array_like=True, frozen=True):
    """What the sender's rows come to after all messages below `number` of `round`."""

    round: Count
    number: Count
    version: Version
    rows: Count
    digest: Annotated[int, Meta(ge=0)]


class Resend(msgspec.Struct, array_like=True, frozen=True):
    """Ask for a full announcement; `round` is the highest one heard of."""

    round: Count


class Wish(msgspec.Struct, array_like=True, frozen=True):
    """Names of topics to be created, if the receiver sees fit."""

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
    """The one frame of a message."""
    return _encoder.encode((FORMAT, _NUMBERS[type(message)], message))


def decode(frames: Sequence[Buffer]) -> Message:
    """The message of a frame; without frames it was too large. Raises RefusedMessage (PM1)."""
    if not frames:
        raise RefusedMessage(Refusal.TOO_LARGE, "more frames, or more bytes, than are kept")
    if len(frames) != 1:
        raise RefusedMessage(Refusal.MALFORMED, f"{len(frames)} frames instead of one")
    size_bytes = len(frames[0])
    if size_bytes > MAX_MESSAGE_BYTES:
        raise RefusedMessage(
            Refusal.TOO_LARGE, f"{size_bytes} bytes, at most {MAX_MESSAGE_BYTES} are taken"
        )
    try:
        envelope = _envelopes.decode(frames[0])
        if envelope.format != FORMAT:
            raise RefusedMessage(
                Refusal.NEWER_FORMAT, f"format {envelope.format}; this broker reads {FORMAT}"
            )
        if not 0 <= envelope.kind < len(_KINDS):
            raise RefusedMessage(Refusal.UNKNOWN_KIND, f"kind {envelope.kind}")
        message = _decoders[envelope.kind].decode(envelope.body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        # ValidationError is a DecodeError; its text names places and types, no values.
        raise RefusedMessage(Refusal.MALFORMED, str(error)) from error
    if isinstance(message, Announce):
        _check_errors(message.rows)
    return message


def _check_errors(rows: Sequence[Holding]) -> None:
    for row in rows:
        error = row.error
        if (
            error is not None
            and max(len(error.cause), len(error.hint), len(error.endpoint)) > MAX_TEXT
        ):
            raise RefusedMessage(
                Refusal.MALFORMED, f"the text of an error has more than {MAX_TEXT} characters"
            )
