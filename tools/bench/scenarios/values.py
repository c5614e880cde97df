"""`ringlog bench values`: what it costs to send an object instead of its ready-made JSON.

Each row compares the client's CPU time with that of a program which encodes the same objects with
pydantic or msgspec and sends the bytes. Some fields are None, and `send` has a key.
"""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import msgspec

from ringlog.client import Admin, BatchProducer
from ringlog.envelope import Envelope
from ringlog.pubsub import get_pubsub
from ringlog.tools.bench.cluster_processes import running_broker
from ringlog.tools.bench.outcome import Grid
from ringlog.tools.bench.workdir import working_directory

TOPIC = "values"
_COLUMNS = {"object_us": "Object, µs", "bytes_us": "Own encoding, µs", "ratio": "Object / own"}

Encode = Callable[[Any], bytes | str]
Send = Callable[[Sequence[Any], Encode | None], float]
"""Sends objects, as bytes if it gets an encoder, and returns the CPU seconds that it took."""


@dataclass
class Order:
    """The fields of all three kinds of object."""

    id: int
    customer: str
    placed: datetime
    total: float
    is_paid: bool
    items: list[str]
    address: str
    coupon: str | None


def measure(folder: Path | None, *, records: int, runs: int) -> dict[str, Grid]:
    """Send each kind of object in each way. The slower ways send fewer."""
    rows = {}
    with (
        working_directory(folder, 2000 * records * runs) as workdir,
        running_broker(workdir) as address,
    ):
        with Admin(address) as admin:
            admin.create_topic(TOPIC, partitions=6)
        ways = (("send", _send, 1), ("Envelope", _send_envelopes, 10), ("Pub/sub", _publish, 100))
        for way, send, fewer in ways:
            for kind, (cls, encode) in _kinds().items():
                values = [_order(cls, number) for number in range(max(1, records // fewer))]
                rows[f"{way}, {kind}"] = _compare(partial(send, address), values, encode, runs)
    return {"values": Grid("The client's CPU time for a typed value", _COLUMNS, rows)}


def _kinds() -> dict[str, tuple[type, Encode]]:
    import pydantic  # needs the `bench` extra

    hints: dict[str, Any] = {one.name: one.type for one in fields(Order)}
    model = type("OrderModel", (pydantic.BaseModel,), {"__annotations__": hints})
    encode = msgspec.json.Encoder().encode
    return {
        "pydantic model": (model, pydantic.BaseModel.model_dump_json),
        "dataclass": (Order, encode),
        "struct": (msgspec.defstruct("OrderStruct", hints.items()), encode),
    }


def _order(cls: type, number: int) -> object:
    return cls(
        id=number,
        customer=f"customer-{number % 997}",
        placed=datetime(2026, 1, 31, tzinfo=UTC) + timedelta(milliseconds=number),
        total=number % 9973 / 100,
        is_paid=number % 7 > 0,
        items=[f"item-{number % 89}", f"item-{number % 13}"],
        address=f"{number % 200} Station Road, district {number % 31}",
        coupon=None if number % 3 else "WELCOME",
    )


def _compare(send: Send, values: Sequence[Any], encode: Encode, runs: int) -> dict[str, float]:
    pairs = [(send(values, None), send(values, encode)) for _ in range(runs)]
    return {
        "object_us": median(typed for typed, _ in pairs) / len(values) * 1e6,
        "bytes_us": median(own for _, own in pairs) / len(values) * 1e6,
        "ratio": median(typed / own for typed, own in pairs),
    }


def _send(address: str, values: Sequence[Any], encode: Encode | None) -> float:
    with BatchProducer(address, value_serializer=None if encode else "json") as producer:
        producer.send(TOPIC, "connect").result()
        start = time.process_time()
        for value in values:
            producer.send(TOPIC, encode(value) if encode else value, key=value.customer)
        producer.flush()
        return time.process_time() - start


def _send_envelopes(address: str, values: Sequence[Any], encode: Encode | None) -> float:
    with BatchProducer(address) as producer:
        producer.send(TOPIC, "connect").result()
        start = time.process_time()
        for value in values:
            payload = _as_bytes(encode(value)) if encode else value
            envelope = Envelope(source="shop", type="order.created", payload=payload)
            producer.send(TOPIC, key=value.customer, **envelope.to_message())
        producer.flush()
        return time.process_time() - start


def _publish(address: str, values: Sequence[Any], encode: Encode | None) -> float:
    schema: type[Any] = bytes if encode else type(values[0])
    with get_pubsub(pubsub_backend="ringlog", ringlog_bootstrap_servers=address) as pubsub:
        producer = pubsub.create_producer("q1/bench/flow/values", schema)
        producer.send(b"connect" if encode else values[0])
        start = time.process_time()
        for value in values:
            producer.send(_as_bytes(encode(value)) if encode else value)
        return time.process_time() - start


def _as_bytes(data: bytes | str) -> bytes:
    return data.encode() if isinstance(data, str) else data
