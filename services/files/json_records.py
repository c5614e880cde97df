"""The JSON representation of a record, shared by all commands.

A key or value that is not valid UTF-8 is base64-encoded, and its field name ends in `_base64`.
"""

from collections.abc import Sequence

import msgspec
from msgspec import UNSET, UnsetType

from ringlog.client.tables.text import bytes_field

Content = tuple[bytes | None, bytes | None, tuple[tuple[str, bytes | None], ...], int | None]
"""A record's key, value, headers and timestamp."""

_IGNORED = msgspec.Raw()


class _Valued(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    value: str | UnsetType | None = UNSET
    value_base64: bytes | UnsetType = UNSET

    def data(self) -> bytes | None:
        # A forgotten value must not become a tombstone.
        if self.value is UNSET and self.value_base64 is UNSET:
            raise ValueError("`value` is missing")
        return _either("value", self.value, self.value_base64)


class _Header(_Valued, kw_only=True):
    name: str


class _Record(_Valued, kw_only=True):
    key: str | UnsetType | None = UNSET
    key_base64: bytes | UnsetType = UNSET
    headers: tuple[_Header, ...] = ()
    timestamp: int | None = None
    # These are ignored. As `Raw`, they take no memory, whatever they contain.
    topic: msgspec.Raw = _IGNORED
    partition: msgspec.Raw = _IGNORED
    offset: msgspec.Raw = _IGNORED


_DECODER = msgspec.json.Decoder(_Record)


def parse_json_record(line: bytes) -> Content:
    """Parse the JSON of a record, ignoring its topic, partition and offset. Raises ValueError."""
    try:
        record = _DECODER.decode(line)
    except msgspec.DecodeError as error:
        raise ValueError(str(error)) from None
    return (
        _either("key", record.key, record.key_base64),
        record.data(),
        tuple((header.name, header.data()) for header in record.headers),
        None if record.timestamp == -1 else record.timestamp,
    )


def _either(name: str, text: str | UnsetType | None, data: bytes | UnsetType) -> bytes | None:
    if data is UNSET:
        return text.encode() if isinstance(text, str) else None
    if text is not UNSET:
        raise ValueError(f"both `{name}` and `{name}_base64` are given")
    return data


def json_record(
    timestamp_ms: int,
    key: bytes | None,
    value: bytes | None,
    headers: Sequence[tuple[str, bytes | None]],
) -> dict[str, object]:
    """Return the JSON fields for a record's content, without its topic, partition or offset."""
    return {
        "timestamp": timestamp_ms,
        **bytes_field("key", key),
        **bytes_field("value", value),
        "headers": [{"name": name, **bytes_field("value", content)} for name, content in headers],
    }
