"""`Envelope`, a message with an id, a time, a source, a type and a version.

An envelope travels as a CloudEvents 1.0 event in the binary content mode of the Kafka binding: the
attributes are `ce_*` headers, and the record's value is the payload alone.
"""

import os
import time
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any, Self, TypedDict

import msgspec

from ringlog.client.errors import DeserializationFailed, InvalidArgument, SerializationFailed
from ringlog.client.producer.serializers import Headers, to_headers
from ringlog.client.record import Record
from ringlog.client.values.annotations import bare, resolve
from ringlog.client.values.json_writer import SHARED_WRITER, JsonWriter
from ringlog.client.values.typed_values import convert, json_decoder

_SPEC_VERSION = "1.0"
_REQUIRED = ("ce_specversion", "ce_id", "ce_source", "ce_type")
_RESERVED = frozenset({*_REQUIRED, "ce_time", "ce_dataversion"})
_CONTENT_TYPE, _JSON, _BINARY = "content-type", "application/json", "application/octet-stream"
_BYTES = (bytes, bytearray, memoryview)
_NUMBERS = (int, float)
_UUID_VARIANTS = dict(zip("0123456789abcdef", "89ab" * 4, strict=True))
_CHECKING_WRITER = JsonWriter(check_every_value=True)
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)
_END_OF_9999_MS = 253_402_300_800_000
_LIKE_SECONDS = (1e9, 1e10)
"""As seconds these are the years 2001 to 2286, and as milliseconds the first months of 1970."""


def _new_id() -> str:
    """Return what `str(uuid.uuid4())` does, without the cost of a `UUID` object."""
    digits = os.urandom(16).hex()
    variant = _UUID_VARIANTS[digits[16]]
    return f"{digits[:8]}-{digits[8:12]}-4{digits[13:16]}-{variant}{digits[17:20]}-{digits[20:]}"


class Message(TypedDict):
    """An encoded envelope, as keyword arguments for a producer's `send` or for `Record`."""

    value: bytes
    headers: Headers


class Envelope(msgspec.Struct, frozen=True, kw_only=True):
    """A payload with the metadata that identifies it.

    Example::

        sent = Envelope(source="shop", type="order.created", payload={"total": 12})
        producer.send("orders", key="anna", **sent.to_message())
        received = Envelope.from_record(record)
    """

    id: str = msgspec.field(default_factory=_new_id)
    """Identifies the message among those of its `source`. Keep it when you send a message again."""
    timestamp: float = msgspec.field(default_factory=lambda: time.time_ns() // 1000 / 1000)
    """Unix time in milliseconds. It is sent with a precision of one microsecond."""
    source: str
    """The service that the message comes from."""
    type: str
    """What happened, such as `order.created`."""
    version: str = "v1"
    """The version of the payload's schema."""
    payload: Any = None
    """Bytes, which are sent unchanged, a pydantic model, or any value that msgspec can encode."""
    headers: dict[str, str | int | bytes | None] = msgspec.field(default_factory=dict)
    """Further record headers, such as `trace_id`. An integer is sent and received as text."""

    def __post_init__(self) -> None:
        for name in ("id", "source", "type", "version"):
            if not (isinstance(value := getattr(self, name), str) and value):
                raise InvalidArgument(f"the envelope's {name} is {value!r}, not a non-empty string")
        timestamp: object = self.timestamp
        if not (isinstance(timestamp, _NUMBERS) and abs(timestamp) < _END_OF_9999_MS):
            raise InvalidArgument(
                f"the envelope's timestamp is {timestamp!r}, not a Unix time in milliseconds",
                hint="pass time.time() * 1000, or omit it",
            )
        if _LIKE_SECONDS[0] <= timestamp < _LIKE_SECONDS[1]:
            raise InvalidArgument(
                f"the envelope's timestamp {timestamp!r} looks like seconds, but counts as "
                "milliseconds",
                hint="multiply it by 1000, or use Envelope.from_dict",
            )

    @classmethod
    def _at(cls, timestamp_ms: float, fields: Mapping[str, Any]) -> Self:
        """Return an envelope whose time has a known unit, so it may be early in 1970."""
        like_seconds = _LIKE_SECONDS[0] <= timestamp_ms < _LIKE_SECONDS[1]
        envelope = cls(timestamp=0 if like_seconds else timestamp_ms, **fields)
        msgspec.structs.force_setattr(envelope, "timestamp", timestamp_ms)
        return envelope

    def to_dict(self) -> dict[str, Any]:
        """Return the fields as a dict, with `timestamp` in seconds. The payload is not copied."""
        changed = {"timestamp": round(self.timestamp / 1000, 6), "headers": dict(self.headers)}
        return msgspec.structs.asdict(self) | changed

    @classmethod
    def from_dict(cls, fields: Mapping[str, Any]) -> Self:
        """Return the envelope for a dict like that of `to_dict`, whose `timestamp` is in seconds.

        Raises:
            InvalidArgument: A field is unknown or invalid, or `source` or `type` is missing.
        """
        try:
            values = {**fields}
            values["headers"] = {**(values.get("headers") or {})}
            if "timestamp" in values:
                return cls._at(_to_milliseconds(values.pop("timestamp")), values)
            return cls(**values)
        except TypeError as error:
            raise InvalidArgument(
                f"the dict is not an envelope: {error}",
                hint=f"pass a dict with fields out of {', '.join(cls.__struct_fields__)}; "
                "source and type are required, and headers is a dict",
            ) from None

    def to_message(self, *, check_every_value: bool = False) -> Message:
        """Encode the envelope as a record's `value` and `headers`.

        Args:
            check_every_value: Refuse an object in the payload that does not read back equal.

        Raises:
            InvalidArgument: A header has an unsupported type, or the name of an attribute.
            SerializationFailed: The payload cannot be encoded as JSON.
        """
        if self.headers and (reserved := _RESERVED.intersection(self.headers)):
            raise InvalidArgument(
                f"the header {min(reserved)!r} is reserved",
                hint="set the corresponding field of the envelope instead",
            )
        is_binary = isinstance(self.payload, _BYTES)
        writer = _CHECKING_WRITER if check_every_value else SHARED_WRITER
        try:
            value = bytes(self.payload) if is_binary else writer.write(self.payload)
        except (TypeError, ValueError, RecursionError) as error:
            raise SerializationFailed(
                f"the payload cannot be encoded as JSON: {error}",
                hint="use dicts, lists, strings, numbers, dataclasses and models, or pass bytes",
            ) from error
        return {"value": value, "headers": self._to_headers(_BINARY if is_binary else _JSON)}

    def _to_headers(self, content_type: str) -> Headers:
        sent_at = _EPOCH + timedelta(0, 0, 0, self.timestamp)  # a keyword is slower
        try:
            own = (
                ("ce_specversion", _SPEC_VERSION.encode()),
                ("ce_id", self.id.encode()),
                ("ce_source", self.source.encode()),
                ("ce_type", self.type.encode()),
                ("ce_time", msgspec.json.encode(sent_at)[1:-1]),  # faster than `isoformat`
                ("ce_dataversion", self.version.encode()),
                (_CONTENT_TYPE, content_type.encode()),
            )
        except UnicodeEncodeError as error:
            raise InvalidArgument(
                f"the envelope's attribute {error.object!r} cannot be encoded as UTF-8",
                hint="remove its lone surrogate characters",
            ) from None
        if not self.headers:
            return own
        headers: dict[str, str | bytes | None] = dict(own)
        for name, one in self.headers.items():
            headers[name] = str(one) if isinstance(one, int) else one
        return to_headers(headers)

    @classmethod
    def from_record(cls, record: Record, payload_type: object = Any) -> Self:
        """Decode a record that holds an envelope, or any CloudEvent in binary content mode.

        Args:
            record: The record. Without a `ce_time` header, its timestamp becomes the envelope's.
            payload_type: The type to validate and convert the payload to, such as a dataclass.

        Raises:
            DeserializationFailed: The record is not a CloudEvent, or its payload is invalid.
        """
        try:
            return cls._decode(record, resolve(payload_type))
        except (ValueError, RecursionError) as error:
            raise DeserializationFailed(
                f"{record.topic}-{record.partition}: the record at offset {record.offset} is not "
                f"a valid envelope: {error}",
                record=record,
                hint="send envelopes with producer.send(topic, **envelope.to_message())",
            ) from error

    @classmethod
    def _decode(cls, record: Record, payload_type: object) -> Self:
        raw = dict(record.headers)
        own = {name: (raw.pop(name, None) or b"").decode() for name in _RESERVED}
        if missing := [name for name in _REQUIRED if not own[name]]:
            raise ValueError(f"it has no {' or '.join(missing)} header")
        if own["ce_specversion"] != _SPEC_VERSION:
            raise ValueError(f"ce_specversion is {own['ce_specversion']!r}, not {_SPEC_VERSION!r}")
        content_type = (raw.get(_CONTENT_TYPE) or b"").decode()
        if content_type in {_JSON, _BINARY}:
            del raw[_CONTENT_TYPE]  # `to_message` adds these, so only other types must be kept
        timestamp = _parse_time(own["ce_time"]) if own["ce_time"] else float(record.timestamp)
        fields = {
            "id": own["ce_id"],
            "source": own["ce_source"],
            "type": own["ce_type"],
            "version": own["ce_dataversion"] or "v1",
            "payload": _parse_payload(record.value, content_type, payload_type),
            "headers": {name: _text_if_utf8(value) for name, value in raw.items()},
        }
        return cls._at(timestamp, fields)


def _to_milliseconds(seconds: object) -> float:
    if isinstance(seconds, int | float) and abs(seconds) * 1000 < _END_OF_9999_MS:
        return round(seconds * 1000.0, 3)
    raise InvalidArgument(
        f"the dict's timestamp is {seconds!r}, not a Unix time in seconds",
        hint="pass time.time(), or omit it",
    )


def _parse_time(text: str) -> float:
    with suppress(ValueError, TypeError):  # TypeError means that the time has no UTC offset
        return (datetime.fromisoformat(text.upper()) - _EPOCH) / _MILLISECOND
    raise ValueError(f"ce_time is {text!r}, not an RFC 3339 time")


def _parse_payload(value: object, content_type: str, payload_type: object) -> object:
    """Decode a JSON value. Other bytes, and the result of a deserializer, are only validated."""
    if isinstance(value, bytes):
        if content_type.partition(";")[0].strip().lower().endswith(("/json", "+json")):
            return json_decoder(payload_type)(value)
        if not content_type and bare(payload_type) is not bytes:
            with suppress(msgspec.DecodeError, UnicodeDecodeError):  # some SDKs omit it for JSON
                value = msgspec.json.decode(value)
    return convert(value, payload_type)


def _text_if_utf8(value: bytes | None) -> str | bytes | None:
    try:
        return None if value is None else value.decode()
    except UnicodeDecodeError:
        return value
