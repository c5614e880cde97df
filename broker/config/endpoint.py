"""Parsing of `host:port` addresses and ZooKeeper connection strings.

A listener's host must be an IP address or `localhost`, as in `127.0.0.1:5555` or `[::1]:5555`. Host
names are only allowed in addresses to connect to. Any host that is not known to be loopback is
treated as reachable from other machines.

Connection strings (`zk1:2181,zk2:2181/chroot`) and chroot paths follow the ZooKeeper Programmer's
Guide.
"""

import errno
import ipaddress
import re
from typing import NamedTuple

from ringlog.client.errors import RinglogError
from ringlog.client.runtime.config import lacks_interface

MAX_HOST_LENGTH = 253
"""Maximum length of a DNS name, in characters (RFC 1035)."""


class Endpoint(NamedTuple):
    """A host and a port. For a listener, port 0 means any free port."""

    host: str
    port: int

    def __str__(self) -> str:
        """Return `host:port`, with an IPv6 address in brackets."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def address(self) -> str:
        """The host, with `localhost` replaced by 127.0.0.1."""
        return "127.0.0.1" if self.host == "localhost" else self.host

    @property
    def is_loopback(self) -> bool:
        """True if the host is a loopback address. Names other than `localhost` are not resolved."""
        try:
            return ipaddress.ip_address(self.address).is_loopback
        except ValueError:
            return False

    @property
    def is_wildcard(self) -> bool:
        """True if the host is `0.0.0.0` or `::`, which clients cannot connect to."""
        try:
            return ipaddress.ip_address(self.address).is_unspecified
        except ValueError:
            return False


def parse_endpoint(text: str, *, listener: bool) -> Endpoint:
    """Parse `host:port`. With `listener`, require an IP address or `localhost` and allow port 0.

    Raises:
        ValueError: The address is invalid.
    """
    host, colon, port_text = text.rpartition(":")
    if not colon or not host:
        raise ValueError(f"{text!r} is not HOST:PORT")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
        _check_ipv6(host, text)
    elif ":" in host:
        ipv6 = "put an IPv6 address in brackets, as in [::1]:5555"
        scheme = "remove the URL scheme and give only HOST:PORT"
        raise ValueError(f"{text!r}: {scheme if '//' in host else ipv6}")
    if not (port_text.isascii() and port_text.isdigit() and len(port_text) <= 5):
        raise ValueError(f"{text!r}: {port_text!r} is not a port number")
    port = int(port_text)
    if port > 65_535 or (port == 0 and not listener):
        raise ValueError(f"{text!r}: the port is outside the range {0 if listener else 1} to 65535")
    endpoint = Endpoint(host, port)
    if listener:
        try:
            ipaddress.ip_address(endpoint.address)
        except ValueError as error:
            raise ValueError(
                f"{text!r}: a listener needs an IP address or localhost; put the host "
                "name for clients in advertise"
            ) from error
    elif not host.isprintable() or any(character.isspace() for character in host):
        raise ValueError(f"{text!r}: the host name contains whitespace or unprintable characters")
    elif len(host) > MAX_HOST_LENGTH:
        raise ValueError(
            f"the host name has {len(host)} characters; the maximum is {MAX_HOST_LENGTH}"
        )
    return endpoint


def _check_ipv6(host: str, text: str) -> None:
    try:
        ip = ipaddress.IPv6Address(host)
    except ValueError as error:
        raise ValueError(f"{text!r}: the brackets contain no IPv6 address") from error
    if lacks_interface(ip):
        raise ValueError(f"{text!r}: a link-local address needs an interface, as in [{ip}%eth0]")


_CHROOT = re.compile(r"(/[A-Za-z0-9._-]+)+", re.ASCII)


class ZooKeeperAddress(NamedTuple):
    """A parsed ZooKeeper connection string."""

    servers: tuple[Endpoint, ...]
    """The ZooKeeper servers; never empty."""
    chroot: str
    """The prefix of all znode paths, such as `/a/b`, or an empty string."""

    def __str__(self) -> str:
        """Return the connection string, such as `zk1:2181,zk2:2181/chroot`."""
        return self.hosts + self.chroot

    @property
    def hosts(self) -> str:
        """The connection string without the chroot, such as `zk1:2181,zk2:2181`."""
        return ",".join(map(str, self.servers))

    @property
    def is_loopback(self) -> bool:
        """True if every server has a loopback address."""
        return all(server.is_loopback for server in self.servers)


def parse_zookeeper(text: str) -> ZooKeeperAddress:
    """Parse `HOST:PORT,HOST:PORT/CHROOT`, in which the chroot is optional.

    Raises:
        ValueError: The connection string is invalid.
    """
    hosts, slash, path = text.partition("/")
    chroot = slash + path
    if chroot and _CHROOT.fullmatch(chroot) is None:
        raise ValueError(
            f"{text!r}: {chroot!r} is not a valid chroot; give one path such as /NAME "
            "or /NAME/NAME after the last server, using only letters, digits, '.', '_' "
            "and '-'"
        )
    if not {".", ".."}.isdisjoint(path.split("/")) or chroot.split("/")[1:2] == ["zookeeper"]:
        raise ValueError(
            f"{text!r}: ZooKeeper does not allow the chroot {chroot!r}; choose another path"
        )
    servers = []
    for server in hosts.split(","):
        try:
            servers.append(parse_endpoint(server.strip(), listener=False))
        except ValueError as error:
            raise ValueError(f"{text!r}: server {error}") from error
    if len(set(servers)) < len(servers):
        raise ValueError(f"{text!r} lists a server twice")
    return ZooKeeperAddress(tuple(servers), chroot)


class ListenFailed(RinglogError):
    """The broker cannot bind to its listen address."""

    code = "LISTEN_FAILED"


def listen_failed(
    endpoint: Endpoint, number: int | None, reason: str, option: str = "--listen"
) -> ListenFailed:
    """Return the error for a bind that failed with errno `number`.

    `option` is the command-line flag that the hint tells the user to change.
    """
    hints = {
        errno.EADDRINUSE: "another process is listening on that port; stop it, or choose "
        f"another port ({option} HOST:PORT)",
        errno.EADDRNOTAVAIL: "use an address that belongs to this machine",
        errno.ENODEV: "use an address that belongs to this machine",
        errno.EACCES: "ports below 1024 need privileges; choose a higher one",
    }
    return ListenFailed(
        f"cannot listen on {endpoint}: {reason}",
        hint=hints.get(number or 0, f"choose another address ({option} HOST:PORT)"),
    )
