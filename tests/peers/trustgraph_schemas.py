"""Compare what arrives through ringlog with what TrustGraph's own serializer delivers.

Every field of every schema takes every value of `ODD_VALUES`, also inside nested messages.
"""

import asyncio
import dataclasses
import enum
import importlib
import inspect
import json
import types
import typing

import numpy as np
from trustgraph import schema
from trustgraph.base import pubsub
from trustgraph.knowledge import Uri

from ringlog.pubsub import get_pubsub, install_into_trustgraph


class Level(enum.IntEnum):
    HIGH = 3


@dataclasses.dataclass
class DetailedError(schema.Error):
    detail: str = "more"


ODD_VALUES = [
    *(None, "", "é\n\ud800", "YQ==", "é".encode(), 0, 2**70, 0.2, float("nan"), True),
    *([], [None, 1, b"a"], ("a", 1), {}, {"n": 10, "none": None, 1: [0.5]}),
    *(Uri("urn:example:a"), np.float64(0.5), Level.HIGH, DetailedError("t", None)),
]
SAMPLES = {str: "text", int: 7, float: 1.5, bool: True, bytes: b"bytes"}


def sample(hint, depth=3):
    """Return a value of the declared type, with all nested fields filled."""
    arguments, origin = typing.get_args(hint), typing.get_origin(hint)
    if dataclasses.is_dataclass(hint):
        hints = typing.get_type_hints(hint).items()
        return hint(**{name: sample(one, depth - 1) for name, one in hints}) if depth else None
    if origin in (typing.Union, types.UnionType):
        return sample(arguments[0], depth)
    if origin is list:
        return [sample(arguments[0], depth)]
    return {"key": sample(arguments[1], depth)} if origin is dict else SAMPLES.get(hint)


def variants(value, depth=2):
    """Yield copies of `value` that have an odd value in one place."""
    if isinstance(value, list):
        yield from ([one] for one in (*ODD_VALUES[:5], *variants(value[0], depth)))
    elif dataclasses.is_dataclass(value) and depth:
        for name, item in vars(value).items():
            for one in (*ODD_VALUES, *variants(item, depth - 1)):
                yield dataclasses.replace(value, **{name: one})


async def done(result):
    return await result if inspect.isawaitable(result) else result


async def main():
    install_into_trustgraph(pubsub_backend="memory")
    module = "serialization" if hasattr(pubsub, "add_pubsub_args") else "pulsar_backend"
    own = importlib.import_module(f"trustgraph.base.{module}")
    backend = (getattr(pubsub, "get_pubsub", None) or pubsub.get_async_pubsub)()
    schemas, compared = set(filter(dataclasses.is_dataclass, vars(schema).values())), 0
    for cls in schemas:
        consumer = await done(backend.create_consumer(cls.__name__, "reader", cls))
        producer = await done(backend.create_producer(cls.__name__, cls))
        for message in (sample(cls), *variants(sample(cls))):
            try:
                sent = json.dumps(own.dataclass_to_dict(message))
                expected = own.dict_to_dataclass(json.loads(sent), cls)
            except TypeError, ValueError:
                continue  # TrustGraph cannot carry it
            await done(producer.send(message))
            received = await done(consumer.receive())
            await done(consumer.acknowledge(received))
            assert repr(received.value()) == repr(expected), (received.value(), expected)
            compared += 1
        await done(consumer.close())

    # Plain programs, and ringlog 0.2.0 under TrustGraph, use the same format for bytes.
    cls = schema.Document
    with get_pubsub(pubsub_backend="memory") as plain:
        ours, theirs = (
            plain.subscribe("both", cls),
            await done(backend.create_consumer("both", "s", cls)),
        )
        producers = (
            plain.create_producer("both", cls),
            await done(backend.create_producer("both", cls)),
        )
        for producer in producers:
            for data in (b"YQ==", b"\xff"):
                await done(producer.send(cls(data=data)))
                assert ours.receive().value().data == data
                assert (await done(theirs.receive())).value().data == data
    await done(backend.close())
    print(json.dumps({"schemas": len(schemas), "compared": compared}))  # noqa: T201 the test reads it


if __name__ == "__main__":
    asyncio.run(main())
