"""The record type that consumers return."""

from typing import TYPE_CHECKING, Any, Generic, TypeVar

import msgspec

if TYPE_CHECKING:
    import typing_extensions

    # The default makes a bare `Record` or `Consumer` a complete annotation.
    V_co = typing_extensions.TypeVar("V_co", covariant=True, default=Any)
else:
    V_co = TypeVar("V_co", covariant=True)


class Record(msgspec.Struct, Generic[V_co], gc=False, frozen=True):
    """A record received by a consumer. `Record[Order]` is one whose value is an `Order`.

    Every field has a default, so that a test can call a handler with `Record(value=b"...")`.
    """

    topic: str = ""
    """The topic from which the record was read."""
    partition: int = 0
    """The partition number."""
    offset: int = 0
    """The record's offset in the partition."""
    timestamp: int = -1
    """Unix time in milliseconds, or -1 if the record has no timestamp."""
    key: Any = None
    """Bytes or None, or the result of `key_deserializer`."""
    value: V_co = None  # type: ignore[assignment]  # the default is for tests
    """Bytes or None, the result of `value_deserializer`, or an instance of `value_type`."""
    headers: tuple[tuple[str, bytes | None], ...] = ()
    """(name, value) pairs in the order they were sent. Names may repeat."""
    attempt: int = 1
    """The delivery attempt, starting at 1. Always 1 for a consumer without a group."""
    generation: int = 0
    """In a group, distinguishes records that have the same offset because the topic was recreated
    or its log lost records.
    """
