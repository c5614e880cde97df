"""Know the clients that named no address, so that the pytest fixtures can move them.

Such a client reads the environment when it is created, which may be long before a test starts its
broker. `ringlog.testing.redirect` does the moving.
"""

import os
import weakref
from collections.abc import Mapping
from typing import Any

from ringlog.client.default_address import DefaultAddress
from ringlog.client.runtime.config import BOOTSTRAP_VARIABLE, DEFAULT_BOOTSTRAP
from ringlog.client.runtime.credentials import CREDENTIALS_VARIABLE

clients: "weakref.WeakValueDictionary[int, Any]" = weakref.WeakValueDictionary()
"""By `id`, because an application's subclass may not be hashable."""
fixtures: list[str] = []
"""The addresses of the active fixtures."""


def at_fixture(address: str) -> dict[str, object]:
    """Return the arguments for a fixture's brokers, which have no keys and no second site."""
    return {"bootstrap_servers": address, "credentials": "", "standby_servers": None}


def tracked(arguments: Mapping[str, Any]) -> Mapping[str, Any]:
    """Take the `locals()` of a client's constructor, and return the arguments for it to use."""
    servers = arguments["bootstrap_servers"]
    if not isinstance(servers, DefaultAddress | None):
        return arguments
    current = os.environ.get(BOOTSTRAP_VARIABLE) or DEFAULT_BOOTSTRAP
    used = dict(arguments)
    client = used.pop("self")
    if current in fixtures:
        used |= at_fixture(current)
    resolved = used | {"bootstrap_servers": str(used["bootstrap_servers"] or current)}
    if used.get("credentials") is None:
        resolved["credentials"] = os.environ.get(CREDENTIALS_VARIABLE, "")
    # They are kept on the client, since a serializer among them may refer back to it.
    vars(client)["_first_arguments"] = resolved
    clients[id(client)] = client
    return used
