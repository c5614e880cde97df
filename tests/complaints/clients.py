"""Clients for the rows of complaints: blocking ones, and those for asyncio used the same way.

Owns the one loop in which the latter live, so that a test is written once for both.
"""

import asyncio
import inspect
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar, cast

from ringlog.client import (
    Admin,
    AsyncBatchProducer,
    AsyncConsumer,
    AsyncDelivery,
    BatchProducer,
    Consumer,
    Record,
)
from ringlog.client.errors import RinglogError

PATIENCE_S = 60
ROOT = Path(__file__).parents[2]
T = TypeVar("T")


class InLoop:
    """An object of asyncio whose calls block: each runs in the loop, and is waited for there."""

    def __init__(self, inner: object, loop: asyncio.AbstractEventLoop) -> None:
        self._inner = inner
        self._loop = loop

    def __getattr__(self, name: str) -> object:
        found = getattr(self._inner, name)
        return blocking_call(self._loop, found) if callable(found) else found

    def __enter__(self) -> object:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()  # type: ignore[operator]  # it is the inner one's


def blocking_call(loop: asyncio.AbstractEventLoop, call: Callable[..., Any]) -> Callable[..., Any]:
    """`call`, to be used from any thread but the loop's."""

    async def run(arguments: tuple[object, ...], named: dict[str, object]) -> object:
        result = call(*arguments, **named)
        if isinstance(result, AsyncDelivery) or not inspect.isawaitable(result):
            return result
        return await result

    def blocking(*arguments: object, **named: object) -> object:
        result = asyncio.run_coroutine_threadsafe(run(arguments, named), loop).result()
        return InLoop(result, loop) if isinstance(result, AsyncDelivery) else result

    return blocking


class Clients:
    """Makes the clients of one kind: `blocking` or `asyncio`."""

    def __init__(self, kind: str) -> None:
        self.kind = kind
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None

    def producer(self, address: str, **settings: object) -> BatchProducer:
        """A producer with these settings."""
        if self.kind == "blocking":
            return producer_of(address, **settings)
        return cast("BatchProducer", self._in_loop(AsyncBatchProducer, address, **settings))

    def consumer(self, address: str, *topics: str, **settings: object) -> Consumer:
        """A consumer of these topics, once it is subscribed to them."""
        if self.kind == "blocking":
            return consumer_of(address, *topics, **settings)
        settings["bootstrap_servers"] = address
        made = cast("Consumer", self._in_loop(AsyncConsumer, topics, **settings))
        if topics:
            made.subscribe(topics)  # not by a poll, which may take records
        return made

    def _in_loop(self, kind: Callable[..., object], *arguments: object, **named: object) -> object:
        if self._loop is None:
            self._loop = asyncio.new_event_loop()
            self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
            self._thread.start()
        return InLoop(kind(*arguments, **named), self._loop)

    def close(self) -> None:
        """End the loop."""
        if self._loop is not None and self._thread is not None:
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join(PATIENCE_S)
            self._loop.close()


def producer_of(address: str, **settings: object) -> BatchProducer:
    """A blocking producer."""
    return BatchProducer(address, **settings)  # type: ignore[arg-type]  # by name


def consumer_of(address: str, *topics: str, **settings: object) -> Consumer:
    """A blocking consumer."""
    settings["bootstrap_servers"] = address
    return Consumer(topics, **settings)  # type: ignore[arg-type]  # by name


def make_topic(address: str, name: str, records: int = 0, partitions: int = 1) -> str:
    """A topic that holds `0`, `1`, ... in turns; returns its name."""
    with Admin(address) as admin:
        admin.create_topic(name, partitions=partitions)
    fill(address, name, records, partitions)
    return name


def fill(address: str, topic: str, records: int, partitions: int = 1) -> None:
    """Send `0`, `1`, ... in turns to the partitions."""
    if records:
        with BatchProducer(address) as producer:
            for number in range(records):
                producer.send(topic, b"%d" % number, partition=number % partitions)


def get_through(producer: BatchProducer, topic: str) -> None:
    """Send `known` until it is acknowledged: with short deadlines a busy machine may be late."""

    def is_stored() -> bool:
        try:
            producer.send(topic, b"known").result(PATIENCE_S)
        except RinglogError:
            return False
        return True

    until_so(is_stored, "a record gets through")


def read(consumer: Consumer, count: int) -> list[Record]:
    """Poll until `count` records have come."""
    found: list[Record] = []
    until = time.monotonic() + PATIENCE_S
    while len(found) < count:
        assert time.monotonic() < until, (found, consumer.health())
        found += consumer.poll(0.5, count - len(found))
    return found


def until_so(found: Callable[[], T], what: str) -> T:
    """Wait for something that comes about by itself."""
    until = time.monotonic() + PATIENCE_S
    while not (result := found()):
        assert time.monotonic() < until, f"it did not come about: {what}"
        time.sleep(0.005)
    return result


def run_program(source: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run it as a program of its own, to its end."""
    return subprocess.run(
        [sys.executable, "-W", "error", "-c", source, *arguments],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=False,
    )
