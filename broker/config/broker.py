"""The broker's settings: one frozen, validated dataclass.

Owns every setting's name, default, limits and meaning; `tools.pages.settings_page` shows them. Must
not know where values come from (`broker.config.sources`), and reads no file.

Invariants:
    CF1 A value that exists as a `BrokerConfig` is within its limits; nothing checks it again.
    CF2 Each field has a text and, if it is a number, inclusive limits. Text that goes into the
        registry has a longest length.
    CF3 A listener that others can reach exists only with `insecure`; one on a wildcard address
        only with an advertised one.
    CF4 Credentials are read from files and never a setting's value. They go to ZooKeeper in
        clear only on this machine, or with `insecure`.

One field of the broker's settings: how it is declared, and how a value is held against that.

Owns the rules that need no second setting. Must not know which settings there are.

Invariants:
    CFF1 A value that is refused is named with its setting and what is allowed.
"""

import dataclasses
from collections.abc import Mapping
from typing import Any

from ringlog.broker.config.endpoint import (
    Endpoint,
    ZooKeeperAddress,
    parse_endpoint,
    parse_zookeeper,
)
from ringlog.client.errors import RinglogError
from ringlog.client.protocol.framing import MAX_FRAME_BYTES
from ringlog.registry.model import MAX_WEIGHT


class ConfigError(RinglogError):
    """A setting that cannot be used. The text names the setting, the value and the limit."""

    code = "INVALID_SETTING"


def setting(
    default: Any,  # noqa: ANN401  the field's own annotation carries the type
    text: str,
    *,
    limits: tuple[int, int] | None = None,
    choices: tuple[str, ...] = (),
    longest: int | None = None,
    too_low: str = "",
) -> Any:  # noqa: ANN401  as dataclasses.field, whose result takes the field's type
    """Declare a field. `limits` and `longest` (characters) are inclusive; `too_low` says why."""
    rules = {"limits": limits, "choices": choices, "longest": longest, "too_low": too_low}
    return dataclasses.field(default=default, metadata={"text": text, **rules})


def type_of(field: "dataclasses.Field[Any]") -> type:
    """Of the values of a field."""
    return type(field.default)


def check_field(field: "dataclasses.Field[Any]", value: object) -> None:
    """Raise ConfigError unless the field may have this value."""
    expected = type_of(field)
    # bool is an int to Python; `max_topics = true` is a mistake all the same.
    if type(value) is not expected:
        raise ConfigError(
            f"{field.name} = {value!r} is {_kind(type(value))}; it must be {_kind(expected)}",
            hint=f"the default is {field.default!r}",
        )
    limits = field.metadata["limits"]
    if limits is not None and isinstance(value, int) and not limits[0] <= value <= limits[1]:
        text = f"{field.name} = {value} is outside {limits[0]} to {limits[1]}"
        hint = f"the default is {field.default!r}"
        if value < limits[0] and (why := field.metadata["too_low"]):
            text, hint = f"{text}: {why}", f"raise it; {hint}"
        raise ConfigError(text, hint=hint)
    longest = field.metadata["longest"]
    if longest is not None and isinstance(value, str):
        if len(value) > longest:
            raise ConfigError(
                f"{field.name} has {len(value)} characters; at most {longest} are taken",
                hint="choose a shorter one",
            )
        if not value.isprintable():
            raise ConfigError(f"{field.name} = {value!r} has unprintable characters")
    choices = field.metadata["choices"]
    if choices and value not in choices:
        raise ConfigError(f"{field.name} = {value!r} is none of {', '.join(choices)}")


def _kind(kind: type) -> str:
    names = {bool: "true or false", int: "a whole number", str: "a text"}
    return names.get(kind, f"of type {kind.__name__}")


KIB = 1 << 10
MIB = 1 << 20
GIB = 1 << 30

MIN_COPY_BYTES_PER_SECOND = 64 * KIB
"""Slower, a new replica would never be filled."""
MIN_CONNECTIONS = 2

_AT_LEAST = (
    ("max_session_bytes", "max_message_bytes", "the largest frame would never fit"),
    ("max_request_bytes", "max_session_bytes", "one connection could never use its share"),
    ("max_session_outbound_bytes", "max_message_bytes", "a batch could never be fetched"),
)


@dataclasses.dataclass(frozen=True, kw_only=True, slots=True)
class BrokerConfig:
    """All settings of one broker. Sizes are bytes, times milliseconds."""

    # Where it is.
    listen: str = setting("127.0.0.1:5555", "Address clients connect to; port 0 takes a free one.")
    advertise: str = setting("", "Address told to clients; empty: the same as `listen`.")
    data_dir: str = setting("ringlog-data", "Directory of all data; made when absent.")
    broker_id: int = setting(
        0,
        "Number of this broker in its cluster, its own for ever, 1 or more; 0: it stands alone.",
        limits=(0, 2**31 - 1),
    )
    rack: str = setting(
        "", "Failure domain of this broker; empty: the name of the host, in a cluster.", longest=255
    )
    insecure: bool = setting(
        False,  # noqa: FBT003  the default of a boolean field
        "Allow a listener that other machines can reach, without keys; and credentials for "
        "ZooKeeper in clear.",
    )
    ready_file: str = setting("", "File that gets `HOST:PORT` once requests are served.")
    log_level: str = setting(
        "info", "Least severe log lines shown.", choices=("debug", "info", "warning", "error")
    )

    # The cluster; all of it is without effect while `zookeeper` is empty.
    zookeeper: str = setting(
        "",
        "Addresses of ZooKeeper, `HOST:PORT,HOST:PORT/CHROOT`; empty: the broker stands alone.",
    )
    adopt: bool = setting(
        False,  # noqa: FBT003  the default of a boolean field
        "Take a data directory that stood alone into the cluster, with its topics and records, "
        "for good; once that is done, without effect.",
    )
    peer_listen: str = setting(
        "",
        "Address other brokers connect to; empty: the host and next port of `listen` (a free one "
        "if that is 0).",
    )
    peer_advertise: str = setting(
        "",
        "Address told to brokers; empty: the host of `advertise`, or else of `peer_listen`, and "
        "the port of `peer_listen`.",
    )
    weight: int = setting(
        1, "Share of the partitions, relative to the other brokers'.", limits=(1, MAX_WEIGHT)
    )
    zookeeper_session_timeout_ms: int = setting(
        6000,
        "After this long without a word of it the registry drops a broker.",
        limits=(1000, 600_000),
    )
    zookeeper_start_timeout_ms: int = setting(
        30_000,
        "How long a start waits for ZooKeeper; then a broker that has served before goes on with "
        "what it knows, a new one gives up.",
        limits=(100, 600_000),
    )
    zookeeper_auth_file: str = setting(
        "", "File with `USER:PASSWORD` for ZooKeeper (digest), mode 0600; empty: no credentials."
    )
    zookeeper_tls_ca: str = setting(
        "", "File with the authorities that sign ZooKeeper's certificate; empty: no TLS."
    )
    zookeeper_tls_certificate: str = setting("", "File with this broker's certificate for it.")
    zookeeper_tls_key: str = setting("", "File with the key of that certificate, mode 0600.")
    peer_heartbeat_interval_ms: int = setting(
        500,
        "Silent connections to other brokers are asked for a sign of life; two missed end them.",
        limits=(50, 60_000),
    )
    digest_interval_ms: int = setting(
        5000, "How often brokers compare what they announced to each other.", limits=(100, 600_000)
    )
    leader_balance_interval_ms: int = setting(
        5000, "How often leadership seeks its way back to preferred brokers.", limits=(10, 600_000)
    )
    moves_at_once: int = setting(
        8, "Partitions that move to other brokers at the same time.", limits=(1, 1_000)
    )
    replica_copy_bytes_per_second: int = setting(
        32 * MIB,
        "Most that a broker sends to replicas that are filled anew, all together: those of a plan, "
        "which may name another speed, of an empty disk, and those fetched anew after damage or on "
        "demand. One without which nothing can be acknowledged is filled as fast as it can be.",
        limits=(MIN_COPY_BYTES_PER_SECOND, 100 * GIB),
    )

    # Connections.
    max_connections: int = setting(
        1000,
        "Connections kept; further ones are closed, but for 32 of group coordinators. Lowered to "
        "fit the limit on open files.",
        limits=(MIN_CONNECTIONS, 100_000),
        too_low="the coordinator of a group needs a connection beside that of its member",
    )
    max_message_bytes: int = setting(
        10 * MIB + 64 * KIB,
        "Largest batch taken from a client; a topic's `max.message.bytes` must fit.",
        limits=(64 * KIB, MAX_FRAME_BYTES),
    )
    send_queue: int = setting(
        8, "Replies of one connection handed to ZeroMQ at once (ZMQ_SNDHWM).", limits=(1, 1000)
    )
    handshake_timeout_ms: int = setting(
        3000, "A connection that has not finished its handshake is closed.", limits=(100, 60_000)
    )
    heartbeat_interval_ms: int = setting(
        5000,
        "Silent connections are asked for a sign of life; three missed end the connection, "
        "but one that has taken 16 KiB not before 15 s.",
        limits=(100, 600_000),
    )

    # What one peer, and all together, may hold.
    max_session_requests: int = setting(
        256,
        "Unanswered requests of one connection; more get BUSY.",
        limits=(16, 100_000),
        too_low="a member of a group keeps heartbeats and fetches waiting, and needs more beside",
    )
    max_session_bytes: int = setting(
        64 * MIB,
        "Bytes of unanswered requests of one connection; more get BUSY. Also the largest request. "
        "A connection of which this, max_message_bytes and 1 MiB wait unread is closed.",
        limits=(64 * KIB, 2 * GIB),
    )
    max_request_bytes: int = setting(
        256 * MIB,
        "Bytes of unanswered requests of all connections; more get BUSY.",
        limits=(64 * KIB, 64 * GIB),
    )
    max_session_outbound_bytes: int = setting(
        64 * MIB,
        "Bytes of replies waiting for one slow connection. At the cap new requests get BUSY; twice "
        "max_message_bytes beyond it a reply is dropped and counted.",
        limits=(64 * KIB, 2 * GIB),
    )
    max_outbound_bytes: int = setting(
        512 * MIB,
        "Bytes of replies waiting for all slow connections; these get BUSY at half of it, and are "
        "closed if they take nothing for two heartbeats. At the cap nobody gets records.",
        limits=(64 * KIB, 64 * GIB),
    )
    max_unflushed_bytes: int = setting(
        256 * MIB,
        "Bytes of produced batches not yet flushed; more get BUSY.",
        limits=(MIB, 64 * GIB),
    )
    max_waiting_fetches: int = setting(
        10_000, "Fetches and watches that wait for records; more get BUSY.", limits=(1, 1_000_000)
    )
    fetch_max_bytes: int = setting(
        50 * MIB,
        "Most bytes one fetch answers with (one batch always fits).",
        limits=(MIB, MAX_FRAME_BYTES),
    )
    fetch_max_wait_ms: int = setting(
        30_000,
        "Longest a fetch waits, whatever it asks for.",
        limits=(10, 600_000),
        too_low="idle consumers would ask without a pause",
    )

    # Topics.
    max_topics: int = setting(10_000, "Topics of this broker.", limits=(1, 1_000_000))
    max_partitions: int = setting(
        10_000,
        "Partitions of this broker, over all topics; in a cluster each replica counts.",
        limits=(1, 1_000_000),
    )
    auto_create_topics: bool = setting(
        False,  # noqa: FBT003  the default of a boolean field
        "Create a topic when a client first asks for it.",
    )
    default_partitions: int = setting(
        1, "Partitions of a topic that is created on first use.", limits=(1, 10_000)
    )

    # Disk.
    max_memory_topic_bytes: int = setting(
        256 * MIB,
        "Memory of all topics with `storage=memory` together; beyond it produce is refused with "
        "DISK_FULL.",
        limits=(MIB, 64 * GIB),
    )
    disk_reserve_bytes: int = setting(
        512 * MIB,
        "Free space below which produce is refused with DISK_FULL, also by leaders whose majority "
        "needs this broker. Below half of it replicas store "
        "no records either, and catch up when there is room. What is kept lets retention, "
        "deletes and a stop still write what frees space; with 0 a full disk can refuse those too. "
        "Groups go on storing offsets, but not in its last 16 MiB (a quarter, if that is less). "
        "For each 16 KiB of it an inode is kept in the same way, an eighth of all at most.",
        limits=(0, 1024 * GIB),
    )
    disk_check_interval_ms: int = setting(
        1000, "How often free space is looked up.", limits=(10, 600_000)
    )
    retention_check_interval_ms: int = setting(
        60_000, "How often old segments are looked for.", limits=(10, 86_400_000)
    )
    group_offsets_retention_ms: int = setting(
        604_800_000, "How long empty groups are kept; checked every 10 min.", limits=(60_000, 2**53)
    )
    max_open_files: int = setting(
        512, "Descriptors of log files kept open.", limits=(16, 1_000_000)
    )
    sync_threads: int = setting(
        3, "Threads that flush the files of one group side by side.", limits=(1, 64)
    )
    scrub_bytes_per_second: int = setting(
        8 * MIB,
        "Pace at which closed segments that nobody reads are read and checked; 0: never.",
        limits=(0, 64 * GIB),
    )
    scrub_interval_ms: int = setting(
        604_800_000,
        "From the begin of one such round to the next; a round may take longer.",
        limits=(10, 2**53),
    )
    worker_threads: int = setting(
        4, "Threads for cold reads, opening and removing.", limits=(1, 64)
    )
    stop_timeout_ms: int = setting(
        20_000, "A stop that takes longer is cut short, by force 2 s later.", limits=(100, 600_000)
    )

    def __post_init__(self) -> None:
        """Check every field and what fields demand of one another. Raises ConfigError."""
        for field in dataclasses.fields(self):
            check_field(field, getattr(self, field.name))
        if not self.data_dir:
            raise ConfigError("data_dir is empty", hint="name a directory; . is the current one")
        self._check_listener()
        self._check_cluster()
        for name, other, why in _AT_LEAST:
            if (value := getattr(self, name)) < (least := getattr(self, other)):
                raise ConfigError(
                    f"{name} = {value} is below {other} = {least}: {why}",
                    hint=f"raise {name} or lower {other}",
                )

    @property
    def listen_endpoint(self) -> Endpoint:
        """`listen`, parsed."""
        return parse_endpoint(self.listen, listener=True)

    @property
    def advertise_endpoint(self) -> Endpoint | None:
        """`advertise`, parsed; None: the address that `listen` got."""
        return parse_endpoint(self.advertise, listener=False) if self.advertise else None

    @property
    def zookeeper_address(self) -> ZooKeeperAddress | None:
        """`zookeeper`, parsed; None: the broker stands alone."""
        return parse_zookeeper(self.zookeeper) if self.zookeeper else None

    @property
    def peer_listen_endpoint(self) -> Endpoint:
        """`peer_listen`, parsed, or the host and next port of `listen`; port 0: any free one."""
        if self.peer_listen:
            return parse_endpoint(self.peer_listen, listener=True)
        host, port = self.listen_endpoint
        return Endpoint(host, port + 1 if port else 0)

    def peer_endpoint(self, bound: Endpoint) -> Endpoint:
        """What other brokers are told, once the peer listener is `bound` (with its real port)."""
        if self.peer_advertise:
            return parse_endpoint(self.peer_advertise, listener=False)
        advertise = self.advertise_endpoint
        return Endpoint(advertise.host, bound.port) if advertise is not None else bound

    def rack_on(self, host_name: str) -> str:
        """`rack`, or in a cluster the name of the host, so that replicas go to several hosts."""
        return self.rack or (host_name if self.zookeeper else "")

    def _check_listener(self) -> None:
        listen = _parsed("listen", self.listen, listener=True)
        advertise = _parsed("advertise", self.advertise or "unset:1", listener=False)
        if not listen.is_loopback and not self.insecure:
            raise _unguarded("listen", str(listen))
        if listen.is_wildcard and not self.advertise:
            raise ConfigError(
                f"listen = {self.listen} is no address that clients can dial",
                hint=f"set advertise (--advertise HOST:{listen.port}) to this machine's name",
            )
        if advertise.is_wildcard:
            raise ConfigError(
                f"advertise = {self.advertise} is no address that clients can dial",
                hint="set advertise to this machine's name or address",
            )

    def _check_cluster(self) -> None:
        """What the settings of a cluster demand; without `zookeeper` only that they parse."""
        try:
            address = self.zookeeper_address
        except ValueError as error:
            raise ConfigError(
                f"zookeeper: {error}", hint="for example zk1:2181,zk2:2181,zk3:2181/chroot"
            ) from error
        if self.peer_listen:
            _parsed("peer_listen", self.peer_listen, listener=True)
        if self.peer_advertise:
            _parsed("peer_advertise", self.peer_advertise, listener=False)
        self._check_zookeeper_tls()
        if address is not None:
            if not self.broker_id:
                raise ConfigError(
                    "zookeeper is set, and broker_id is not: a broker of a cluster has a number of "
                    "its own, for ever",
                    hint="set broker_id (--id N), 1 or more, another one for each broker",
                )
            self._check_peer_listener()
            self._check_credentials(address)
        elif self.adopt:
            raise ConfigError(
                "adopt is set, and zookeeper is not: there is no cluster to take a data directory "
                "into",
                hint="name it with zookeeper (--zookeeper HOST:PORT), or leave adopt out",
            )
        elif self.broker_id:
            raise ConfigError(
                f"broker_id is {self.broker_id}, and zookeeper is not set: the broker would stand "
                "alone, and its records would be in no cluster",
                hint="name the cluster (--zookeeper HOST:PORT); one that is to stand alone has no "
                "broker_id (--id)",
            )

    def _check_peer_listener(self) -> None:
        peer_listen, listen = self.peer_listen_endpoint, self.listen_endpoint
        told = self.peer_endpoint(peer_listen)
        if peer_listen.port > 65_535:
            raise ConfigError(
                f"there is no port behind that of listen = {self.listen} for other brokers",
                hint="set peer_listen (--peer-listen HOST:PORT)",
            )
        if peer_listen == listen and listen.port:
            raise ConfigError(
                f"peer_listen = {self.peer_listen} is the address of listen",
                hint="give other brokers a port of their own",
            )
        if not peer_listen.is_loopback and not self.insecure:
            raise _unguarded("peer_listen", str(peer_listen))
        if told.is_wildcard:
            raise ConfigError(
                f"other brokers would be told {told}, which is no address that they can dial",
                hint=f"set peer_advertise (--peer-advertise HOST:{told.port}) to this machine's "
                f"name",
            )

    def _check_zookeeper_tls(self) -> None:
        certificate, key = self.zookeeper_tls_certificate, self.zookeeper_tls_key
        if bool(certificate) != bool(key):
            given, missing = ("certificate", "key") if certificate else ("key", "certificate")
            raise ConfigError(
                f"zookeeper_tls_{given} is set, and zookeeper_tls_{missing} is not",
                hint="set both, or neither",
            )
        if certificate and not self.zookeeper_tls_ca:
            raise ConfigError(
                "zookeeper_tls_certificate is set, and zookeeper_tls_ca is not: without it there "
                "is no TLS",
                hint="set zookeeper_tls_ca to the file with the authorities of ZooKeeper's own "
                "certificate",
            )

    def _check_credentials(self, address: ZooKeeperAddress) -> None:
        clear = self.zookeeper_auth_file and not self.zookeeper_tls_ca
        if clear and not address.is_loopback and not self.insecure:
            raise ConfigError(
                f"the credentials of zookeeper_auth_file would go to {address.hosts} in clear",
                hint="set zookeeper_tls_ca, or insecure (--insecure) if the network is trusted",
            )


def _parsed(name: str, text: str, *, listener: bool) -> Endpoint:
    try:
        return parse_endpoint(text, listener=listener)
    except ValueError as error:
        example = "127.0.0.1:5555" if listener else "broker1.example.org:5555"
        raise ConfigError(f"{name}: {error}", hint=f"for example {example}") from error


def _unguarded(name: str, address: str) -> ConfigError:
    return ConfigError(
        f"{name} = {address} can be reached by other machines, and nothing would ask them who "
        f"they are",
        hint=f"set {name} to 127.0.0.1:PORT, or insecure (--insecure) if the network is trusted",
    )


def setting_names() -> list[str]:
    """Names of all settings, in the order of the page."""
    return [field.name for field in dataclasses.fields(BrokerConfig)]


def setting_types() -> Mapping[str, type]:
    """Type of each setting: `str`, `int` or `bool`."""
    return {field.name: type_of(field) for field in dataclasses.fields(BrokerConfig)}
