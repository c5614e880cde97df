"""Move the clients that named no address to a fixture's brokers, and back.

A client never changes clusters by itself, because its producer id, metadata and positions belong to
one. So it is closed and then constructed again in place, and connects at its next call.

After a test, its clients keep the stopped fixture's address. A thread or a teardown that outlasts
the test thus reaches nothing. They return only when a test without a fixture begins.
"""

# ruff: noqa: SLF001 the clients offer no way to do this, since only tests may

import inspect
import logging
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

from ringlog.client import (
    Admin,
    AsyncAdmin,
    AsyncBatchProducer,
    AsyncConsumer,
    BatchProducer,
    Consumer,
    ImportJob,
    RinglogError,
)
from ringlog.client.aio.io_loop import AsyncClient
from ringlog.client.network.engine import closed_error
from ringlog.client.runtime import default_cluster

CLOSE_S = 1.0
_CLASSES = (Admin, AsyncAdmin, AsyncBatchProducer, AsyncConsumer, BatchProducer, Consumer)

log = logging.getLogger("ringlog.testing")


@contextmanager
def redirected(address: str) -> Iterator[None]:
    """Have those clients use `address` during the block, and close their connections after it."""
    default_cluster.fixtures.append(address)
    try:
        _move_all(default_cluster.at_fixture(address))
        yield
    finally:
        default_cluster.fixtures.remove(address)
        _move_all(default_cluster.at_fixture(address))


def return_clients() -> None:
    """Give each client the address and the key with which it was created."""
    _move_all({})


def _move_all(connection: Mapping[str, object]) -> None:
    for reference in default_cluster.clients.valuerefs():
        client = reference()
        if isinstance(client, ImportJob):  # its three clients move by themselves
            client._knows_positions = False
        elif client is None or not (hasattr(client, "_closed") or hasattr(client, "_calls")):
            continue  # it is gone, or its constructor failed
        elif _is_reading(client):
            log.warning("%r is in use by another thread or task, and keeps its address", client)
        else:
            _move(client, {**client._first_arguments, **connection})


def _is_reading(client: object) -> bool:
    """Return True for a consumer whose loop would take the next test's records."""
    if isinstance(client, AsyncConsumer):
        return client._client.loop is not None and bool(client._condition.waiting_tasks)
    if isinstance(client, Consumer) and (caller := client._last_caller) is not None:
        return caller.is_alive() and caller is not threading.current_thread()
    return False


def _move(client: Any, arguments: dict[str, Any]) -> None:  # noqa: ANN401 one of `_CLASSES`
    # A subclass has other arguments, and its `close` may release what only its constructor makes.
    kind: Any = next(one for one in _CLASSES if isinstance(client, one))
    with suppress(RinglogError):  # each undelivered record has its own error
        if isinstance(client._client, AsyncClient):
            _end(client._client)
        elif kind is Admin:
            Admin.close(client)
        else:
            kind.close(client, CLOSE_S)
    if kind is Consumer:
        # The test has yet to create the topics.
        client._next_subscription = client._next_subscription or client._assignment.subscription
        client._closes_soon = False
        arguments["topics"] = ()
    known = inspect.signature(kind.__init__).parameters
    kind.__init__(client, **{name: arguments[name] for name in arguments if name in known})


def _end(client: AsyncClient) -> None:
    if client.loop is not None and client.loop.is_running():
        client.loop.call_soon_threadsafe(client.end, closed_error())
    else:
        client.end(closed_error())
