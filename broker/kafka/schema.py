"""The base classes and field types of the generated Kafka messages.

A message class has the fields of all offered versions in wire order, and its annotations are the
table from which `broker.kafka.codec` builds readers and writers:

- `Int16` is a field of every version.
- `Annotated[Int16, "3+"]` exists from version 3 on. In other versions it has its default.
- `Annotated[str | None, "0+", "10+"]` exists in every version and may be null from version 10 on.
"""

from typing import Annotated, ClassVar, NamedTuple

import msgspec

from ringlog.storage.types import Buffer


class Fixed(NamedTuple):
    """Marks a type of fixed size."""

    code: str
    """The type's format in the `struct` module."""


Bool = Annotated[bool, Fixed("?")]
Int8 = Annotated[int, Fixed("b")]
Int16 = Annotated[int, Fixed("h")]
Int32 = Annotated[int, Fixed("i")]
Int64 = Annotated[int, Fixed("q")]
Float64 = Annotated[float, Fixed("d")]
Uuid = Annotated[bytes, Fixed("16s")]
Records = Annotated[Buffer, None]
"""Record batches. They are never copied: a decoded field is a view of the request."""

NO_UUID = bytes(16)


class Api(NamedTuple):
    """An API's key and its inclusive range of offered versions."""

    key: int
    min_version: int
    max_version: int
    flexible_from: int | None
    """The first version with compact lengths and tagged fields (KIP-482), if there is one."""

    def is_flexible(self, version: int) -> bool:
        """Return True if `version` has compact lengths and tagged fields."""
        return self.flexible_from is not None and version >= self.flexible_from


class Row(msgspec.Struct, frozen=True):
    """A structure inside a message."""


class Message(Row, frozen=True):
    """The body of a request or response."""

    api: ClassVar[Api]
