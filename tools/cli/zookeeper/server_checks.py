"""The checks of `ringlog doctor` on the ZooKeeper servers that the brokers use.

A broker talks to one server at a time, so it cannot tell how the others are. The command therefore
contacts them itself. A firewall may keep it out, so no result is worse than a note.
"""

import socket
import ssl
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from ringlog.broker.config.endpoint import Endpoint, parse_endpoint, parse_zookeeper
from ringlog.tools.cli.diagnosis.doctor_checks import BrokerProbe, Check, Level

TIMEOUT_S = 2.0
_MAX_RESPONSE_BYTES = 4096
_ADVICE = "docs/operations/zookeeper.md sets up three servers"


class Answer(NamedTuple):
    """What was learned about one server."""

    server: Endpoint
    trouble: str = ""
    """Why the server is of no use to the brokers, or empty if it answers."""
    mode: str = ""
    """`leader`, `follower`, `observer` or `standalone`, or empty if the server does not tell."""


def zookeeper_checks(probes: Sequence[BrokerProbe]) -> list[Check]:
    """Contact the servers of each different `zookeeper` setting, and return the results."""
    checks: list[Check] = []
    settings = {one.view.registry: one for one in probes if one.view.registry != "standalone"}
    for setting, probe in settings.items():
        listed = parse_zookeeper(setting).servers
        servers = list(dict.fromkeys(one for server in listed for one in _members(server)))
        # A loopback address means the broker's machine, which may not be this one.
        is_local = _is_loopback(probe.address)
        reachable = [server for server in servers if is_local or not server.is_loopback]
        with ThreadPoolExecutor() as pool:
            answers = list(pool.map(ask, reachable))
        checks += _judge(setting, len(servers), answers, is_connected=probe.view.registry_connected)
    return list(dict.fromkeys(checks))


def _is_loopback(address: str) -> bool:
    try:
        return parse_endpoint(address, listener=False).is_loopback
    except ValueError:
        return False


def _members(server: Endpoint) -> list[Endpoint]:
    """Expand a name with several addresses, such as that of a headless service in Kubernetes."""
    try:
        found = socket.getaddrinfo(server.host, server.port, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:
        return [server]
    # One server may have both an IPv4 and an IPv6 address, so count only one family.
    hosts = sorted({str(row[4][0]) for row in found if row[0] == found[0][0]})
    return [server._replace(host=host) for host in hosts] if len(hosts) > 1 else [server]


def ask(server: Endpoint) -> Answer:
    """Send the four-letter command `srvr`, which ZooKeeper allows by default."""
    address = (server.host, server.port)
    try:
        with socket.create_connection(address, TIMEOUT_S) as connection:
            response = _srvr(connection)
        # A TLS port drops plain text, but so does a proxy whose server is down.
        if not response[:1].isalpha() and not _speaks_tls(address):
            return Answer(server, "closes the connection without an answer")
    except OSError as error:
        return Answer(server, f"does not answer: {(error.strerror or str(error)).lower()}")
    if "not currently serving" in response:
        return Answer(server, "is running, but is not part of a quorum")
    return Answer(server, mode=response.partition("\nMode: ")[2].partition("\n")[0])


def _srvr(connection: socket.socket) -> str:
    try:
        connection.sendall(b"srvr\n")
        with connection.makefile("rb") as stream:
            return stream.read(_MAX_RESPONSE_BYTES).decode(errors="replace")
    except ConnectionError:
        return ""


def _speaks_tls(address: tuple[str, int]) -> bool:
    # Nothing is sent or believed over this connection, so the certificate does not matter.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    try:
        with socket.create_connection(address, TIMEOUT_S) as plain, context.wrap_socket(plain):
            return True
    except ssl.SSLError as error:
        return "ALERT" in (error.reason or "")  # the server asks for a client certificate
    except ConnectionError:
        return False


def _judge(
    setting: str, count: int, answers: Sequence[Answer], *, is_connected: bool
) -> Iterator[Check]:
    modes = {answer.mode for answer in answers}
    if count == 1 and modes & {"leader", "follower", "observer"}:
        text = "the brokers know only one server of this ensemble; list all in their setting"
        yield Check(setting, "zookeeper", Level.NOTE, text)
    elif count < 3:
        servers = "a single ZooKeeper server" if count == 1 else "two ZooKeeper servers"
        text = f"the brokers use {servers}, so one failure stops changes to topics; {_ADVICE}"
        yield Check(setting, "zookeeper", Level.NOTE, text)
    elif "standalone" in modes:
        text = f"a server runs standalone, and is no member of the ensemble; {_ADVICE}"
        yield Check(setting, "zookeeper", Level.NOTE, text)
    step = "start it, or read its log"
    if is_connected and all(answer.trouble for answer in answers):
        step = "the brokers do reach ZooKeeper, so try this command on one of their hosts"
    for server, trouble, mode in answers:
        if trouble:
            yield Check(str(server), "zookeeper", Level.NOTE, f"the server {trouble}; {step}")
        else:
            role = f"as {mode}" if mode.isalpha() else "but does not tell this command its state"
            yield Check(str(server), "zookeeper", Level.OK, f"the server answers, {role}")
