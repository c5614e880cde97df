"""The asyncio classes have the same public API as the blocking ones."""

import inspect
import re

import pytest

from ringlog.client import (
    Admin,
    AsyncBulkDelivery,
    BatchProducer,
    BulkDelivery,
    Consumer,
    Delivery,
    Transaction,
)
from ringlog.client.aio.admin import AsyncAdmin
from ringlog.client.aio.consumer import AsyncConsumer
from ringlog.client.aio.delivery import AsyncDelivery
from ringlog.client.aio.producer import AsyncBatchProducer, AsyncTransaction

CLASS_PAIRS: list[tuple[type, type]] = [
    (Admin, AsyncAdmin),
    (BatchProducer, AsyncBatchProducer),
    (BulkDelivery, AsyncBulkDelivery),
    (Delivery, AsyncDelivery),
    (Consumer, AsyncConsumer),
    (Transaction, AsyncTransaction),
]
PROTOCOLS = {
    "__enter__": "__aenter__",
    "__exit__": "__aexit__",
    "__iter__": "__aiter__",
}
"""Special methods and their async equivalents."""

NEVER_AWAITED: dict[type, set[str]] = {
    AsyncBulkDelivery: {"done"},
    AsyncDelivery: {"done", "add_done_callback"},
    AsyncBatchProducer: {"health", "metrics", "transaction"},
    AsyncTransaction: {"ack"},
    AsyncConsumer: {
        "group_settings",
        *(
            "ack",
            "nack",
            "reject",
            "extend",
            "seek",
            "pause",
            "resume",
            "health",
            "replay",
            "replay_arrow",
        ),
        "metrics",
    },
}
"""Methods that never wait, and so are not coroutines in the asyncio class."""

NAMES = re.compile(r"\b(BulkDelivery|Delivery|BatchProducer|Consumer|Admin|Iterator|Transaction)\b")


def surface(cls: type) -> dict[str, object]:
    """Return the public attributes, and the special methods that have an async equivalent."""
    specials = {*PROTOCOLS, *PROTOCOLS.values()}
    found: dict[str, object] = {}
    for one in reversed(cls.__mro__[:-1]):
        found |= vars(one)
    return {
        name: getattr(cls, name)
        for name in found
        if not name.startswith("_") or (name in specials and name not in vars(object))
    }


def shape(function: object) -> list[tuple[str, object, object, str]]:
    """Return the name, kind, default and type of each parameter."""
    assert callable(function)
    parameters = inspect.signature(function).parameters.values()
    return [
        (one.name, one.kind, one.default, async_annotation(one.annotation)) for one in parameters
    ]


def async_annotation(annotation: object) -> str:
    """Return an annotation as it should appear in the asyncio class."""
    text = annotation if isinstance(annotation, str) else inspect.formatannotation(annotation)
    text = re.sub(r"[\w.]+\.", "", text)
    return NAMES.sub(r"Async\1", re.sub(r"\bAsync", "", text))


PAIRS = pytest.mark.parametrize(("sync", "async_cls"), CLASS_PAIRS, ids=lambda cls: cls.__name__)


@PAIRS
def test_public_names_match(sync: type, async_cls: type) -> None:
    wanted = {PROTOCOLS.get(name, name) for name in surface(sync)}
    assert set(surface(async_cls)) == wanted
    assert async_cls.__name__ == f"Async{sync.__name__}"


@PAIRS
def test_parameters_defaults_and_return_types_match(sync: type, async_cls: type) -> None:
    there = surface(async_cls)
    assert shape(async_cls) == shape(sync), "the constructors differ"
    for name, method in surface(sync).items():
        other = there.get(PROTOCOLS.get(name, name))
        if not inspect.isfunction(method):
            assert type(other) is type(method), name
            continue
        assert other is not None
        assert shape(other) == shape(method), name
        results = [
            async_annotation(inspect.signature(one).return_annotation) for one in (method, other)
        ]  # type: ignore[arg-type]  # callable
        # Arrow's own stream type has no asynchronous form.
        assert (
            results[0].replace("RecordBatchReader", "AsyncIterator[RecordBatch]") == results[1]
        ), name


@PAIRS
def test_methods_that_may_wait_are_coroutines(sync: type, async_cls: type) -> None:
    at_once = NEVER_AWAITED.get(async_cls, set()) | {"__aiter__"}
    for name, method in surface(async_cls).items():
        if inspect.isfunction(method):
            assert inspect.iscoroutinefunction(method) == (name not in at_once), name
