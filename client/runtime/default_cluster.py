"""Know the clients that named no address, so that `ringlog.testing` can move them.

Such a client reads the environment when it is created, which may be long before a test starts its
broker. A constructor passes its settings through `resolve`, and calls `track` when it is complete.
`ringlog.testing.redirect` does the moving.
"""

import os
import weakref
from dataclasses import replace
from typing import Protocol

from ringlog.client.runtime.config import BOOTSTRAP_VARIABLE, ClientConfig
from ringlog.client.runtime.credentials import (
    CREDENTIALS_VARIABLE,
    Credentials,
    CredentialsSource,
    credentials_from,
)
from ringlog.client.runtime.unnamed_address import UnnamedAddress

RECONNECT_CLOSE_S = 1.0
"""How long a client waits for its old cluster before it moves."""
TEST_KEY_VARIABLE = "_RINGLOG_TEST_KEY"
"""The address of a test's brokers, a space, and the key file for clients that name no address.

In `RINGLOG_CREDENTIALS`, that key would also let in a client that the test expects to be refused.
"""


class Movable(Protocol):
    """A client that a test can move to another cluster."""

    def _reconnect_to(self, connections: ClientConfig) -> bool:
        """Close the client, and have its next call connect with `connections`.

        Its producer id, metadata and positions belong to the old cluster, and are dropped. A closed
        client opens again. Return False, and change nothing, if another thread or task is reading
        from it. This never calls a subclass's `close`, which may release what only that subclass's
        constructor makes.
        """


redirects: dict[str, ClientConfig] = {}
"""The address and key of each test's brokers to which clients are redirected, innermost last."""
_clients: dict[int, tuple[weakref.ref[Movable], ClientConfig]] = {}
"""By `id`, because an application's subclass may not be hashable."""


def redirected_key_file() -> str | None:
    """Return the key file of the test's brokers that the environment names, unless it has a key."""
    address, _, path = os.environ.get(TEST_KEY_VARIABLE, "").partition(" ")
    is_current = address == os.environ.get(BOOTSTRAP_VARIABLE)
    return path if path and is_current and CREDENTIALS_VARIABLE not in os.environ else None


def credentials_for(servers: object, given: CredentialsSource) -> Credentials | None:
    """Return the key of a new client, from its `bootstrap_servers` and `credentials` arguments."""
    if given is None and _names_no_address(servers):
        given = redirected_key_file()
    return credentials_from(given, os.environ)


def resolve(servers: object, connections: ClientConfig) -> ClientConfig:
    """Return the settings for a new client, whose `bootstrap_servers` argument was `servers`."""
    target = redirects.get(os.environ.get(BOOTSTRAP_VARIABLE, ""))
    if target is None or not _names_no_address(servers):
        return connections
    # Pub/sub may have read the address and the key from the environment before the test began.
    is_outdated = connections.bootstrap != target.bootstrap
    if is_outdated or target.credentials is None:
        return replace(connections, bootstrap=target.bootstrap, credentials=target.credentials)
    return connections


def track(client: Movable, servers: object, connections: ClientConfig) -> None:
    """Remember a client and its first settings, unless `servers` names an address."""
    if _names_no_address(servers):
        key = id(client)
        forget = _clients.pop  # module globals may be cleared before the client is collected
        _clients[key] = (weakref.ref(client, lambda _: forget(key, None)), connections)


def tracked_clients() -> list[tuple[Movable, ClientConfig]]:
    """Return each living client with the settings that it was created with."""
    return [
        (client, connections)
        for reference, connections in _clients.copy().values()
        if (client := reference()) is not None
    ]


def _names_no_address(servers: object) -> bool:
    return servers is None or isinstance(servers, UnnamedAddress)
