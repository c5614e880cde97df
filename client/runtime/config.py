"""Connection settings shared by all clients, address parsing and basic argument checks.

A `ClientConfig` is validated on construction. Invalid values raise `InvalidArgument` with the
setting's name, the value and the allowed range. Addresses are normalized to a canonical
`host:port`, so that they can be compared as strings.
"""

import inspect
import ipaddress
import operator
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, fields
from functools import partial
from types import AsyncGeneratorType, CodeType, CoroutineType, GeneratorType
from typing import Literal

from ringlog.client.errors import InvalidArgument
from ringlog.client.runtime.credentials import Credentials

DEFAULT_PORT = 5555
DEFAULT_BOOTSTRAP = f"127.0.0.1:{DEFAULT_PORT}"
BOOTSTRAP_VARIABLE = "RINGLOG_BOOTSTRAP_SERVERS"

_HOST = re.compile(r"[A-Za-z0-9_]([A-Za-z0-9._-]{0,252})")
_MAX_MS = 2**31 - 1


@dataclass(frozen=True, slots=True)
class ClientConfig:
    """Connection and retry settings.

    Each is an argument of `Admin`, `BatchProducer` or `Consumer`, and its default depends on the
    class.
    """

    bootstrap: tuple[str, ...]
    """One or more `host:port` addresses used to discover the cluster."""
    client_id: str = "ringlog"
    """A name for the client in broker logs. It is not used for authentication."""
    bootstrap_timeout_ms: int = 10_000
    """The first call fails if no bootstrap address responds within this time."""
    request_timeout_ms: int = 30_000
    """The timeout of one request attempt, and of a whole `Admin` call.

    A produce request gets this much additional time for each MiB in flight to its broker. Except
    for a consumer's seeks and position lookups, the timeout is extended while a large message is
    being transferred on the connection.
    """
    connect_timeout_ms: int = 5_000
    """The timeout of one connection attempt, including DNS, TCP connect and the handshake."""
    retry_backoff_ms: int = 50
    """The delay before the first retry. It doubles with each retry, with jitter."""
    retry_backoff_max_ms: int = 1_000
    """The maximum delay before a retry."""
    metadata_max_age_ms: int = 300_000
    """The interval for refreshing the metadata of every topic that the client has used and that
    still exists. A producer notices added partitions within 5 s regardless.
    """
    ping_ms: int = 5_000
    """The interval between ZeroMQ's pings. It is not an argument of any client."""
    standby_servers: tuple[str, ...] = ()
    """Addresses of the other site of a mirrored pair. A producer or consumer moves there when that
    site has been promoted, and waits for that instead of failing with `ReadOnly`.
    """
    credentials: Credentials | None = None
    """The path of the key file for brokers that require keys, or a `Credentials`. The default is
    `RINGLOG_CREDENTIALS`, and an empty string means none.
    """

    def __post_init__(self) -> None:
        """Validate all settings. Raises InvalidArgument."""
        if not self.bootstrap:
            raise InvalidArgument(
                "bootstrap_servers contains no address", hint="use the form host:port"
            )
        for field in fields(self):
            value = getattr(self, field.name)
            if field.name.endswith("_ms"):
                check_number(field.name, value, 1, _MAX_MS)
        check_text("client_id", self.client_id)


def check_text(name: str, value: object, hint: str = "") -> str:
    """Return `value` if it is a string that can be encoded as UTF-8. Raises InvalidArgument."""
    if not isinstance(value, str):
        raise InvalidArgument(f"{name} {value!r} is not a string", hint=hint)
    try:
        value.encode()
    except UnicodeEncodeError as error:
        raise InvalidArgument(
            f"{name} {value!r} is not valid Unicode: {error.reason}", hint=hint
        ) from None
    return value


def as_int(value: object) -> object:
    """Convert an integer-like value, such as numpy's, to `int`. Return others unchanged.

    A subclass of `int` is converted too, because `in` searches a range for it number by number.
    """
    if value is None or isinstance(value, bool):
        return value
    try:
        return operator.index(value)  # type: ignore[arg-type]  # TypeError is handled below
    except TypeError:
        return value


def check_integer(name: str, value: object) -> int:
    """Return `value` if it is an integer and not a bool. Raises InvalidArgument."""
    if isinstance(value, bool) or not isinstance(value, int):
        raise InvalidArgument(f"{name} is {value!r}, not an integer")
    return value


def check_number(name: str, value: object, low: int, high: int) -> int:
    """Return `value` if it is an integer in [low, high]. Raises InvalidArgument."""
    value = check_integer(name, value)
    if not low <= value <= high:
        raise InvalidArgument(f"{name} is {value}, but must be from {low} to {high}")
    return value


def check_function(name: str, value: object, *, awaited: bool = False) -> None:
    """Check that the argument `name` is a usable callback.

    Raises:
        InvalidArgument: The value is not callable, or it is a coroutine function and `awaited` is
            false. The coroutine object would be mistaken for the function's result.
    """
    if not callable(value):
        hint = "pass the function without calling it: f or a lambda, not f()"
        raise InvalidArgument(f"{name} is {value!r}, not a function", hint=hint)
    if not awaited and _is_coroutine_function(value):
        raise InvalidArgument(
            f"{name} is a coroutine function, but it would never be awaited",
            hint="pass a function defined with `def`",
        )


def check_functions(*, awaited: bool = False, **given: object) -> None:
    """Apply `check_function` to each keyword argument that is not None."""
    for name, value in given.items():
        if value is not None:
            check_function(name, value, awaited=awaited)


def function_or_json[F: Callable[..., object]](
    name: str, given: F | Literal["json"] | None, for_json: F
) -> F | None:
    """Validate a serializer or deserializer setting, and return its function."""
    if not isinstance(given, str):
        check_functions(awaited=False, **{name: given})
        return given
    if given != "json":
        raise InvalidArgument(f"unknown {name} {given!r}", hint='pass "json" or a function')
    return for_json


def check_callback_result(name: str, result: object) -> None:
    """Check that the callback `name` did not return a coroutine or generator.

    This catches what `check_function` cannot, such as a lambda that calls an `async def` function.

    Raises:
        InvalidArgument: `result` is a coroutine or generator, so the callback's work has not run.
    """
    if isinstance(result, CoroutineType):
        result.close()
        raise InvalidArgument(
            f"{name} returned a coroutine, which would never be awaited",
            hint="pass a synchronous function that does not call an `async def` function",
        )
    if isinstance(result, (GeneratorType, AsyncGeneratorType)):
        raise InvalidArgument(
            f"{name} returned a generator, which would never be run",
            hint="pass a function that does not use `yield`",
        )


def reject_settings_dict(name: str, value: object) -> None:
    """Reject a settings dict as the first argument, which other client libraries accept.

    Raises:
        InvalidArgument: `value` is a mapping. The message omits its contents, which may be secret.
    """
    if isinstance(value, Mapping):
        raise InvalidArgument(
            f"a mapping was passed as {name}",
            hint="pass settings as keyword arguments, with underscores instead of dots: "
            f'bootstrap_servers="{DEFAULT_BOOTSTRAP}"',
        )


def bootstrap_addresses(
    servers: str | Sequence[str] | None,
    environment: Mapping[str, str],
    origin: str = "bootstrap_servers",
) -> tuple[str, ...]:
    """Return the bootstrap addresses from the argument, the environment or the default.

    Args:
        servers: A list of `host:port` strings, or one comma-separated string.
        environment: The variables in which to look up `RINGLOG_BOOTSTRAP_SERVERS`.
        origin: The name of the argument, for error messages.

    Raises:
        InvalidArgument: An address is invalid, or there is no address.
    """
    reject_settings_dict(origin, servers)
    if servers is None:
        servers = environment.get(BOOTSTRAP_VARIABLE) or DEFAULT_BOOTSTRAP
        if BOOTSTRAP_VARIABLE in environment:
            origin = BOOTSTRAP_VARIABLE
    if isinstance(servers, str):
        servers = servers.split(",")
    elif not _is_string_sequence(servers):
        raise InvalidArgument(
            f"{origin} is {servers!r}, not a string or a list of strings",
            hint=f'use the form "host:port", such as "{DEFAULT_BOOTSTRAP}"',
        )
    addresses = [parse_address(text.strip(), origin) for text in servers if text.strip()]
    if not addresses:
        raise InvalidArgument(f"{origin} contains no address", hint="use the form host:port")
    return tuple(dict.fromkeys(addresses))


def standby_addresses(servers: str | Sequence[str] | None) -> tuple[str, ...]:
    """Return the addresses in a `standby_servers` argument. Raises InvalidArgument."""
    return () if servers is None else bootstrap_addresses(servers, {}, "standby_servers")


def parse_address(text: str, origin: str = "address") -> str:
    """Validate `host:port`, with IPv6 hosts in brackets, and return its canonical form.

    Raises:
        InvalidArgument: The address is invalid. The message names `origin` as its source.
    """
    if "://" in text:
        raise _invalid_address(origin, text, "it has a scheme", "write host:port only")
    host, colon, port = text.rpartition(":")
    if not colon or port.endswith("]"):
        raise _invalid_address(
            origin, text, "it has no port", f"write {text or 'host'}:{DEFAULT_PORT}"
        )
    if not host:
        raise _invalid_address(
            origin, text, "it has no host", f"write host:port, such as {DEFAULT_BOOTSTRAP}"
        )
    if not (port.isascii() and port.isdecimal() and 1 <= int(port) <= 65_535):
        raise _invalid_address(origin, text, f"port {port!r} is not a number from 1 to 65535", "")
    if host.startswith("[") and host.endswith("]"):
        if not _is_ipv6(host[1:-1]):
            raise _invalid_address(origin, text, "the brackets do not contain an IPv6 address", "")
        ip = ipaddress.IPv6Address(host[1:-1])
        if lacks_interface(ip):
            hint = f"add the interface, as in [{ip}%eth0]:{port}"
            raise _invalid_address(origin, text, "a link-local address needs an interface", hint)
        return f"[{ip}]:{int(port)}"  # not lowercased: interface names are case-sensitive
    if ":" in host:
        # Guess the intent: `::1` has no port, whereas `::1:5555` most likely ends in one.
        meant = f"[{host}]:{port}" if _is_ipv6(host) else f"[{text}]:{DEFAULT_PORT}"
        raise _invalid_address(
            origin, text, "an IPv6 address needs brackets and a port", f"write {meant}"
        )
    if not _HOST.fullmatch(host):
        raise _invalid_address(
            origin, text, f"host {host!r} is not a host name or an IPv4 address", ""
        )
    return f"{host.lower()}:{int(port)}"


def split_address(address: str) -> tuple[str, int]:
    """Split a canonical address into its host, without brackets, and its port."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


def _is_coroutine_function(function: object) -> bool:
    """Return True for a coroutine function, or an object whose `__call__` is one.

    This is several times faster than `inspect`, which matters because it runs for every delivery
    callback.
    """
    while isinstance(function, partial):
        function = function.func
    code = getattr(function, "__code__", None) or getattr(type(function).__call__, "__code__", None)
    return isinstance(code, CodeType) and bool(code.co_flags & inspect.CO_COROUTINE)


def lacks_interface(ip: ipaddress.IPv6Address) -> bool:
    """Return True if the address is link-local but has no interface, and so is unusable."""
    return ip.is_link_local and not ip.scope_id and not ip.ipv4_mapped


def _is_ipv6(text: str) -> bool:
    try:
        ipaddress.IPv6Address(text)
    except ValueError:
        return False
    return True


def _is_string_sequence(servers: object) -> bool:
    """Return True if `servers` is a sequence of strings."""
    return isinstance(servers, Sequence) and all(isinstance(one, str) for one in servers)


def _invalid_address(origin: str, text: str, why: str, hint: str) -> InvalidArgument:
    return InvalidArgument(f"{origin}: {text!r} is not an address: {why}", hint=hint)
