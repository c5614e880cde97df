"""The functions that the benchmarks run, each in a `ringlog worker` of its own."""

import dataclasses
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from ringlog.idempotency import MemoryStore, idempotent
from ringlog.tools.bench.scenarios.reads import Order

BAD_EVERY = 12

Json = dict[str, Any]


@dataclasses.dataclass
class Total:
    """The result of a typed stage."""

    number: int
    count: int


def plain(_order: Json) -> None:
    """Do nothing with a dict."""


def typed(_order: Order) -> None:
    """Do nothing with a dataclass."""


def typed_batch(_orders: list[Order]) -> None:
    """Do nothing with a list of dataclasses."""


def stage(order: Json) -> Json:
    """Return one dict."""
    return {"number": order["number"], "count": len(order["items"])}


def typed_stage(order: Order) -> Total:
    """Return one dataclass."""
    return Total(order.number, len(order.items))


def split_stage(order: Json) -> Iterator[Json]:
    """Yield a dict for each item."""
    for item in order["items"]:
        yield {"number": order["number"], "item": item}


def buggy_stage(order: Json) -> Json:
    """Like `stage`, but some orders fail at every attempt."""
    if order["number"] % BAD_EVERY == BAD_EVERY - 1:
        raise ValueError("this order is bad")
    return stage(order)


def note_delay(task: Json) -> None:
    """Append the milliseconds since the task was sent to the file that it names."""
    delay_ms = (time.monotonic() - task["sent_s"]) * 1e3
    with Path(task["path"]).open("a") as file:
        file.write(f"{delay_ms}\n")


once = idempotent(MemoryStore(), name="once")(plain)
once_batch = idempotent(MemoryStore(), name="once_batch")(typed_batch)
