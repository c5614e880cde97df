"""The broker's settings, as one frozen and validated dataclass.

Each field declares its default, its limits and its description, from which
`docs/reference/settings.md` is generated. Numbers have inclusive limits, and strings that are
stored in the registry have a maximum length. A `BrokerConfig` is validated when it is created, so
other code does not check the values again. `broker.config.sources` reads them from the file, the
environment and the flags. A setting whose name ends in `_ms` or contains `bytes` can be typed with
a unit there.

Validation also enforces these rules:

- Listening on an address that other machines can reach requires keys or `insecure`. The metrics
  listener has no login, so it requires `metrics_allow_remote` or `insecure`.
- Listening on a wildcard address requires an advertised address.
- Credentials are read from files and are never the value of a setting. Sending them to a remote
  ZooKeeper without TLS requires `insecure`.
"""

import dataclasses
import re
from collections.abc import Mapping
from typing import Any

from ringlog.archive.store_url import URL_HINT, parse_store_url
from ringlog.broker.config.endpoint import (
    Endpoint,
    ZooKeeperAddress,
    parse_endpoint,
    parse_zookeeper,
)
from ringlog.client.protocol.framing import MAX_FRAME_BYTES
from ringlog.client.runtime.config_error import ConfigError as ConfigError
from ringlog.registry.model import MAX_WEIGHT
from ringlog.storage.journal.format import MIN_JOURNAL_BYTES


def setting(
    default: Any,  # noqa: ANN401  the field's own annotation carries the type
    text: str,
    *,
    limits: tuple[int, int] | None = None,
    choices: tuple[str, ...] = (),
    longest: int | None = None,
    too_low: str = "",
    is_path: bool = False,
) -> Any:  # noqa: ANN401  as dataclasses.field, whose result takes the field's type
    """Declare a field of `BrokerConfig`.

    Args:
        default: The default value, which also determines the setting's type.
        text: The description for `docs/reference/settings.md`.
        limits: The inclusive minimum and maximum of a number.
        choices: The valid values of a string.
        longest: The maximum length of a string, in characters.
        too_low: The explanation to add to the error when a value is below the minimum.
        is_path: Whether the string names a file or directory. `ringlog broker` expands its `~`.
    """
    rules = {"limits": limits, "choices": choices, "longest": longest, "too_low": too_low}
    return dataclasses.field(default=default, metadata={"text": text, "is_path": is_path, **rules})


def type_of(field: dataclasses.Field[Any]) -> type:
    """Return the type of a setting, which is the type of its default."""
    return type(field.default)


def check_field(field: dataclasses.Field[Any], value: object) -> None:
    """Raise ConfigError if `value` is not valid for `field`."""
    expected = type_of(field)
    # Compare exact types: bool is a subclass of int, but `max_topics = true` is a mistake.
    if type(value) is not expected:
        raise ConfigError(
            f"{field.name} = {value!r} is {_describe_type(type(value))}; it "
            f"must be {_describe_type(expected)}",
            hint=f"the default is {field.default!r}",
        )
    limits = field.metadata["limits"]
    if limits is not None and isinstance(value, int) and not limits[0] <= value <= limits[1]:
        text = f"{field.name} = {value} is outside the range {limits[0]} to {limits[1]}"
        hint = f"the default is {field.default!r}"
        if value < limits[0] and (reason := field.metadata["too_low"]):
            text, hint = f"{text}: {reason}", f"use a higher value; {hint}"
        raise ConfigError(text, hint=hint)
    longest = field.metadata["longest"]
    if longest is not None and isinstance(value, str):
        if len(value) > longest:
            raise ConfigError(
                f"{field.name} has {len(value)} characters; the maximum is {longest}",
                hint="use a shorter value",
            )
        if not value.isprintable():
            raise ConfigError(f"{field.name} = {value!r} contains unprintable characters")
    if field.metadata["is_path"] and re.search(r"[\x00-\x1f\x7f-\x9f]", str(value)):
        raise ConfigError(
            f"{field.name} = {value!r} contains a control character",
            hint="remove it; in a TOML file, put a path with backslashes in single quotes",
        )
    choices = field.metadata["choices"]
    if choices and value not in choices:
        raise ConfigError(f"unknown {field.name} {value!r}; valid values: {', '.join(choices)}")


def _describe_type(kind: type) -> str:
    names = {bool: "true or false", int: "an integer", str: "a string"}
    return names.get(kind, f"of type {kind.__name__}")


GROUP_IDLE_MS = 604_800_000
MIN_GROUP_RETENTION_MS = 60_000

KIB = 1 << 10
MIB = 1 << 20
GIB = 1 << 30

MIN_COPY_BYTES_PER_SECOND = 64 * KIB
"""Minimum rate for copying a log to a new replica. A slower copy might never catch up."""
MIN_CONNECTIONS = 2

_AT_LEAST = (
    ("max_session_bytes", "max_message_bytes", "the largest batch would always be rejected"),
    ("max_request_bytes", "max_session_bytes", "a connection could never reach its own limit"),
    ("max_session_outbound_bytes", "max_message_bytes", "the largest batch could never be fetched"),
)


@dataclasses.dataclass(frozen=True, kw_only=True, slots=True)
class BrokerConfig:
    """The settings of one broker. Sizes are in bytes and times in milliseconds."""

    # Identity and addresses.
    listen: str = setting(
        "127.0.0.1:5555",
        "Address to listen on for clients, as `HOST:PORT`. Port 0 picks a free port.",
    )
    advertise: str = setting(
        "", "Address that clients are told to connect to. Defaults to `listen`."
    )
    kafka_listen: str = setting(
        "",
        "Address to listen on for Kafka clients, as `HOST:PORT`. If empty, the broker "
        "does not speak Kafka's protocol. In a cluster, set it on all brokers.",
    )
    kafka_advertise: str = setting(
        "",
        "Address that Kafka clients are told to connect to. Defaults to `kafka_listen`, "
        "with the host replaced by that of `advertise` if `kafka_listen` is a wildcard "
        "address.",
    )
    external_listen: str = setting(
        "",
        "Second address to listen on for clients, for those in another network. They are told the "
        "brokers' `external_advertise` addresses. In a cluster, set it on all brokers.",
    )
    external_advertise: str = setting(
        "",
        "Address that the clients of `external_listen` are told to connect to. Defaults to "
        "`external_listen`.",
    )
    kafka_external_listen: str = setting(
        "",
        "Like `external_listen`, for Kafka clients. It needs `kafka_listen`, and has the same "
        "certificate and logins.",
    )
    kafka_external_advertise: str = setting(
        "",
        "Address that the clients of `kafka_external_listen` are told to connect to. Defaults to "
        "`kafka_external_listen`.",
    )
    kafka_fetch_by_topic_id: bool = setting(
        False,  # noqa: FBT003  the default of a boolean field
        "Offer Kafka clients version 13 of Fetch, with which franz-go notices [a recreated "
        "topic](kafka.md#recreated-topics).",
    )
    kafka_tls_certificate: str = setting(
        "",
        "PEM file with the certificate chain of the Kafka listener. Setting it enables TLS. The "
        "broker reads it and its key again every `heartbeat_interval_ms`.",
        is_path=True,
    )
    kafka_tls_key: str = setting(
        "",
        "PEM file with the private key for `kafka_tls_certificate`, with mode 0600 or 0440.",
        is_path=True,
    )
    data_dir: str = setting(
        "ringlog-data",
        "Directory in which the broker stores all its data. Created if missing.",
        is_path=True,
    )
    broker_id: int = setting(
        0,
        "Unique and permanent ID of this broker in its cluster, 1 or higher. A "
        "standalone broker has ID 0.",
        limits=(0, 2**31 - 1),
    )
    rack: str = setting(
        "",
        "Failure domain of this broker, used to spread replicas. In a cluster, "
        "defaults to the host name.",
        longest=255,
    )
    brokers_per_host: int = setting(
        1,
        "Number of brokers that this host runs from these settings, each with its own "
        "`--instance`. They divide the memory limits among them.",
        limits=(1, 64),
    )
    broker_key: str = setting(
        "",
        "The `broker.key` file from `ringlog keys init`, with mode 0600 or 0440. With it, "
        "connections are encrypted, clients need a key and ACLs apply. Changes to the keys that "
        "the file trusts take effect within a second; a new secret key needs a restart.",
        is_path=True,
    )
    require_keys: bool = setting(
        True,  # noqa: FBT003  the default of a boolean field
        "If false, the broker listens without encryption or ACLs. This is only for [switching to "
        "keys](access-control.md#switching-a-running-cluster-to-keys), or dropping them.",
    )
    insecure: bool = setting(
        False,  # noqa: FBT003  the default of a boolean field
        "Allow listening on an address that other machines can reach, although clients "
        "are not authenticated. Also allow sending credentials to a remote ZooKeeper "
        "without TLS.",
    )
    allow_data_in_memory: bool = setting(
        False,  # noqa: FBT003  the default of a boolean field
        "Allow a `data_dir` on tmpfs, which a reboot erases, although the broker listens on an "
        "address that other machines can reach.",
    )
    in_container: bool = setting(
        False,  # noqa: FBT003  the default of a boolean field
        "Warn at the start if the broker listens only on loopback, which a container's published "
        "port does not reach. The image sets this. It opens no listener.",
    )
    ready_file: str = setting(
        "",
        "File to which the broker writes its `HOST:PORT` when it is ready for requests.",
        is_path=True,
    )
    log_level: str = setting(
        "info",
        "Minimum severity of the messages to log.",
        choices=("debug", "info", "warning", "error"),
    )
    log_format: str = setting(
        "text",
        "Format of the broker's output. `json` writes one JSON object per line.",
        choices=("text", "json"),
    )
    metrics_listen: str = setting(
        "",
        "Address on which to serve `/metrics`, `/healthz` and `/readyz` over HTTP, as "
        "`HOST:PORT`. If empty, they are not served.",
    )
    metrics_allow_remote: bool = setting(
        False,  # noqa: FBT003  the default of a boolean field
        "Allow a `metrics_listen` address that other machines can reach, although it has no "
        "login. Unlike `insecure`, this does not affect any other listener.",
    )

    # Cluster settings. A standalone broker ignores them, except that it rejects `adopt`.
    zookeeper: str = setting(
        "",
        "ZooKeeper connection string, as `HOST:PORT,HOST:PORT/CHROOT`. The chroot is "
        "optional. If empty, the broker runs standalone.",
    )
    adopt: bool = setting(
        False,  # noqa: FBT003  the default of a boolean field
        "Bring a standalone broker's data directory into the cluster, with its topics "
        "and records. Cannot be undone. Has no effect once the directory has been "
        "adopted.",
    )
    peer_listen: str = setting(
        "",
        "Address to listen on for other brokers. Defaults to `listen` with its port "
        "plus 1, or with a free port if the port of `listen` is 0.",
    )
    peer_advertise: str = setting(
        "",
        "Address that other brokers are told to connect to. Defaults to `peer_listen`, "
        "with the host replaced by that of `advertise` if that is set.",
    )
    weight: int = setting(
        1,
        "Relative share of the cluster's replicas to assign to this broker.",
        limits=(1, MAX_WEIGHT),
    )
    zookeeper_session_timeout_ms: int = setting(
        6000,
        "ZooKeeper session timeout. A broker that ZooKeeper does not hear from for "
        "this long is removed from the list of live brokers.",
        limits=(1000, 600_000),
    )
    zookeeper_start_timeout_ms: int = setting(
        30_000,
        "Time to wait for ZooKeeper at startup. After that, a broker that has run in "
        "the cluster before starts from its cached metadata, and a new broker exits.",
        limits=(100, 600_000),
    )
    zookeeper_join_wait_ms: int = setting(
        5000,
        "Time that a broker with a new data directory waits before it founds or joins a cluster. "
        "If ZooKeeper has just lost its data, the running brokers need this time to report it.",
        limits=(0, 600_000),
    )
    zookeeper_auth_file: str = setting(
        "",
        "File containing `USER:PASSWORD` for ZooKeeper digest authentication. Must "
        "have mode 0600 or 0440. If empty, a broker with keys uses `zookeeper.auth` beside its "
        "`broker_key`, even without TLS, and a broker without keys does not authenticate.",
        is_path=True,
    )
    zookeeper_tls_ca: str = setting(
        "",
        "File containing the CA certificates used to verify ZooKeeper. Setting it enables TLS.",
        is_path=True,
    )
    zookeeper_tls_certificate: str = setting(
        "", "File containing this broker's TLS client certificate for ZooKeeper.", is_path=True
    )
    zookeeper_tls_key: str = setting(
        "",
        "File with the private key for `zookeeper_tls_certificate`, with mode 0600 or 0440.",
        is_path=True,
    )
    arbiter_auth_file: str = setting(
        "", "Like `zookeeper_auth_file`, for the arbiter of a mirrored pair.", is_path=True
    )
    arbiter_tls_ca: str = setting("", "Like `zookeeper_tls_ca`, for the arbiter.", is_path=True)
    arbiter_tls_certificate: str = setting(
        "", "Like `zookeeper_tls_certificate`, for the arbiter.", is_path=True
    )
    arbiter_tls_key: str = setting("", "Like `zookeeper_tls_key`, for the arbiter.", is_path=True)
    peer_heartbeat_interval_ms: int = setting(
        500,
        "Interval between pings on connections between brokers. A connection that "
        "misses two in a row is closed.",
        limits=(50, 60_000),
    )
    digest_interval_ms: int = setting(
        5000,
        "Interval at which brokers exchange checksums of their replica states, to "
        "detect missed updates.",
        limits=(100, 600_000),
    )
    leader_balance_interval_ms: int = setting(
        5000,
        "Interval at which a broker checks whether to transfer leadership back to each "
        "partition's preferred leader.",
        limits=(10, 600_000),
    )
    moves_at_once: int = setting(
        8,
        "Maximum number of partitions that a reassignment moves at the same time.",
        limits=(1, 1_000),
    )
    auto_balance: str = setting(
        "default",
        "What the controller moves by itself. `heal` rebuilds the replicas of a lost broker, and "
        "`full` also gives a new broker its share. `default` is `heal`, or `off` in some "
        "upgraded clusters.",
        choices=("default", "off", "heal", "full"),
    )
    heal_after_ms: int = setting(
        900_000,
        "How long a broker must be gone before `auto_balance` rebuilds its replicas. A new broker "
        "gets its share after this time too, or after 5 minutes if that is shorter.",
        limits=(1_000, 2**40),
    )
    object_store: str = setting(
        "",
        "Where the controller keeps a continuous backup, and tiered topics their history: "
        "`file:///directory` or "
        "`s3://bucket/prefix`. Empty for no backup. Give every broker the same one.",
        longest=2_000,
    )
    backup_interval_ms: int = setting(
        300_000, "Time between the checkpoints of the backup.", limits=(1_000, 86_400_000)
    )
    backup_retention_ms: int = setting(
        7 * 86_400_000,
        "How far back the backup can be restored. The newest checkpoint is always kept.",
        limits=(1_000, 2**45),
    )
    backup_bytes_per_second: int = setting(
        64 * MIB, "Maximum rate at which records are uploaded.", limits=(64 << 10, 2**40)
    )
    backup_check_bytes_per_second: int = setting(
        MIB,
        "Rate at which the controller reads the backup back to find damaged objects. It reads "
        "each about once a day, or less often if this rate does not allow that. 0 turns it off. "
        "With tiered topics, the rate rises as needed to read everything within "
        "`history_check_period_ms`.",
        limits=(0, 2**40),
    )
    history_check_period_ms: int = setting(
        7 * 86_400_000,
        "Longest time in which the controller reads a backup with tiered topics back once. A "
        "longer time downloads less, and finds damage later. With 0, "
        "`backup_check_bytes_per_second` is never exceeded.",
        limits=(0, 3650 * 86_400_000),
    )
    history_cache_bytes: int = setting(
        128 * MIB,
        "Memory for old records of tiered topics that are read ahead from the object store. It is "
        "used only while someone reads them.",
        limits=(MIB, 2**40),
    )
    replica_copy_bytes_per_second: int = setting(
        32 * MIB,
        "Maximum total rate at which this broker copies logs to new or rebuilt replicas, unless "
        "a plan sets its own. A replica that is needed for a majority is not throttled.",
        limits=(MIN_COPY_BYTES_PER_SECOND, 100 * GIB),
    )

    # Connections.
    max_connections: int = setting(
        10_000,
        "Maximum number of client connections. Further connections are closed, except "
        "for up to 32 from group coordinators. Lowered automatically to fit the "
        "open-file limit.",
        limits=(MIN_CONNECTIONS, 100_000),
        too_low="a consumer group needs one connection for a member and one for its coordinator",
    )
    max_message_bytes: int = setting(
        10 * MIB + 64 * KIB,
        "Largest record batch that the broker accepts from ringlog's own producers. Kafka "
        "producers, the mirror and imports are limited by a topic's `max.message.bytes`.",
        limits=(64 * KIB, MAX_FRAME_BYTES),
    )
    send_queue: int = setting(
        8,
        "Maximum number of responses queued inside ZeroMQ for one connection (ZMQ_SNDHWM).",
        limits=(1, 1000),
    )
    handshake_timeout_ms: int = setting(
        3000,
        "Time allowed for a new connection to complete its handshake before it is closed.",
        limits=(100, 60_000),
    )
    heartbeat_interval_ms: int = setting(
        5000,
        "Interval between pings on client connections. A connection that misses three "
        "in a row is closed. A client that has received 16 KiB or more gets at least "
        "15 s, because pings can be delayed by responses on a slow network.",
        limits=(100, 600_000),
    )

    # Flow control, per connection and in total.
    max_session_requests: int = setting(
        256,
        "Maximum number of requests in progress on one connection. Further requests get BUSY. "
        "Another broker may have `max_waiting_fetches` more.",
        limits=(16, 100_000),
        too_low="a group member keeps heartbeats and fetches pending, and must still be able "
        "to send other requests",
    )
    max_session_bytes: int = setting(
        64 * MIB,
        "Maximum total size of the requests in progress on one connection, and so also "
        "the largest request. Further requests get BUSY. A connection is closed if the "
        "data that the broker has yet to read from it exceeds this value plus "
        "`max_message_bytes` plus 1 MiB.",
        limits=(64 * KIB, 2 * GIB),
    )
    max_request_bytes: int = setting(
        256 * MIB,
        "Maximum total size of the requests in progress on all connections. Further "
        "requests get BUSY.",
        limits=(64 * KIB, 64 * GIB),
    )
    max_session_outbound_bytes: int = setting(
        64 * MIB,
        "Maximum total size of the responses buffered for one slow client. At the "
        "limit, its new requests get BUSY. A response that would exceed the limit by "
        "more than twice `max_message_bytes` is dropped.",
        limits=(64 * KIB, 2 * GIB),
    )
    max_outbound_bytes: int = setting(
        512 * MIB,
        "Maximum total size of the responses buffered for all slow clients. From half "
        "of the limit, clients with unread responses get BUSY, and are disconnected if "
        "they read nothing for two heartbeat intervals. At the limit, no client can "
        "fetch records.",
        limits=(64 * KIB, 64 * GIB),
    )
    max_unflushed_bytes: int = setting(
        256 * MIB,
        "Maximum total size of the produced batches waiting to be flushed. Further "
        "produce requests get BUSY.",
        limits=(MIB, 64 * GIB),
    )
    max_waiting_fetches: int = setting(
        10_000,
        "Maximum number of long-polling requests (fetches and end-offset watches) "
        "waiting for new records. Further ones get BUSY.",
        limits=(1, 1_000_000),
    )
    max_fetch_session_partitions: int = setting(
        250_000,
        "Maximum number of partitions in the fetch sessions of all consumers, including Kafka's. "
        "A partition counts once for each consumer that waits for it, and takes under 1 KiB. "
        "Further consumers send ordinary fetches, which cost more CPU time, and the broker "
        "logs a warning.",
        limits=(1, 100_000_000),
    )
    fetch_max_bytes: int = setting(
        50 * MIB,
        "Maximum size of the records in one fetch response. The first batch is "
        "returned even if it is larger.",
        limits=(MIB, MAX_FRAME_BYTES),
    )
    fetch_max_wait_ms: int = setting(
        30_000,
        "Maximum time that a fetch waits for records, even if the client asks for longer.",
        limits=(10, 600_000),
        too_low="idle consumers would poll the broker in a busy loop",
    )

    # Topics.
    max_topics: int = setting(
        10_000,
        "Maximum number of topics. In a cluster, all topics count, whichever brokers hold them.",
        limits=(1, 1_000_000),
    )
    max_partitions: int = setting(
        10_000,
        "Maximum number of partitions per broker, over all topics. A cluster allows "
        "this many replicas times the number of live brokers.",
        limits=(1, 1_000_000),
    )
    max_dead_letter_partitions_per_user: int = setting(
        0,
        "With keys, the most partitions in the dead-letter topics that one user may read. With 0, "
        "a user gets no more once they take half of `max_topics` or `max_partitions`, and the "
        "cluster is within a tenth of one of those limits.",
        limits=(0, 1_000_000_000),
    )
    auto_create_topics: bool = setting(
        False,  # noqa: FBT003  the default of a boolean field
        "Create a topic automatically when a client first uses it.",
    )
    default_partitions: int = setting(
        1, "Number of partitions of an automatically created topic.", limits=(1, 10_000)
    )

    # Disk.
    max_memory_topic_bytes: int = setting(
        256 * MIB,
        "Maximum total size of all topics with `storage=memory`. Beyond it, producing "
        "to them fails with DISK_FULL.",
        limits=(MIB, 64 * GIB),
    )
    disk_reserve_bytes: int = setting(
        512 * MIB,
        "Free space [kept in reserve](health.md#the-disk-is-full) for retention, deletion and "
        "shutdown. With 0, a full disk can block those too. One inode per 16 KiB is also "
        "reserved, up to an eighth of all inodes.",
        limits=(0, 1024 * GIB),
    )
    disk_check_interval_ms: int = setting(
        1000, "Interval between checks of the free disk space.", limits=(10, 600_000)
    )
    disk_timeout_ms: int = setting(
        10_000,
        "A disk is [stalled](health.md#stalled-disks) when it has not answered for this long, or "
        "has needed over a fifth of it for every write.",
        limits=(3000, 86_400_000),
    )
    retention_check_interval_ms: int = setting(
        60_000,
        "Interval between checks for segments that retention can delete.",
        limits=(10, 86_400_000),
    )
    group_offsets_retention_ms: int = setting(
        0,
        "Delete a consumer group within 10 minutes once it has had no members for this long. At "
        "least 60000. With 0, idle groups [keep their offsets](groups.md#idle-groups).",
        limits=(0, 2**53),
    )
    max_open_files: int = setting(
        512, "Maximum number of log files to keep open at the same time.", limits=(16, 1_000_000)
    )
    sync_threads: int = setting(
        3, "Number of threads that flush log files to disk in parallel.", limits=(1, 64)
    )
    journal_bytes: int = setting(
        16 * MIB,
        "Size of the journal in which the small writes of all partitions are flushed together. "
        "Its records are also kept in memory. 0 turns it off; otherwise at least 65536.",
        limits=(0, 256 * MIB),
    )
    compaction_bytes_per_second: int = setting(
        32 * MIB,
        "Rate at which compaction reads segments, for all partitions together.",
        limits=(1024, 64 * GIB),
    )
    compaction_memory_bytes: int = setting(
        256 * MIB,
        "Memory for the keys of one compaction pass, at 200 bytes per key. More keys take "
        "several passes.",
        limits=(1024, 1024 * GIB),
    )
    scrub_bytes_per_second: int = setting(
        8 * MIB,
        "Rate at which closed segments are read in the background to detect corruption "
        "(scrubbing). 0 disables scrubbing.",
        limits=(0, 64 * GIB),
    )
    scrub_interval_ms: int = setting(
        604_800_000,
        "Interval between the starts of two scrubbing passes. A pass may take longer than this.",
        limits=(10, 2**53),
    )
    worker_threads: int = setting(
        4,
        "Number of threads for reading data that is not in the page cache, and for "
        "opening and removing partitions.",
        limits=(1, 64),
    )
    stop_timeout_ms: int = setting(
        20_000,
        "Time allowed for a clean shutdown. After that the shutdown is aborted, and 2 "
        "s later the process is killed.",
        limits=(100, 600_000),
    )

    def __post_init__(self) -> None:
        """Validate each setting and the rules between settings, or raise ConfigError."""
        for field in dataclasses.fields(self):
            check_field(field, getattr(self, field.name))
        if not self.data_dir:
            raise ConfigError(
                "data_dir is empty", hint="set it to a directory; use . for the current one"
            )
        if 0 < self.journal_bytes < MIN_JOURNAL_BYTES:
            raise ConfigError(
                f"journal_bytes = {self.journal_bytes} is too small",
                hint=f"use at least {MIN_JOURNAL_BYTES}, or 0 to turn the journal off",
            )
        if 0 < self.group_offsets_retention_ms < MIN_GROUP_RETENTION_MS:
            raise ConfigError(
                f"group_offsets_retention_ms = {self.group_offsets_retention_ms} is too short",
                hint=f"use at least {MIN_GROUP_RETENTION_MS}, or 0 to keep the offsets",
            )
        self._check_listener()
        self._check_cluster()
        metrics = self.metrics_endpoint
        if metrics and not (metrics.is_loopback or self.metrics_allow_remote or self.insecure):
            raise ConfigError(
                f"metrics_listen = {metrics} can be reached by other machines, and has no "
                "authentication",
                hint="set metrics_listen to 127.0.0.1:PORT, or metrics_allow_remote "
                "(--metrics-allow-remote) if only your monitoring can reach it",
            )
        self._check_kafka_listener()
        self._check_external_listeners()
        try:
            if self.object_store:
                parse_store_url(self.object_store)
        except ValueError as error:
            raise ConfigError(f"object_store is invalid: {error}", hint=URL_HINT) from None
        for name, other, reason in _AT_LEAST:
            if (value := getattr(self, name)) < (minimum := getattr(self, other)):
                raise ConfigError(
                    f"{name} = {value} is below {other} = {minimum}: {reason}",
                    hint=f"raise {name} or lower {other}",
                )

    @property
    def max_topic_batch_bytes(self) -> int:
        """The highest `max.message.bytes` that a topic may have."""
        session_bytes = min(self.max_session_bytes, self.max_session_outbound_bytes)
        return max(self.max_message_bytes, session_bytes // 2)

    @property
    def deletes_idle_groups(self) -> bool:
        """Whether `group_offsets_retention_ms` was set."""
        return self.group_offsets_retention_ms > 0

    @property
    def group_idle_ms(self) -> int:
        """The time without members after which a consumer group is idle."""
        return self.group_offsets_retention_ms or GROUP_IDLE_MS

    @property
    def is_local(self) -> bool:
        """Whether only clients on this machine can connect."""
        listeners = (
            self.listen_endpoint,
            self.external_listen_endpoint,
            self.kafka_listen_endpoint,
            self.kafka_external_listen_endpoint,
        )
        return all(one.is_loopback for one in listeners if one)

    @property
    def is_secured(self) -> bool:
        """Whether the client and peer listeners require keys."""
        return bool(self.broker_key) and self.require_keys

    @property
    def listen_endpoint(self) -> Endpoint:
        """The parsed `listen` address."""
        return parse_endpoint(self.listen, listener=True)

    @property
    def advertise_endpoint(self) -> Endpoint | None:
        """The parsed `advertise` address, or None if the bound address is to be advertised."""
        return parse_endpoint(self.advertise, listener=False) if self.advertise else None

    @property
    def metrics_endpoint(self) -> Endpoint | None:
        """The parsed `metrics_listen` address, or None if no metrics are served."""
        text = self.metrics_listen
        return _parse_address("metrics_listen", text, listener=True) if text else None

    @property
    def zookeeper_address(self) -> ZooKeeperAddress | None:
        """The parsed `zookeeper` connection string, or None for a standalone broker."""
        return parse_zookeeper(self.zookeeper) if self.zookeeper else None

    @property
    def peer_listen_endpoint(self) -> Endpoint:
        """The parsed `peer_listen` address, or its default. Port 0 means any free port."""
        if self.peer_listen:
            return parse_endpoint(self.peer_listen, listener=True)
        host, port = self.listen_endpoint
        return Endpoint(host, port + 1 if port else 0)

    def peer_endpoint(self, bound: Endpoint) -> Endpoint:
        """Return the address to advertise to brokers, given the peer listener's bound address."""
        if self.peer_advertise:
            return parse_endpoint(self.peer_advertise, listener=False)
        advertise = self.advertise_endpoint
        return Endpoint(advertise.host, bound.port) if advertise is not None else bound

    @property
    def kafka_listen_endpoint(self) -> Endpoint | None:
        """The parsed `kafka_listen` address, or None if there is no Kafka listener."""
        return parse_endpoint(self.kafka_listen, listener=True) if self.kafka_listen else None

    def kafka_endpoint(self, bound: Endpoint) -> Endpoint:
        """Return the address to advertise to Kafka clients, given the listener's bound address."""
        if self.kafka_advertise:
            return parse_endpoint(self.kafka_advertise, listener=False)
        advertise = self.advertise_endpoint
        return Endpoint(advertise.host, bound.port) if advertise and bound.is_wildcard else bound

    @property
    def external_listen_endpoint(self) -> Endpoint | None:
        """The parsed `external_listen` address, or None if there is no such listener."""
        text = self.external_listen
        return _parse_address("external_listen", text, listener=True) if text else None

    @property
    def kafka_external_listen_endpoint(self) -> Endpoint | None:
        """The parsed `kafka_external_listen` address, or None if there is no such listener."""
        text = self.kafka_external_listen
        return _parse_address("kafka_external_listen", text, listener=True) if text else None

    def rack_on(self, host_name: str) -> str:
        """Return `rack`. In a cluster it defaults to `host_name`, to spread replicas over hosts."""
        return self.rack or (host_name if self.zookeeper else "")

    def _check_listener(self) -> None:
        listen = _parse_address("listen", self.listen, listener=True)
        advertise = _parse_address("advertise", self.advertise or "unset:1", listener=False)
        if not (listen.is_loopback or self.is_secured or self.insecure):
            raise _insecure_listener_error("listen", str(listen))
        if listen.is_wildcard and not self.advertise:
            raise ConfigError(
                f"listen = {self.listen} is a wildcard address, which clients cannot connect to",
                hint=f"set advertise (--advertise HOST:{listen.port}) to this machine's name",
            )
        if advertise.is_wildcard:
            raise ConfigError(
                f"advertise = {self.advertise} is a wildcard address, which clients "
                "cannot connect to",
                hint="set advertise to this machine's name or address",
            )

    def _check_kafka_listener(self) -> None:
        if not self.kafka_listen:
            for name in (
                "kafka_advertise",
                "kafka_external_listen",
                "kafka_tls_certificate",
                "kafka_tls_key",
            ):
                if getattr(self, name):
                    raise ConfigError(
                        f"{name} is set but kafka_listen is not",
                        hint=f"set kafka_listen (--kafka-listen HOST:PORT), or remove {name}",
                    )
            return
        if bool(self.kafka_tls_certificate) != bool(self.kafka_tls_key):
            raise ConfigError(
                "only one of kafka_tls_certificate and kafka_tls_key is set",
                hint="set both or neither",
            )
        listen = _parse_address("kafka_listen", self.kafka_listen, listener=True)
        if self.kafka_advertise:
            _parse_address("kafka_advertise", self.kafka_advertise, listener=False)
        self._check_kafka_guards("kafka_listen", listen)
        if (advertised := self.kafka_endpoint(listen)).is_wildcard:
            raise ConfigError(
                f"the Kafka address {advertised} is a wildcard address, which clients cannot "
                "connect to",
                hint=f"set kafka_advertise (--kafka-advertise HOST:{advertised.port}) to this "
                "machine's name",
            )

    def _check_kafka_guards(self, name: str, listen: Endpoint) -> None:
        if not (listen.is_loopback or self.is_secured or self.insecure):
            raise _insecure_listener_error(name, str(listen))
        if not (listen.is_loopback or self.kafka_tls_key or self.insecure):
            raise ConfigError(
                f"{name} = {listen} can be reached by other machines, and has no encryption",
                hint="set kafka_tls_certificate and kafka_tls_key, or insecure (--insecure) if "
                "the network is trusted",
            )

    def _check_external_listeners(self) -> None:
        native = self.external_listen_endpoint
        kafka = self.kafka_external_listen_endpoint
        if native is not None:
            if not (native.is_loopback or self.is_secured or self.insecure):
                raise _insecure_listener_error("external_listen", str(native))
            if native.port and native.port == self.listen_endpoint.port:
                raise ConfigError(
                    f"external_listen = {native} has the same port as listen",
                    hint="use another port, because the port tells their clients apart",
                )
        if kafka is not None:
            self._check_kafka_guards("kafka_external_listen", kafka)
        _check_advertised("external", native, self.external_advertise)
        _check_advertised("kafka_external", kafka, self.kafka_external_advertise)

    def _check_cluster(self) -> None:
        """Validate the cluster settings. In standalone mode, peer addresses only have to parse."""
        try:
            address = self.zookeeper_address
        except ValueError as error:
            raise ConfigError(
                f"zookeeper: {error}", hint="for example zk1:2181,zk2:2181,zk3:2181/chroot"
            ) from error
        if self.peer_listen:
            _parse_address("peer_listen", self.peer_listen, listener=True)
        if self.peer_advertise:
            _parse_address("peer_advertise", self.peer_advertise, listener=False)
        certificate, key = self.zookeeper_tls_certificate, self.zookeeper_tls_key
        check_client_tls("zookeeper", self.zookeeper_tls_ca, certificate, key)
        if address is not None:
            if not self.broker_id:
                raise ConfigError(
                    "zookeeper is set but broker_id is not: each broker in a cluster "
                    "needs a permanent ID",
                    hint="set broker_id (--id N) to a number that is 1 or higher and unique "
                    "in the cluster",
                )
            self._check_peer_listener()
            self._check_credentials(address)
        elif self.adopt:
            raise ConfigError(
                "adopt is set but zookeeper is not: there is no cluster to bring the "
                "data directory into",
                hint="set zookeeper (--zookeeper HOST:PORT), or remove adopt",
            )
        elif self.broker_id:
            raise ConfigError(
                f"broker_id is {self.broker_id} but zookeeper is not set: the broker "
                "would run standalone, outside any cluster",
                hint="set zookeeper (--zookeeper HOST:PORT) to join a cluster, or remove "
                "broker_id (--id) to run standalone",
            )

    def _check_peer_listener(self) -> None:
        peer_listen, listen = self.peer_listen_endpoint, self.listen_endpoint
        advertised = self.peer_endpoint(peer_listen)
        if peer_listen.port > 65_535:
            raise ConfigError(
                f"listen = {self.listen} uses the highest port, so peer_listen cannot "
                "default to the next one",
                hint="set peer_listen (--peer-listen HOST:PORT)",
            )
        if peer_listen == listen and listen.port:
            raise ConfigError(
                f"peer_listen = {self.peer_listen} is the same address as listen",
                hint="use a different port for peer_listen",
            )
        if not (peer_listen.is_loopback or self.is_secured or self.insecure):
            raise _insecure_listener_error("peer_listen", str(peer_listen))
        if advertised.is_wildcard:
            raise ConfigError(
                f"the peer address {advertised} is a wildcard address, which other brokers "
                "cannot connect to",
                hint=f"set peer_advertise (--peer-advertise HOST:{advertised.port}) "
                "to this machine's "
                f"name",
            )

    def _check_credentials(self, address: ZooKeeperAddress) -> None:
        clear = self.zookeeper_auth_file and not self.zookeeper_tls_ca
        if clear and not address.is_loopback and not self.insecure:
            raise ConfigError(
                "the credentials in zookeeper_auth_file would be sent to "
                f"{address.hosts} in clear text",
                hint="set zookeeper_tls_ca, or insecure (--insecure) if the network is trusted",
            )


def _parse_address(name: str, text: str, *, listener: bool) -> Endpoint:
    try:
        return parse_endpoint(text, listener=listener)
    except ValueError as error:
        example = "127.0.0.1:5555" if listener else "broker1.example.org:5555"
        raise ConfigError(f"{name}: {error}", hint=f"for example {example}") from error


def _check_advertised(prefix: str, listen: Endpoint | None, advertise: str) -> None:
    """Raise ConfigError unless `<prefix>_listen` and `<prefix>_advertise` fit together."""
    name = f"{prefix}_advertise"
    flag = "--" + prefix.replace("_", "-")
    if advertise and listen is None:
        raise ConfigError(
            f"{name} is set but {prefix}_listen is not",
            hint=f"set {prefix}_listen ({flag}-listen HOST:PORT), or remove {name}",
        )
    advertised = _parse_address(name, advertise, listener=False) if advertise else listen
    if advertised is not None and advertised.is_wildcard:
        raise ConfigError(
            f"{advertised} is a wildcard address, which external clients cannot connect to",
            hint=f"set {name} ({flag}-advertise HOST:PORT) to the address that they use",
        )


def _insecure_listener_error(name: str, address: str) -> ConfigError:
    return ConfigError(
        f"{name} = {address} can be reached by other machines, and has no authentication",
        hint=f"require keys (ringlog keys init, then --broker-key), set {name} to 127.0.0.1:PORT, "
        "or insecure (--insecure) if the network is trusted",
    )


def setting_names() -> list[str]:
    """Return the names of all settings, in declaration order."""
    return [field.name for field in dataclasses.fields(BrokerConfig)]


def setting_types() -> Mapping[str, type]:
    """Return the type of each setting (`str`, `int` or `bool`), by name."""
    return {field.name: type_of(field) for field in dataclasses.fields(BrokerConfig)}


def check_client_tls(prefix: str, ca: str, certificate: str, key: str) -> None:
    """Raise ConfigError unless the three `<prefix>_tls_*` settings fit together."""
    if bool(certificate) != bool(key):
        given, missing = ("certificate", "key") if certificate else ("key", "certificate")
        raise ConfigError(
            f"{prefix}_tls_{given} is set but {prefix}_tls_{missing} is not",
            hint="set both or neither",
        )
    if certificate and not ca:
        raise ConfigError(
            f"{prefix}_tls_certificate is set but {prefix}_tls_ca is not, so TLS is disabled",
            hint=f"set {prefix}_tls_ca to the CA file that verifies ZooKeeper's certificate",
        )
