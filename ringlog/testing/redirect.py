"""Move the clients that named no address to a test's brokers, and back.

A client never changes clusters by itself, because its producer id, metadata and positions belong to
one. So a move closes it, and it connects afresh at its next call.

After a test, its clients keep the stopped fixture's address. A thread or a teardown that outlasts
the test thus reaches nothing. They return only when a test without a fixture begins.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from ringlog.client.runtime import default_cluster
from ringlog.client.runtime.config import ClientConfig, bootstrap_addresses

log = logging.getLogger("ringlog.testing")

_running: list[set[str]] = []
"""The brokers' addresses of each running `LocalBroker` and `LocalCluster`."""


@contextmanager
def keeping_clients(address: str) -> Iterator[None]:
    """During the block, no other test's brokers take the clients that were made for `address`."""
    addresses = set(bootstrap_addresses(address, {}))
    _running.append(addresses)
    try:
        yield
    finally:
        _running.remove(addresses)


@contextmanager
def redirected(address: str) -> Iterator[None]:
    """Have the clients use `address` during the block, and close their connections after it."""
    target = ClientConfig(bootstrap_addresses(address, {}))
    default_cluster.redirects[address] = target
    try:
        _move_all(target)
        yield
    finally:
        del default_cluster.redirects[address]
        _move_all(target)


def return_clients() -> None:
    """Give each client the address and the key with which it was created."""
    _move_all(None)


def _move_all(target: ClientConfig | None) -> None:
    """Move the clients to the address and key of `target`, or with None to their first ones."""
    of_others = set().union(*_running) - set(target.bootstrap if target else ())
    for client, first in default_cluster.tracked_clients():
        if of_others.issuperset(first.bootstrap):
            continue
        connections = first
        if target is not None:
            connections = replace(
                first,
                bootstrap=target.bootstrap,
                credentials=target.credentials,
                standby_servers=(),
            )
        if not client._reconnect_to(connections):  # noqa: SLF001 only tests may move a client
            log.warning("%r is in use by another thread or task, and keeps its address", client)
