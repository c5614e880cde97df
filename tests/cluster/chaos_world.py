"""A cluster under load that scenarios trouble: who leads, what is cut, how all of it is healed."""

import random
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from ringlog.client import Admin
from ringlog.client.errors import RinglogError
from ringlog.tools.launch.broker_process import PROGRAM
from ringlog.tools.launch.local_cluster import LocalCluster
from ringlog.tools.launch.ports import HOST
from ringlog.tools.soak.soak import Part
from tests.cluster import troubled_broker
from tests.cluster.network_lab import HUB, NetworkLab, run
from tests.cluster.troubled_broker import Troubles
from tests.fixtures.clusters import (
    SHORT_SESSION,
    await_whole,
    create_topic,
    go_on_without_zookeeper,
)
from tests.fixtures.zookeeper import ZooKeeperProcess

BROKERS = (1, 2, 3)
TOPIC = "chaos"
PARTITIONS = 6
RECOVERS_S = 60.0
"""Longest time until each partition serves again once all is healed."""
DISK_BYTES = 160 << 20
RESERVE_BYTES = 48 << 20

SETTINGS = {
    **SHORT_SESSION,
    "RINGLOG_DISK_RESERVE_BYTES": str(RESERVE_BYTES),
    "RINGLOG_DISK_CHECK_INTERVAL_MS": "100",
}


@dataclass
class ChaosWorld:
    """Three brokers, their ZooKeeper and, in a sandbox, the network between them."""

    zookeeper: ZooKeeperProcess
    cluster: LocalCluster
    rng: random.Random
    lab: NetworkLab | None = None
    part: Part | None = None
    """Whose records are judged; a scenario runs inside it."""
    drained: int = 0
    """The broker that a plan has emptied; 0: none."""
    recovered_s: float = 0.0
    """The longest time that this took."""

    @property
    def brokers(self) -> tuple[int, ...]:
        """Their ids."""
        return tuple(broker.place.broker_id for broker in self.cluster.brokers)

    @property
    def network(self) -> NetworkLab:
        """The lab; scenarios that need it run in a sandbox only."""
        assert self.lab is not None, "no sandbox"
        return self.lab

    def leader(self) -> int:
        """Who leads the most partitions, as somebody tells soon; else any broker."""
        try:
            with Admin(self.cluster.addresses, request_timeout_ms=2_000) as admin:
                rows = admin.describe_topic(TOPIC).partitions
        except RinglogError:
            return self.rng.choice(self.brokers)
        found = Counter(row.leader for row in rows if row.leader in self.brokers)
        return found.most_common(1)[0][0] if found else self.rng.choice(self.brokers)

    def follower(self) -> int:
        """Who does not lead the most."""
        return self.others(self.leader())[0]

    def others(self, broker_id: int) -> list[int]:
        """All but one, in any order."""
        found = [one for one in self.brokers if one != broker_id]
        self.rng.shuffle(found)
        return found

    def note(self, text: str) -> None:
        """A line of the history, for whoever reads it."""
        assert self.part is not None, "inside a part"
        self.part.producers[0].client.journal.add("note", text)

    def wait(self, low_s: float, high_s: float) -> None:
        """Let time pass: a fault lasts so long."""
        time.sleep(self.rng.uniform(low_s, high_s))

    def trouble(self, broker_id: int, troubles: Troubles) -> None:
        """Clock and flushes of one broker from now on."""
        troubled_broker.write(troubles_path(self.cluster.folder, broker_id), troubles)

    def heal(self) -> None:
        """Undo everything, and wait until each partition takes new records."""
        if self.lab is not None:
            self.lab.heal()
        if not self.zookeeper.is_running:
            self.zookeeper.start()
        for broker_id in self.brokers:
            self.cluster.resume_broker(broker_id)
            self.trouble(broker_id, Troubles())
            filler(self.cluster.folder, broker_id).unlink(missing_ok=True)
        self.cluster.start()
        self._await_service()

    def _await_service(self) -> None:
        assert self.part is not None, "inside a part"
        healed_s = time.monotonic()
        while not self.part.serves_since(healed_s):
            waited_s = time.monotonic() - healed_s
            assert waited_s < RECOVERS_S, f"all is healed; no service for {RECOVERS_S} s"
            time.sleep(0.02)
        self.recovered_s = max(self.recovered_s, time.monotonic() - healed_s)


def troubles_path(folder: Path, broker_id: int) -> Path:
    """File that tells a broker of its troubles."""
    return folder / f"broker-{broker_id}.troubles"


def programs_of(folder: Path, brokers: Sequence[int] = BROKERS) -> dict[int, tuple[str, ...]]:
    """What runs each broker so that it can be troubled."""
    program = (PROGRAM[0], "-P", troubled_broker.__file__)
    return {number: (*program, str(troubles_path(folder, number))) for number in brokers}


def filler(folder: Path, broker_id: int) -> Path:
    """File that takes a broker's disk space away."""
    return folder / f"broker-{broker_id}" / "somebody-elses.bytes"


@contextmanager
def chaos_world(
    folder: Path, rng: random.Random, *, is_sandbox: bool, count: int = len(BROKERS)
) -> Iterator[ChaosWorld]:
    """So many brokers, with a topic of three replicas. In a sandbox each has a host and a disk."""
    ids = tuple(range(1, count + 1))
    with ExitStack() as stack:
        lab = stack.enter_context(NetworkLab(ids)) if is_sandbox else None
        brokers = folder / "brokers"
        brokers.mkdir(parents=True)
        hosts, programs = {}, programs_of(brokers, ids)
        if lab is not None:
            for broker_id in ids:
                hosts[broker_id] = lab.address(broker_id)
                programs[broker_id] = (*lab.enter(broker_id), *programs[broker_id])
                _mount_disk(brokers / f"broker-{broker_id}")
        server = ZooKeeperProcess(folder / "zookeeper", host=HOST if lab is None else HUB)
        zookeeper = stack.enter_context(server)
        cluster = LocalCluster(
            brokers,
            zookeeper.address,
            hosts=hosts,
            programs=programs,
            brokers=count,
            settings=SETTINGS,
            options=() if lab is None else ("--insecure",),
        )
        stack.enter_context(cluster)
        await_whole(cluster)
        go_on_without_zookeeper(cluster)
        create_topic(cluster, TOPIC, PARTITIONS, len(BROKERS))
        yield ChaosWorld(zookeeper, cluster, rng, lab)


def _mount_disk(path: Path) -> None:
    path.mkdir()
    run("mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES},mode=0700", "tmpfs", str(path))
