"""Convert keys, values and headers to bytes.

Bytes pass through, `str` is encoded as UTF-8, and None stays None. Other types need a serializer.
The results are exact `bytes` or `str` objects, never subclasses, so that no application code runs
when the I/O thread encodes a batch.
"""

import json
from collections.abc import Callable, Iterable, Mapping
from typing import Literal

from ringlog.client.errors import InvalidArgument, SerializationFailed
from ringlog.client.runtime.config import check_callback_result
from ringlog.client.runtime.typed_values import to_checked_builtins

SerializeFunction = Callable[[object], bytes | str | None]
Serializer = SerializeFunction | Literal["json"]

HeaderValue = bytes | str | None
HeadersLike = Mapping[str, HeaderValue] | Iterable[tuple[str, HeaderValue]]
Headers = tuple[tuple[str, bytes | None], ...]


_JSON = json.JSONEncoder(allow_nan=False, default=to_checked_builtins)


def to_json(value: object) -> str | None:
    """The "json" serializer. None stays None, because `null` would not be a tombstone."""
    if isinstance(value, (bytes, bytearray, memoryview)):
        # They are probably encoded already, and would be encoded again as base64.
        raise TypeError(f"Object of type {type(value).__name__} is not JSON serializable")
    try:
        return None if value is None else _JSON.encode(value)
    except TypeError:  # `default` is not called for dict keys, such as UUIDs
        return _JSON.encode(to_checked_builtins(value))


def to_bytes(what: str, value: object, serializer: SerializeFunction | None) -> bytes | None:
    """Serialize a key or value. `what` is "key" or "value", for error messages.

    Raises:
        SerializationFailed: The serializer raised an exception, which becomes the cause.
        InvalidArgument: The value, or the serializer's result, is not bytes, str or None.
    """
    if serializer is not None:
        try:
            value = serializer(value)
        except Exception as error:
            raise SerializationFailed(
                f"the {what} serializer raised {type(error).__name__}: {error}",
                hint="the record was not sent",
            ) from error
    if type(value) is bytes or value is None:
        return value
    if isinstance(value, str):
        return _utf8(what, value)
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(memoryview(value))
    if serializer is not None:
        check_callback_result(f"{what}_serializer", value)
    raise InvalidArgument(
        f"the {what} has unsupported type {type(value).__name__}",
        hint=f"pass bytes, str or None, or set {what}_serializer to 'json' or a function",
    )


def to_headers(headers: HeadersLike) -> Headers:
    """Convert headers to a tuple of (name, bytes or None) pairs, keeping their order.

    Raises:
        InvalidArgument: A name is not a str, or a value is not bytes, str or None.
    """
    try:
        # Test `dict` first, because the check against an abstract class is ten times slower.
        pairs = headers.items() if isinstance(headers, (dict, Mapping)) else map(_pair, headers)
        converted: list[tuple[str, bytes | None]] = []
        for name, value in pairs:
            text = name if type(name) is str and name.isascii() else _name(name)
            if type(value) is str and value.isascii():
                converted.append((text, value.encode()))
            else:
                converted.append((text, _header_value(name, value)))
        return tuple(converted)
    except (TypeError, ValueError) as error:
        if isinstance(error, InvalidArgument):
            raise
        raise InvalidArgument(
            f"invalid headers {headers!r}", hint="pass a mapping or (name, value) pairs"
        ) from error


def _pair(pair: tuple[str, HeaderValue]) -> tuple[str, HeaderValue]:
    """Reject a str, because one of two characters would unpack as a (name, value) pair."""
    if isinstance(pair, str):
        raise TypeError
    return pair


def _name(name: object) -> str:
    if not isinstance(name, str):
        raise InvalidArgument(f"header name {name!r} is not a str")
    encoded = _utf8("header name", name)
    return name if type(name) is str else encoded.decode()


def _header_value(name: object, value: object) -> bytes | None:
    if type(value) is bytes or value is None:
        return value
    if isinstance(value, str):
        return _utf8(f"header {name!r}", value)
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(memoryview(value))
    raise InvalidArgument(
        f"header {name!r} has unsupported type {type(value).__name__}",
        hint="pass bytes, str or None",
    )


def _utf8(what: str, text: str) -> bytes:
    try:
        return str.encode(text)
    except UnicodeEncodeError as error:
        raise InvalidArgument(f"the {what} is not valid Unicode: {error.reason}") from error
