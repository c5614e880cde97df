"""Every callback or mapping parameter rejects other types at once, naming the parameter."""

import asyncio
import inspect
from collections.abc import Iterator
from functools import partial
from typing import Any, NamedTuple
from unittest.mock import Mock

import pytest

from ringlog import client
from ringlog.client import InvalidArgument
from ringlog.client.runtime.config import check_function

CLASSES = ("Admin", "BatchProducer", "Consumer", "Delivery")
OTHERS = {
    "name": "t",
    "topic": "t",
    "topics": "t",
    "group_id": "g",
    "value": b"",
    "values": [b""],
    "to": "earliest",
    "timeout": 1,
}
"""Values for the methods' other required arguments."""


class Parameter(NamedTuple):
    """A public parameter that takes a callback or a mapping."""

    cls: str
    method: str
    parameter: str
    wants: str


def places() -> Iterator[Parameter]:
    for name in (*CLASSES, *(f"Async{one}" for one in CLASSES)):
        cls = getattr(client, name)
        for method, function in inspect.getmembers(cls, inspect.isfunction):
            if method.startswith("_") and method != "__init__":
                continue
            for one in inspect.signature(function).parameters.values():
                text = inspect.formatannotation(one.annotation)
                for wants in ("Callable", "Mapping"):
                    if wants in text:
                        yield Parameter(name, method, one.name, wants)


PLACES = list(places())


async def give(place: Parameter, wrong: object) -> None:
    """Pass `wrong` to the parameter. No broker runs, so only validation can reject it."""
    cls = getattr(client, place.cls)
    if place.method == "__init__":
        cls(**{place.parameter: wrong})
        return
    settings: dict[str, Any] = {"bootstrap_servers": "127.0.0.1:1"}
    if "Consumer" in place.cls:
        settings["group_id"] = "g"
    one = cls(None, 0) if "Delivery" in place.cls else cls(**settings)
    method = getattr(one, place.method)
    needed = {name: OTHERS[name] for name in inspect.signature(method).parameters if name in OTHERS}
    try:
        done = method(**{**needed, place.parameter: wrong})
        if inspect.isawaitable(done):
            await done
    finally:
        if hasattr(one, "close") and inspect.isawaitable(closed := one.close()):
            await closed


@pytest.mark.parametrize("place", PLACES, ids=lambda place: ".".join(place[:3]))
def test_wrong_type_is_rejected_immediately(place: Parameter) -> None:
    for wrong in (1.5, ["ab"]):
        with pytest.raises(InvalidArgument, match=place.parameter) as caught:
            asyncio.run(give(place, wrong))
        assert caught.value.hint


@pytest.mark.parametrize("cls", ["BatchProducer", "AsyncBatchProducer"])
def test_send_rejects_a_list_as_the_topic(cls: str) -> None:
    with pytest.raises(InvalidArgument, match="topic name"):
        asyncio.run(give(Parameter(cls, "send", "topic", "str"), ["t"]))


def test_discovered_parameters_cover_both_apis() -> None:
    found = {place[1:3] for place in PLACES if place.cls.startswith("Async")}
    assert found == {place[1:3] for place in PLACES if not place.cls.startswith("Async")}
    assert {("run", "handler"), ("__init__", "on_lost"), ("create_topic", "config")} <= found


async def handle(_record: object) -> None:
    """A coroutine function to pass as a callback."""


AWAITED = {"on_lost", "on_assign", "on_revoke", "handler"}
"""The callbacks that `AsyncConsumer` awaits."""


@pytest.mark.parametrize(
    "place",
    [
        place
        for place in PLACES
        if place.wants == "Callable" and not (place.cls[:6] == "AsyncC" and place[2] in AWAITED)
    ],
    ids=lambda place: ".".join(place[:3]),
)
def test_coroutine_function_is_rejected_where_it_is_not_awaited(place: Parameter) -> None:
    """Otherwise records would be acked without being handled."""
    with pytest.raises(InvalidArgument, match=f"{place.parameter} is a coroutine function"):
        asyncio.run(give(place, handle))


def give_nothing() -> None:
    """A spec for `Mock`, whose function attributes such as `__code__` are then mocks too."""


class Handler:
    async def __call__(self, _record: object) -> None:
        """Make instances behave like a coroutine function."""


@pytest.mark.parametrize("function", [handle, partial(handle), Handler(), Handler().__call__])
def test_every_form_of_coroutine_function_is_detected(function: object) -> None:
    with pytest.raises(InvalidArgument, match="handler is a coroutine function"):
        check_function("handler", function)
    check_function("handler", function, awaited=True)


@pytest.mark.parametrize(
    "function",
    [print, int, Handler, partial(int, base=2), lambda: None, Mock(spec=give_nothing)],
)
def test_any_synchronous_callable_is_accepted(function: object) -> None:
    check_function("handler", function)
