"""A rebalance does not pause the partitions that stay with their member."""

import itertools
import json
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest

from ringlog.tools.launch.local_cluster import LocalCluster
from tests.cluster.steady_load import SteadyLoad
from tests.cluster.working_member import ProcessedRecord, Worker
from tests.fixtures.replicated_cluster import make_topic
from tests.fixtures.waiting import until

PARTITIONS = 12
MEMBERS = 6
JOINS = 10
WINDOW_S = 10.0
"""The length of the measurement before a join, and of the one after it."""
SESSION_MS = 10_000
WAIT_TIMEOUT_S = 120.0


class Join(NamedTuple):
    """The measurements from one join of a seventh member."""

    first_record_ms: float
    """The time from the join command until the new member processes its first record."""
    before_ms: list[float]
    """The gaps between records, before the join, in the partitions that did not move."""
    after_ms: list[float]


def gaps_ms(
    rows: list[ProcessedRecord], partitions: set[int], begin_ns: int, end_ns: int
) -> Iterator[float]:
    """Yield the gaps between consecutive records of each partition that end in the time range."""
    for number in partitions:
        times = sorted(row.at_ns for row in rows if row.partition == number)
        for earlier, later in itertools.pairwise(times):
            if begin_ns <= later < end_ns:
                yield (later - earlier) / 1e6


def p999(values: list[float]) -> float:
    return sorted(values)[int(len(values) * 0.999)]


def measure_join(others: list[Worker], seventh: Worker) -> Join:
    """Add a member, measure the gaps before and after it joins, and stop it again."""
    time.sleep(WINDOW_S)
    seventh.join()  # waits for interpreter start-up, which is not measured
    joined_ns = time.monotonic_ns()
    until(seventh.processed, timeout_s=WAIT_TIMEOUT_S)
    time.sleep(WINDOW_S)
    ended_ns = time.monotonic_ns()
    taken = seventh.processed()
    seventh.stop()
    moved = {row.partition for row in taken}
    rows = [row for worker in others for row in worker.processed()]
    stayed = set(range(PARTITIONS)) - moved
    window_ns = int(WINDOW_S * 1e9)
    return Join(
        (taken[0].at_ns - joined_ns) / 1e6,
        list(gaps_ms(rows, stayed, joined_ns - window_ns, joined_ns)),
        list(gaps_ms(rows, stayed, joined_ns, ended_ns)),
    )


@pytest.mark.long
@pytest.mark.timeout(1_200)
def test_joining_member_does_not_pause_the_others(cluster: LocalCluster, tmp_path: Path) -> None:
    make_topic(cluster, "seventh", PARTITIONS)
    with ExitStack() as stack:

        def start(name: str) -> Worker:
            path = tmp_path / name
            worker = Worker(path, "seventh", "seventh", cluster.addresses, session_ms=SESSION_MS)
            stack.callback(worker.kill)
            return worker

        others = [start(f"other-{number}") for number in range(MEMBERS)]
        for worker in others:
            worker.join()
        with SteadyLoad(cluster.addresses, "seventh", PARTITIONS):
            until(lambda: all(worker.processed() for worker in others), timeout_s=WAIT_TIMEOUT_S)
            joins = [measure_join(others, start(f"join-{number}")) for number in range(JOINS)]
        for worker in others:
            worker.stop()
    before = p999([gap for join in joins for gap in join.before_ms])
    after = p999([gap for join in joins for gap in join.after_ms])
    row = {
        "first record after ms": [round(join.first_record_ms) for join in joins],
        "p99.9 gap before ms": round(before, 1),
        "p99.9 gap after ms": round(after, 1),
        "gaps before": sum(len(join.before_ms) for join in joins),
        "gaps after": sum(len(join.after_ms) for join in joins),
    }
    sys.stdout.write(json.dumps(row) + "\n")
    assert after <= 1.5 * before
