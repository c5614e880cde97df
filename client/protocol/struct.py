"""The base class, integer type and encoder of all message bodies.

A body is encoded as an array of its fields in declaration order. Integers are limited to signed 64
bits, because MessagePack's larger values would pass validation and then fail when stored.
"""

from typing import Annotated

import msgspec

Int64 = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]
"""An integer field of a message. A body with a value outside this range fails to decode."""


class Message(msgspec.Struct, array_like=True):
    """The base class of all message bodies."""


def _plain(value: object) -> str:
    """Convert a `str` subclass, such as `numpy.str_`, to a plain `str` for encoding."""
    if isinstance(value, str):
        return str.__str__(value)
    raise TypeError(f"cannot encode a value of type {type(value).__name__}")


encode = msgspec.msgpack.Encoder(enc_hook=_plain).encode
"""Encode a message body, or a header that contains one, as MessagePack."""
