"""The parameters of a Raft simulation, drawn from its seed before the run starts.

Each seed selects the group sizes, the workload and a subset of the faults. This is swarm testing
(Groce et al., ISSTA 2012).

A run never combines log corruption with membership changes. A new voter that may not vote yet,
together with a corrupted one, could leave a group without a majority.
"""

import enum
import random
from dataclasses import dataclass

import msgspec

from ringlog.replication.state import RaftSettings
from ringlog.tools.simulator.raft.network import NetworkFaults

SETTINGS = RaftSettings(
    heartbeat_ms=150, quiet_heartbeat_ms=300, election_min_ms=600, election_max_ms=1_200,
    append_bytes=400, in_flight_bytes=1_000, grace_max_ms=0, probe_interval_ms=0,
)  # fmt: skip
LOAD_SETTINGS = msgspec.structs.replace(SETTINGS, grace_max_ms=1_200, probe_interval_ms=600)
PEER_BUDGET_BYTES = 2_400
NAMES = "abcdefg"


class Fault(enum.StrEnum):
    """The kinds of fault that are injected at random times."""

    CRASH = "crash"
    STOP = "stop in order"
    CUT = "cut"
    BLOCK = "block"
    PAUSE = "pause"
    FLUSH = "failed flush"
    FULL = "full disk"
    SLOW = "slow disk"
    WALL = "wall clock jump"
    TRANSFER = "transfer"
    CHANGE = "change of members"
    SEEK = "seek leadership"
    DAMAGE = "damage"


WEIGHTS = {
    "storm": {"crash": 6, "cut": 3, "transfer": 2, "change": 4, "pause": 1, "block": 1, "seek": 1},
    "members": {"crash": 3, "cut": 3, "change": 9, "transfer": 1},
    "disk": {"crash": 4, "flush": 3, "full": 3, "slow": 2, "stop": 2, "cut": 1, "change": 1},
    "links": {"cut": 6, "block": 4, "crash": 1, "transfer": 1, "change": 1},
    "clocks": {"pause": 5, "wall": 1, "slow": 2, "crash": 2, "cut": 2, "seek": 1},
    "quiet": {"crash": 1, "stop": 1, "transfer": 1, "change": 1},
    "damage": {"damage": 6, "block": 1, "crash": 1, "cut": 1, "transfer": 1},
}
"""The relative frequency of each kind of fault, by profile."""

PROFILES = (
    "storm", "storm", "storm", "members", "members", "disk", "links", "clocks", "quiet", "damage",
    "damage",
)  # fmt: skip


@dataclass(kw_only=True, slots=True)
class Plan:
    """The parameters of one run."""

    profile: str
    names: list[str]
    groups: list[list[str]]
    """The initial voters of each group."""
    weights: dict[Fault, int]
    fault_ms: int
    """The maximum time between two faults."""
    load_ms: int
    query_ms: int
    producers: int
    crash_inside: float
    """The probability that a crash happens during a disk call."""
    flips: bool
    deletes_records: bool
    min_voters: int
    """The minimum number of voters that a membership change must leave."""
    targeted_fault_chance: float
    """The probability of each targeted fault, such as a crash just after an election."""
    rates: list[float]
    """The speed of each node's monotonic clock, relative to simulated time."""
    segment_bytes: int
    retention_bytes: int
    network: NetworkFaults
    slow_disk: float
    sleeps: bool = False
    """Whether the nodes exchange broker heartbeats, so that idle groups sleep."""
    records_shutdown: bool = False
    """Whether a node records a clean shutdown, so that sole replicas resume their terms."""

    @property
    def has_equal_clocks(self) -> bool:
        """Whether all clocks run at the same rate, so that time limits can be checked."""
        return len(set(self.rates)) == 1


def draw(rng: random.Random, profile: str | None = None) -> Plan:
    """Draw a plan. `profile` is a key of `WEIGHTS`, or None to draw the profile too."""
    profile = profile or rng.choice(PROFILES)
    members = profile == "members"
    voters = rng.choice((2, 3, 3, 4) if members else (3, 3, 3, 4, 5))
    names = list(NAMES[: min(7, voters + rng.choice((1, 2) if members else (0, 1, 2)))])
    groups = [names[:voters]]
    groups += [
        sorted(rng.sample(names, rng.choice((1, 2, 3) if members else (1, 2, 3, 3))))
        for _ in range(rng.choice((0, 0, 0, 1, 2)))
    ]
    damage = profile == "damage"
    flips = damage or (not members and rng.random() < 0.4)
    weights = {
        Fault[kind.upper()]: weight
        for kind, weight in WEIGHTS[profile].items()
        if not (flips and kind == "change")
    }
    even = rng.random() < (0.2 if profile == "clocks" else 0.6)
    plan = Plan(
        profile=profile,
        names=names,
        groups=groups,
        weights={fault: w for fault, w in weights.items() if rng.random() < 0.85} or weights,
        fault_ms=rng.choice((700, 1_500) if damage else (300, 700, 1_500)),
        load_ms=rng.choice((10, 30) if damage else (30, 80, 250, 1_500)),
        query_ms=rng.choice((100, 400)),
        producers=rng.choice((1, 3, 5)),
        crash_inside=rng.choice((0.0, 0.3, 0.6)),
        flips=flips,
        deletes_records=rng.random() < 0.7,
        min_voters=2 if members else 3,
        targeted_fault_chance=rng.choice((0.3, 0.6) if members else (0.0, 0.3, 0.6)),
        rates=[1.0 if even else rng.uniform(0.5, 2.0) for _ in names],
        segment_bytes=rng.choice((400, 700, 2_000)),
        retention_bytes=-1 if damage else rng.choice((-1, -1, 3_000)),
        network=NetworkFaults(
            loss=rng.choice((0.0, 0.05, 0.15)),
            doubling=rng.choice((0.5, 1.0) if damage else (0.0, 0.1)),
            slow=rng.choice((0.3, 0.6) if damage else (0.02, 0.15)),
        ),
        slow_disk=rng.choice((0.2, 0.5) if damage else (0.02, 0.2)),
    )
    plan.sleeps = rng.random() > 0.8
    plan.records_shutdown = rng.random() < 0.5
    if plan.sleeps and not damage:
        plan.load_ms = plan.query_ms = rng.choice((700, 2_000))
    return plan
