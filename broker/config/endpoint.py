"""`host:port` addresses: parsing, who can reach them, and why one cannot be listened on.

Owns the spelling of listeners (`127.0.0.1:5555`, `[::1]:5555`, `localhost:5555`) and of
ZooKeeper (`zk1:2181,zk2:2181/chroot`). Must not know sockets.

Invariants:
    N1  A listener's host is an IP address or `localhost`; a name belongs into `advertise`.
    N2  What is not certainly loopback counts as reachable from outside.

Source: connection string, "ZooKeeper Programmer's Guide"; rules of paths, its "Data Model".
"""

import errno
import ipaddress
import re
from typing import NamedTuple

from ringlog.client.errors import RinglogError
from ringlog.client.runtime.config import lacks_interface

LONGEST_HOST = 253
"""Characters of a name in DNS (RFC 1035)."""


class Endpoint(NamedTuple):
    """Where something listens. `port` 0: any free one."""

    host: str
    port: int

    def __str__(self) -> str:
        """`host:port`, IPv6 in brackets."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def address(self) -> str:
        """The host as an IP address; `localhost` is 127.0.0.1."""
        return "127.0.0.1" if self.host == "localhost" else self.host

    @property
    def is_loopback(self) -> bool:
        """Whether only this machine reaches it; False for names (N2)."""
        try:
            return ipaddress.ip_address(self.address).is_loopback
        except ValueError:
            return False

    @property
    def is_wildcard(self) -> bool:
        """Whether it means every address of this machine, so that no client can dial it."""
        try:
            return ipaddress.ip_address(self.address).is_unspecified
        except ValueError:
            return False


def parse_endpoint(text: str, *, listener: bool) -> Endpoint:
    """Parse `host:port`. A `listener` needs an address (N1) and may have port 0.

    Raises:
        ValueError: with a text that says what is wrong.
    """
    host, colon, port_text = text.rpartition(":")
    if not colon or not host:
        raise ValueError(f"{text!r} is not HOST:PORT")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
        _check_ipv6(host, text)
    elif ":" in host:
        ipv6 = "put an IPv6 address in brackets, as in [::1]:5555"
        scheme = "it has a scheme; give HOST:PORT alone"
        raise ValueError(f"{text!r}: {scheme if '//' in host else ipv6}")
    if not (port_text.isascii() and port_text.isdigit() and len(port_text) <= 5):
        raise ValueError(f"{text!r}: {port_text!r} is no port number")
    port = int(port_text)
    if port > 65_535 or (port == 0 and not listener):
        raise ValueError(f"{text!r}: the port is outside {0 if listener else 1} to 65535")
    endpoint = Endpoint(host, port)
    if listener:
        try:
            ipaddress.ip_address(endpoint.address)
        except ValueError as error:
            raise ValueError(
                f"{text!r}: a listener needs an IP address or localhost; "
                f"the name clients dial goes into advertise"
            ) from error
    elif not host.isprintable() or any(character.isspace() for character in host):
        raise ValueError(f"{text!r}: the host name has unprintable characters")
    elif len(host) > LONGEST_HOST:
        raise ValueError(f"a host name has at most {LONGEST_HOST} characters, this one {len(host)}")
    return endpoint


def _check_ipv6(host: str, text: str) -> None:
    try:
        ip = ipaddress.IPv6Address(host)
    except ValueError as error:
        raise ValueError(f"{text!r}: the brackets hold no IPv6 address") from error
    if lacks_interface(ip):
        raise ValueError(f"{text!r}: a link-local address needs an interface, as in [{ip}%eth0]")


_CHROOT = re.compile(r"(/[A-Za-z0-9._-]+)+", re.ASCII)


class ZooKeeperAddress(NamedTuple):
    """Where ZooKeeper is."""

    servers: tuple[Endpoint, ...]
    """At least one."""
    chroot: str
    """Path that all paths begin with, `/a/b`; empty: none."""

    def __str__(self) -> str:
        """As it is typed: `zk1:2181,zk2:2181/chroot`."""
        return self.hosts + self.chroot

    @property
    def hosts(self) -> str:
        """The servers without the chroot: `zk1:2181,zk2:2181`."""
        return ",".join(map(str, self.servers))

    @property
    def is_loopback(self) -> bool:
        """Whether what is sent there stays on this machine."""
        return all(server.is_loopback for server in self.servers)


def parse_zookeeper(text: str) -> ZooKeeperAddress:
    """Parse `HOST:PORT,HOST:PORT/CHROOT`; the chroot may be left out.

    Raises:
        ValueError: with a text that says what is wrong.
    """
    hosts, slash, path = text.partition("/")
    chroot = slash + path
    if chroot and _CHROOT.fullmatch(chroot) is None:
        raise ValueError(
            f"{text!r}: {chroot!r} is no chroot; it is /NAME or /NAME/NAME of letters, digits, "
            f"'.', '_' and '-', once, behind the last server"
        )
    if not {".", ".."}.isdisjoint(path.split("/")) or chroot.split("/")[1:2] == ["zookeeper"]:
        raise ValueError(
            f"{text!r}: ZooKeeper has no chroot {chroot!r} for others; take another name"
        )
    servers = []
    for server in hosts.split(","):
        try:
            servers.append(parse_endpoint(server.strip(), listener=False))
        except ValueError as error:
            raise ValueError(f"{text!r}: server {error}") from error
    if len(set(servers)) < len(servers):
        raise ValueError(f"{text!r} names a server twice")
    return ZooKeeperAddress(tuple(servers), chroot)


class ListenFailed(RinglogError):
    """The address cannot be listened on."""

    code = "LISTEN_FAILED"


def listen_failed(
    endpoint: Endpoint, number: int | None, reason: str, option: str = "--listen"
) -> ListenFailed:
    """What errno `number` of a bind means; `option` is the flag that sets the address."""
    hints = {
        errno.EADDRINUSE: "another process listens there; stop it, or choose another port "
        f"({option} HOST:PORT)",
        errno.EADDRNOTAVAIL: "the address is not one of this machine's",
        errno.ENODEV: "the address is not one of this machine's",
        errno.EACCES: "ports below 1024 need privileges; choose a higher one",
    }
    return ListenFailed(
        f"cannot listen on {endpoint}: {reason}",
        hint=hints.get(number or 0, f"choose another address ({option} HOST:PORT)"),
    )
