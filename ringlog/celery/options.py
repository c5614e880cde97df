"""What a broker URL and `broker_transport_options` mean."""

import hashlib
import math
import re
from typing import Any, NamedTuple

from ringlog.client import InvalidArgument

DEFAULT_PORT = 5555
PRIORITIES = range(10)
NAMES = (
    "bootstrap_servers",
    "client_name",
    "credentials",
    "global_keyprefix",
    "max_unread_bytes",
    "partitions",
    "priority_steps",
    "publish_timeout",
    "queue_order_strategy",
    "session_timeout",
    "standby_servers",
)


class Options(NamedTuple):
    """The settings of a transport. docs/reference/celery.md describes them."""

    servers: str
    credentials: str | None
    prefix: str
    """The start of every topic's name."""
    standby_servers: str | None
    partitions: int
    publish_timeout_s: float
    session_timeout_ms: int | None
    priority_steps: tuple[int, ...]
    queue_order_strategy: str
    max_unread_bytes: int
    client_id: str
    url_prefix: str
    """What `prefix` would be without `global_keyprefix`."""
    failover_wait_s: float | None
    """How long to wait for a broker before kombu tries the next URL. None if there is only one."""


def options_of(connection: Any) -> Options:
    """Return the settings of a kombu connection, or raise InvalidArgument."""
    given = connection.transport_options
    host = connection.hostname or "127.0.0.1"
    address = f"{f'[{host}]' if ':' in host else host}:{connection.port or DEFAULT_PORT}"
    session_s = given.get("session_timeout")
    if session_s is not None and not (
        isinstance(session_s, int | float) and 1 <= session_s <= 3600
    ):
        raise _invalid("session_timeout", session_s, "give 1 to 3600 seconds")
    steps = given.get("priority_steps", (0, 3, 6, 9))
    if not isinstance(steps, list | tuple | range) or any(type(one) is not int for one in steps):
        raise _invalid("priority_steps", steps, "give a list of integers, such as [0, 3, 6, 9]")
    strategy = given.get("queue_order_strategy", "round_robin")
    if strategy not in {"round_robin", "priority", "sorted"}:
        raise _invalid("queue_order_strategy", strategy, "use round_robin, priority or sorted")
    max_unread_bytes = given.get("max_unread_bytes", 64 * 1024 * 1024)
    if not isinstance(max_unread_bytes, int) or max_unread_bytes < 1:
        raise _invalid("max_unread_bytes", max_unread_bytes, "give a positive integer")
    url_prefix = (connection.virtual_host or "").strip("/") or "celery"
    return Options(
        servers=_joined(given.get("bootstrap_servers", address)),
        credentials=given.get("credentials"),
        client_id=str(given.get("client_name") or "ringlog-kombu"),
        prefix=_prefix(url_prefix, str(given.get("global_keyprefix") or "")),
        url_prefix=url_prefix,
        failover_wait_s=_failover_wait_s(connection),
        standby_servers=_joined(given.get("standby_servers") or "") or None,
        partitions=given.get("partitions", 1),
        publish_timeout_s=given.get("publish_timeout", 30),
        session_timeout_ms=None if session_s is None else round(session_s * 1000),
        priority_steps=tuple(sorted({0, *steps})),
        queue_order_strategy=strategy,
        max_unread_bytes=max_unread_bytes,
    )


def _prefix(url_prefix: str, key_prefix: str) -> str:
    """Extend the URL's prefix, so that the rights on `celery*` still cover the topics.

    The hash tells apart key prefixes that differ only in case, in punctuation, or after the cut.
    """
    if not key_prefix:
        return url_prefix
    readable = re.sub(r"[^A-Za-z0-9]+", "_", key_prefix).strip("_")[:24]
    digest = hashlib.blake2b(key_prefix.encode(), digest_size=4).hexdigest()
    return f"{url_prefix}-{readable}-{digest}"


def _failover_wait_s(connection: Any) -> float | None:
    """Share kombu's timeout among the URLs, because it tries no further one after that time."""
    if len(connection.alt) < 2:
        return None
    given = connection.transport_options
    timeout_s = given.get("connect_retries_timeout", connection.connect_timeout)
    return float(timeout_s or math.inf) / len(connection.alt)


def _joined(servers: str | list[str]) -> str:
    return servers if isinstance(servers, str) else ",".join(servers)


def _invalid(name: str, value: object, hint: str) -> InvalidArgument:
    return InvalidArgument(f"invalid {name} {value!r} in broker_transport_options", hint=hint)
