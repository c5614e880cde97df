"""Every record is processed while members are killed, stopped and paused, and a broker restarts."""

import json
import random
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from ringlog.client.group_info import GroupInfo, GroupProgress
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.cluster.steady_load import SteadyLoad
from tests.cluster.working_member import Worker
from tests.fixtures.replicated_cluster import BROKERS, make_topic, wait_until_in_sync
from tests.fixtures.seeds import seeds
from tests.fixtures.waiting import until

PARTITIONS = 12
MEMBERS = 6
SPARES = 2
RUN_S = 60.0
SESSION_MS = 2_000
WAIT_TIMEOUT_S = 600.0
"""Long, because a dead member's suspect records may be redelivered singly, at two commits each."""


class Storm:
    """Six group members that are repeatedly killed, stopped or paused."""

    def __init__(self, rng: random.Random, start: Callable[[], Worker]) -> None:
        self._rng = rng
        self._start = start
        self.counts: Counter[str] = Counter()
        self.all_workers = [start() for _ in range(MEMBERS)]
        self._present = list(self.all_workers)
        self._spares = [start() for _ in range(SPARES)]
        """Processes started in advance, so that a replacement can join without start-up delay."""
        for worker in self._present:
            worker.join()

    def disrupt_member(self) -> None:
        """Kill, stop or pause a random member. A killed or stopped member is replaced."""
        place = self._rng.randrange(MEMBERS)
        worker = self._present[place]
        fate = self._rng.choice(("kill", "kill", "stop", "pause"))
        self.counts[fate] += 1
        if fate == "pause":
            worker.pause()
            time.sleep(self._rng.uniform(0.1, 3 * SESSION_MS / 1000))
            worker.resume()
            return
        if fate == "kill":
            worker.kill()
        else:
            worker.stop()
        fresh = self._present[place] = self._spares.pop(0)
        self._spares.append(self._start())
        self.all_workers.append(fresh)
        fresh.join()

    def end(self) -> None:
        """Stop all members cleanly."""
        for worker in self._present:
            worker.stop()


def await_committed(
    cluster: LocalCluster, group_id: str, ends: list[int]
) -> tuple[GroupProgress, ...]:
    """Wait until the group has committed the offsets `ends`, and return its partition progress."""
    found: list[GroupInfo] = []

    def is_through() -> bool:
        with cluster.admin() as admin:
            found[:] = [admin.describe_group(group_id)]
        return [row.committed for row in found[0].partitions] == ends

    try:
        until(is_through, timeout_s=WAIT_TIMEOUT_S)
    except AssertionError as error:
        error.add_note(f"wanted {ends}, found {found}")
        raise
    return found[0].partitions


@seeds()
def test_every_record_is_processed_despite_member_and_broker_failures(
    cluster: LocalCluster, tmp_path: Path, seed: int
) -> None:
    rng = random.Random(seed)
    topic = group_id = f"storm-{seed}"
    make_topic(cluster, topic, PARTITIONS)
    victim, dies_s = rng.choice(BROKERS), rng.uniform(10, RUN_S / 2)
    returns_s = dies_s + rng.uniform(5, 15)

    with ExitStack() as stack:

        def start() -> Worker:
            path = tmp_path / f"{time.monotonic_ns()}"
            worker = Worker(path, topic, group_id, cluster.addresses, session_ms=SESSION_MS)
            stack.callback(worker.kill)
            return worker

        storm = Storm(rng, start)
        with SteadyLoad(cluster.addresses, topic, PARTITIONS) as load:
            began_s = time.monotonic()
            while (now_s := time.monotonic() - began_s) < RUN_S:
                if now_s >= dies_s:
                    cluster.kill_broker(victim)
                    dies_s = 2 * RUN_S
                if now_s >= returns_s:
                    cluster.start_broker(victim)
                    returns_s = 2 * RUN_S
                time.sleep(rng.uniform(0, 2))
                storm.disrupt_member()
        ended_s = time.monotonic()

        wanted_ends = [load.rounds] * PARTITIONS
        rows = await_committed(cluster, group_id, wanted_ends)
        caught_up_s = time.monotonic() - ended_s
        storm.end()
    done = Counter(
        (row.partition, row.offset) for worker in storm.all_workers for row in worker.processed()
    )
    wanted = {(number, offset) for number in range(PARTITIONS) for offset in range(load.rounds)}
    row = {
        "seed": seed,
        **storm.counts,
        "records": len(wanted),
        "twice or more": sum(count > 1 for count in done.values()),
        "caught up after s": round(caught_up_s, 1),
    }
    sys.stdout.write(json.dumps(row) + "\n")
    assert wanted == done.keys(), sorted(wanted - done.keys())[:10]
    assert [(row.parked, row.lost) for row in rows] == [(0, 0)] * PARTITIONS
    wait_until_in_sync(cluster, topic)
