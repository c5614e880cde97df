"""A group of 1,000 members on 1,000 partitions reaches a stable assignment."""

import itertools
import json
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack

import pytest

from ringlog.tools.bench.process_usage import usage_of
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.cluster.crowd_of_members import MemberProcess
from tests.fixtures import cluster_queries as ask
from tests.fixtures.replicated_cluster import make_topic, replicated_world

MEMBERS = 1_000
"""The number of members, and also of partitions."""
PROCESSES = 4
POLL_INTERVAL_S = 0.25
STABLE_S = 3.0
"""How long the assignment must stay unchanged to count as stable."""
TARGET_S = 10.0
"""The assignment must be complete this soon after the last member has joined."""
WAIT_TIMEOUT_S = 240.0


def join_at_once(crowds: Sequence[MemberProcess], members: int) -> int:
    """Join all members concurrently, and return the monotonic time in ns of the last join."""
    for number, crowd in enumerate(crowds):
        crowd.start_joining(len(range(number, members, len(crowds))))
    return max(crowd.joined_ns() for crowd in crowds)


def join_one_by_one(crowds: Sequence[MemberProcess], members: int) -> int:
    """Join the members sequentially, and return the monotonic time in ns of the last join."""
    joined_ns = 0
    for crowd in itertools.islice(itertools.cycle(crowds), members):
        crowd.start_joining(1)
        joined_ns = crowd.joined_ns()
    return joined_ns


def wait_until_stable(crowds: Sequence[MemberProcess], members: int) -> int:
    """Wait until each member has owned exactly one distinct partition for `STABLE_S`.

    Returns:
        The monotonic time of the last assignment change, in nanoseconds.
    """
    pause = threading.Event()
    end_s = time.monotonic() + WAIT_TIMEOUT_S
    while True:
        snapshots = [crowd.assignments() for crowd in crowds]
        held = [partitions for sight in snapshots for partitions in sight.partitions]
        changed_ns = max(sight.changed_ns for sight in snapshots)
        is_whole = sorted(held) == [[number] for number in range(members)]
        if is_whole and time.monotonic_ns() - changed_ns > STABLE_S * 1e9:
            return changed_ns
        owned = [number for partitions in held for number in partitions]
        assert time.monotonic() < end_s, (
            f"{len(set(owned))} partitions are owned, {len(owned) - len(set(owned))} by two; "
            f"{held.count([])} members have none"
        )
        pause.wait(POLL_INTERVAL_S)


def cpu_time_s(pids: Sequence[int]) -> float:
    """Return the total CPU time of these processes, in seconds."""
    return sum(usage_of(pid).cpu_s for pid in pids)


def terms(cluster: LocalCluster, topic: str) -> int:
    """Return the sum of a topic's leader epochs, which grows with each election."""
    return sum(row.leader_epoch for row in ask.wait_for_leaders(cluster.addresses[0], topic))


@pytest.fixture
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """A cluster with a raised connection limit, because each member has its own connections.

    Each test gets a new cluster, since the previous test's idle partitions would use a third of a
    core.
    """
    folder = tmp_path_factory.mktemp("crowd")
    with (
        replicated_world(folder, RINGLOG_MAX_CONNECTIONS=str(3 * MEMBERS)) as world,
        world.all_running() as running,
    ):
        yield running


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("join", [join_at_once, join_one_by_one])
def test_large_group_reaches_stable_assignment(
    cluster: LocalCluster, join: Callable[[Sequence[MemberProcess], int], int]
) -> None:
    name = join.__name__
    make_topic(cluster, name, MEMBERS)
    brokers = [broker.pid for broker in cluster.brokers]
    with ExitStack() as stack:
        crowds = [
            stack.enter_context(MemberProcess(name, name, cluster.addresses))
            for _ in range(PROCESSES)
        ]
        members = [crowd.pid for crowd in crowds]
        terms_before = terms(cluster, name)
        began_ns, began_s = time.monotonic_ns(), (cpu_time_s(brokers), cpu_time_s(members))
        joined_ns = join(crowds, MEMBERS)
        stable_ns = wait_until_stable(crowds, MEMBERS)
        row = {
            "join method": name,
            "members": MEMBERS,
            "joined after s": round((joined_ns - began_ns) / 1e9, 1),
            "stable after last join s": round((stable_ns - joined_ns) / 1e9, 1),
            "broker CPU s": round(cpu_time_s(brokers) - began_s[0], 1),
            "member CPU s": round(cpu_time_s(members) - began_s[1], 1),
            "elections": terms(cluster, name) - terms_before,
            "load": round(os.getloadavg()[0]),
        }
        with cluster.admin() as admin:
            group = admin.describe_group(name)
    sys.stdout.write(json.dumps(row) + "\n")
    owned = sorted([one.partition for one in member.partitions] for member in group.members)
    assert owned == [[number] for number in range(MEMBERS)]
    assert (stable_ns - joined_ns) / 1e9 <= TARGET_S
