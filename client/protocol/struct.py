"""What all bodies of the protocol are.

Owns the base class, their numbers and their encoder. Must not know any body.

Invariants:
    MB1 A body travels as an array of its fields, in their order.
    MB2 Numbers are signed and have 64 bits. MessagePack has larger ones, which would pass every
        check of ours and break where they are stored.
"""

from typing import Annotated

import msgspec

Int64 = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]
"""A number of a body; a larger one is refused with the body."""


class Message(msgspec.Struct, array_like=True):
    """Base of all bodies."""


def _plain(value: object) -> str:
    """Names may be of a subclass of `str`, as numpy's are."""
    if isinstance(value, str):
        return str.__str__(value)
    raise TypeError(f"a {type(value).__name__} cannot travel")


encode = msgspec.msgpack.Encoder(enc_hook=_plain).encode
"""The bytes of a body, or of what holds one."""
