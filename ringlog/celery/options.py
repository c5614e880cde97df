"""What a broker URL and `broker_transport_options` mean."""

from typing import Any, NamedTuple

from ringlog.client import InvalidArgument

DEFAULT_PORT = 5555
PRIORITIES = range(10)


class Options(NamedTuple):
    """The settings of a transport. docs/guides/celery.md describes them."""

    servers: str
    credentials: str | None
    prefix: str
    standby_servers: str | None
    partitions: int
    publish_timeout_s: float
    session_timeout_ms: int | None
    priority_steps: tuple[int, ...]
    queue_order_strategy: str
    max_unread_bytes: int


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
    return Options(
        servers=_joined(given.get("bootstrap_servers", address)),
        credentials=given.get("credentials"),
        prefix=(connection.virtual_host or "").strip("/") or "celery",
        standby_servers=_joined(given.get("standby_servers") or "") or None,
        partitions=given.get("partitions", 1),
        publish_timeout_s=given.get("publish_timeout", 30),
        session_timeout_ms=None if session_s is None else round(session_s * 1000),
        priority_steps=tuple(sorted({0, *steps})),
        queue_order_strategy=strategy,
        max_unread_bytes=max_unread_bytes,
    )


def _joined(servers: str | list[str]) -> str:
    return servers if isinstance(servers, str) else ",".join(servers)


def _invalid(name: str, value: object, hint: str) -> InvalidArgument:
    return InvalidArgument(f"invalid {name} {value!r} in broker_transport_options", hint=hint)
