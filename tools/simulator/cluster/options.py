"""The parameters of a cluster simulation, drawn from its seed before the run starts.

Each seed selects a cluster size, a workload, latencies and a subset of the fault kinds. This is
swarm testing (Groce et al., ISSTA 2012). Disabling a kind of fault changes no other option. Disks
are corrupted or wiped only if every partition has at least three replicas.
"""

import random
from collections.abc import Collection
from typing import Any, Final

import msgspec

from ringlog.broker.runtime.flusher import MARKS_INTERVAL_S
from ringlog.storage.journal.format import MIN_JOURNAL_BYTES
from ringlog.tools.simulator.cluster.groups.group_options import GroupPlan, draw_group

FAULT_KINDS: Final = (
    "kill", "power-cut", "blackout", "crash-inside", "stop", "pause", "cut", "one-way", "clog",
    "drop", "slow-disk", "failed-flush", "full-disk", "flip", "wipe", "wall-clock",
    "registry-lag", "registry-away", "session-loss", "transfer", "client-cut", "delete-records",
    "churn", "move", "compact",
)  # fmt: skip
"""All kinds of fault, in the order in which they are drawn."""

MOVE: Final = "move"
"""The fault that creates, applies and cancels reassignment plans.

It is drawn from a separate generator, and adds a fourth broker to a cluster of three so that
replicas can move.
"""

COMPACTED_SEEDS: Final = range(5, 2**63, 8)
"""The seeds whose topics are compacted."""

BALANCED_SEEDS: Final = range(3, 2**63, 4)
"""The seeds in which brokers stay down for long enough that the balancer replaces them."""

DELAYED_MARKS_SEEDS: Final = range(2, 2**63, 3)
"""The seeds in which rounds share a flush of the durable marks, as they do in a busy broker."""

NO_JOURNAL_SEEDS: Final = range(4, 2**63, 5)

RACK_SEEDS: Final = range(10_000, 2**63, 7)
"""The seeds in which each broker has a rack, and readers and group members name one of those."""

LOST_PULSE_SEEDS: Final = range(20_000, 2**63, 3)
"""The seeds in which clients miss some pulses of their held fetches, until the faults end."""
LOST_PULSE_SHARE: Final = 0.4

HELD_GROUP_SEEDS: Final = range(20_000, 2**63, 2)
"""The seeds in which group members' fetches wait long enough to be held, as readers' always do."""

OUTAGES: Final = ("link", "one-way-link", "one-way-broker", "all-links", "hung-disks")
OUTAGE_SEEDS: Final = range(10, 2**63, 11)
"""The seeds that also hold one of the `OUTAGES` for a long time, if they have several brokers."""

BAD_DISKS: Final = ("one-hung-disk", "one-slow-disk", "one-full-disk")
BAD_DISK_SEEDS: Final = range(6, 2**63, 11)
"""The seeds whose outage is one of the `BAD_DISKS`, during which all work must finish."""

DAMAGE: Final = frozenset({"flip", "wipe"})

SETTINGS: Final = {
    "retention_check_interval_ms": 3_000,
    "digest_interval_ms": 2_000,
    "leader_balance_interval_ms": 3_000,
}
"""Broker settings that make periodic work happen within a short run."""


class Topic(msgspec.Struct, frozen=True):
    """A topic that the clients use throughout the run."""

    name: str
    partitions: int
    replication_factor: int
    config: dict[str, str]


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters of one run. All durations are in simulated time."""

    brokers: int
    topics: tuple[Topic, ...]
    producers: int
    consumers: int
    send_ms: int
    """The mean time between two sends of a producer."""
    value_bytes: int
    acks: int
    latency_us: int
    """The minimum latency of a message, and also the mean of the random delay added to it."""
    sync_us: int
    """The mean duration of a flush."""
    clock_rates: tuple[int, ...]
    """The speed of each broker's monotonic clock, in milliseconds per simulated second."""
    ends_dark: bool
    """Whether all brokers lose power simultaneously at the end of the run."""
    troubles: dict[str, int]
    """The enabled kinds of fault, each with its mean interval in milliseconds."""
    group: GroupPlan | None = None
    """The consumer group that reads the topics, or None."""
    is_compacted: bool = False
    """Whether the topics are compacted, and the producers overwrite and delete keys."""
    outage: str = ""
    """The lasting fault that follows the recovery from the others, or empty."""
    marks_us: int = 0
    """The shortest time between two flushes of a broker's durable marks."""
    journal_bytes: int = 2 * MIN_JOURNAL_BYTES
    max_down_us: int = 2_500_000
    """The longest time from a broker's exit to its restart."""
    settings: dict[str, Any] = msgspec.field(default_factory=lambda: dict(SETTINGS))
    """The broker settings that differ from their defaults."""


def draw_options(seed: int, without: Collection[str] = ()) -> Options:
    """Return the options for a seed, with the fault kinds in `without` disabled."""
    rng = random.Random(f"options {seed}")  # noqa: S311  a simulation must be repeatable
    brokers = rng.choice((1, 3, 3, 3, 5))
    topics = tuple(_topic(rng, number, brokers) for number in range(rng.choice((1, 1, 2))))
    is_hostile = rng.random() < 0.9
    troubles = {}
    for kind in FAULT_KINDS[:-2]:
        is_on, mean_ms = rng.random() < 0.4, rng.choice((700, 2_000, 5_000, 12_000))
        if is_on and is_hostile:
            troubles[kind] = mean_ms
    moves = random.Random(f"moves {seed}")  # noqa: S311  must be repeatable
    if brokers > 1 and is_hostile and moves.random() < 0.5:
        troubles[MOVE] = moves.choice((1_500, 4_000, 10_000))
    if min(topic.replication_factor for topic in topics) < 3:
        troubles = {kind: ms for kind, ms in troubles.items() if kind not in DAMAGE}
    options = Options(
        brokers=brokers,
        topics=topics,
        producers=rng.choice((1, 2, 3)),
        consumers=rng.choice((0, 1, 1, 2)),
        send_ms=rng.choice((4, 15, 60, 250)),
        value_bytes=rng.choice((0, 30, 200, 700)),
        acks=rng.choice((-1, -1, -1, 1)),
        latency_us=rng.choice((100, 500, 3_000)),
        sync_us=rng.choice((300, 2_000, 10_000)),
        clock_rates=tuple(_rate(rng) for _ in range(brokers)),
        ends_dark=rng.random() < 0.5,
        troubles=troubles,
        group=draw_group(seed),
        journal_bytes=0 if seed in NO_JOURNAL_SEEDS else 2 * MIN_JOURNAL_BYTES,
        outage=_outage(seed) if brokers > 1 else "",
    )
    if options.acks == 1 and random.Random(f"acks {seed}").random() < 0.4:  # noqa: S311  must be repeatable
        options = msgspec.structs.replace(options, acks=0)
    if (MOVE in troubles or seed in BALANCED_SEEDS) and brokers == 3:
        rates = (*options.clock_rates, _rate(moves))
        options = msgspec.structs.replace(options, brokers=4, clock_rates=rates)
    if seed in BALANCED_SEEDS:
        settings = SETTINGS | {"auto_balance": "full", "heal_after_ms": 1_000}
        options = msgspec.structs.replace(options, settings=settings, max_down_us=12_000_000)
    if seed in DELAYED_MARKS_SEEDS:
        options = msgspec.structs.replace(options, marks_us=int(MARKS_INTERVAL_S * 1_000_000))
    if seed in COMPACTED_SEEDS:
        options = _compacted(options, random.Random(f"compaction {seed}"))  # noqa: S311  must be repeatable
    left = {kind: ms for kind, ms in options.troubles.items() if kind not in without}
    return msgspec.structs.replace(options, troubles=left)


def _outage(seed: int) -> str:
    if seed in BAD_DISK_SEEDS:
        return BAD_DISKS[seed % len(BAD_DISKS)]
    return OUTAGES[seed % len(OUTAGES)] if seed in OUTAGE_SEEDS else ""


def _topic(rng: random.Random, number: int, brokers: int) -> Topic:
    maximum = min(3, brokers)
    factor = maximum if rng.random() < 0.75 else rng.randint(1, maximum)
    partitions = rng.choice((1, 1, 2, 4))
    config = {"segment.bytes": str(rng.choice((200, 700, 4_096))), "retention.ms": "-1"}
    if rng.random() < 0.25:
        config["retention.bytes"] = str(rng.choice((2_000, 20_000)))
    return Topic(f"t{number}", partitions, factor, config)


def _compacted(options: Options, rng: random.Random) -> Options:
    config = {
        "cleanup.policy": rng.choice(("compact", "compact", "compact,delete")),
        "delete.retention.ms": rng.choice(("0", "0", "2000")),
        "min.cleanable.dirty.ratio": rng.choice(("0", "0.5")),
    }
    if options.group is not None:
        # A fetch ends with its segment, and members join only the batches of one fetch.
        config["segment.bytes"] = "4096"
    topics = tuple(
        msgspec.structs.replace(topic, config=topic.config | config) for topic in options.topics
    )
    troubles = options.troubles | {"compact": rng.choice((200, 700, 3_000))}
    return msgspec.structs.replace(options, topics=topics, troubles=troubles, is_compacted=True)


def _rate(rng: random.Random) -> int:
    return 1_000 if rng.random() < 0.5 else rng.randint(500, 2_000)
