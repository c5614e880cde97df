from collections.abc import Callable
from typing import Any, TypeVar

_R = TypeVar("_R")

def encode(
    contents: object, packed: object, time_deltas: object, offset_deltas: object, /
) -> bytes | None: ...
def decode(
    data: bytes | memoryview,
    make: Callable[..., _R],
    header: object,
    from_offset: int,
    max_headers: int,
    /,
) -> list[_R] | None: ...
def make_appender(context: tuple[object, ...], /) -> Callable[..., Any] | None: ...
