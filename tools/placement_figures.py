"""Print the balance, move counts and running times of replica placement and reassignment plans.

Run `python -m ringlog.tools.placement_figures`. The output consists of Markdown tables. Everything
except the times is deterministic.
"""

import time
from collections import Counter
from collections.abc import Iterable, Sequence

from ringlog.registry.model import BrokerInfo, RegistryState, TopicInfo, TopicState
from ringlog.registry.placement.assign import place
from ringlog.registry.placement.planner import make_plan
from ringlog.registry.plan import Plan, PlanKind

SCENARIOS = (
    (3, 0, 100, 12),
    (10, 0, 100, 12),
    (10, 0, 1000, 1),
    (10, 5, 100, 12),
    (100, 0, 100, 120),
    (100, 0, 1, 100_000),
    (100, 10, 1, 100_000),
)
"""(brokers, racks, topics, partitions per topic). With 0 racks, each broker has its own rack."""

FACTOR = 3


def main() -> int:
    """Print the placement table and the reassignment table."""
    print(
        "| brokers | racks | topics x partitions | replicas max / mean | "
        "leaders max / mean | time |"
    )
    print("|---|---|---|---|---|---|")
    made = [(scenario, *_placed(*scenario)) for scenario in SCENARIOS]
    for (count, racks, topics, partitions), state, seconds in made:
        row = _balance(_rows(state), count)
        print(f"| {count} | {racks or count} | {topics} x {partitions} | {row} | {seconds:.2f} s |")
    print()
    print("| brokers | racks | topics x partitions | plan | moves | moves / even share | "
          "replicas max / mean | leaders max / mean | time |")  # fmt: skip
    print("|---|---|---|---|---|---|---|---|---|")
    for scenario, state, _ in made:
        for kind in (PlanKind.JOIN, PlanKind.DECOMMISSION):
            print(_plan_row(kind, scenario, state))
    return 0


def _brokers(count: int, racks: int) -> list[BrokerInfo]:
    return [
        BrokerInfo(number, f"host{number}:5555", rack=f"rack{number % (racks or count)}")
        for number in range(count)
    ]


def _placed(count: int, racks: int, topics: int, partitions: int) -> tuple[RegistryState, float]:
    brokers = _brokers(count, racks)
    started = time.perf_counter()
    made = {
        f"topic-{number}": TopicInfo(
            name=f"topic-{number}",
            topic_uuid=number.to_bytes(16, "big"),
            state=TopicState.ONLINE,
            config={},
            partitions=place(f"topic-{number}", partitions, FACTOR, brokers),
            created_ms=0,
        )
        for number in range(topics)
    }
    return RegistryState(1, made), time.perf_counter() - started


def _plan_row(kind: PlanKind, scenario: tuple[int, int, int, int], state: RegistryState) -> str:
    """Return the table row for adding one broker or for decommissioning broker 1."""
    before, racks, topics, partitions = scenario
    head = f"| {before} | {racks or before} | {topics} x {partitions} | {kind} |"
    if kind is PlanKind.DECOMMISSION and before <= FACTOR:
        return f"{head} refused: three replicas need three brokers | | | | |"
    joins = kind is PlanKind.JOIN
    brokers = _brokers(before + joins, racks)
    started = time.perf_counter()
    plan = make_plan(kind, before if joins else 1, -1, 0, state, brokers, "00", 0)
    seconds = time.perf_counter() - started
    after = before + 1 if joins else before - 1
    share = plan.replicas / (after if joins else before)
    row = _balance(_rows_after(plan, state), after)
    return f"{head} {len(plan.moves)} | {len(plan.moves) / share:.3f} | {row} | {seconds:.2f} s |"


def _rows(state: RegistryState) -> list[Sequence[int]]:
    return [row.replicas for topic in state.topics.values() for row in topic.partitions]


def _rows_after(plan: Plan, state: RegistryState) -> list[Sequence[int]]:
    moved = {(move.topic, move.partition): move.after for move in plan.moves}
    return [
        moved.get((topic.name, number), row.replicas)
        for topic in state.topics.values()
        for number, row in enumerate(topic.partitions)
    ]


def _balance(rows: Sequence[Sequence[int]], brokers: int) -> str:
    replicas = [broker for row in rows for broker in row]
    return f"{_peak(replicas, brokers)} | {_peak((row[0] for row in rows), brokers)}"


def _peak(held: Iterable[int], brokers: int) -> str:
    counts = Counter(held)
    return f"{max(counts.values()) * brokers / counts.total():.3f}"


if __name__ == "__main__":
    raise SystemExit(main())
