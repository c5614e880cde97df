"""The cluster that chaos scenarios run against, with methods to inject faults and heal them."""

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
from ringlog.tools.soak.soak import Phase
from tests.cluster import faulty_broker
from tests.cluster.faulty_broker import BrokerFaults
from tests.cluster.network_lab import HUB, NetworkLab, run
from tests.fixtures.clusters import (
    SHORT_SESSION,
    allow_start_without_zookeeper,
    create_topic,
    wait_for_brokers,
)
from tests.fixtures.zookeeper import ZooKeeperProcess

BROKERS = (1, 2, 3)
TOPIC = "chaos"
PARTITIONS = 6
RECOVERY_TIMEOUT_S = 60.0
"""The time allowed for every partition to accept records again after healing."""
DISK_BYTES = 160 << 20
RESERVE_BYTES = 48 << 20

SETTINGS = {
    **SHORT_SESSION,
    "RINGLOG_DISK_RESERVE_BYTES": str(RESERVE_BYTES),
    "RINGLOG_DISK_CHECK_INTERVAL_MS": "100",
    "RINGLOG_ALLOW_DATA_IN_MEMORY": "true",
}


@dataclass
class ChaosWorld:
    """The brokers, their ZooKeeper and, in a sandbox, the virtual network between them."""

    zookeeper: ZooKeeperProcess
    cluster: LocalCluster
    rng: random.Random
    lab: NetworkLab | None = None
    phase: Phase | None = None
    """The running phase of the soak workload."""
    drained: int = 0
    """The id of the decommissioned broker, or 0 if there is none."""
    recovered_s: float = 0.0
    """The longest recovery time so far."""

    @property
    def brokers(self) -> tuple[int, ...]:
        """The broker ids."""
        return tuple(broker.place.broker_id for broker in self.cluster.brokers)

    @property
    def network(self) -> NetworkLab:
        """The virtual network, which exists only in a sandbox."""
        assert self.lab is not None, "no sandbox"
        return self.lab

    def leader(self) -> int:
        """Return the broker that leads the most partitions, or a random one if unknown."""
        try:
            with Admin(self.cluster.addresses, request_timeout_ms=2_000) as admin:
                rows = admin.describe_topic(TOPIC).partitions
        except RinglogError:
            return self.rng.choice(self.brokers)
        found = Counter(row.leader for row in rows if row.leader in self.brokers)
        return found.most_common(1)[0][0] if found else self.rng.choice(self.brokers)

    def follower(self) -> int:
        """Return a random broker other than `leader()`."""
        return self.others(self.leader())[0]

    def others(self, broker_id: int) -> list[int]:
        """Return the ids of all other brokers, in random order."""
        found = [one for one in self.brokers if one != broker_id]
        self.rng.shuffle(found)
        return found

    def note(self, text: str) -> None:
        """Add a note to the history file, to help with debugging."""
        assert self.phase is not None, "inside a part"
        self.phase.producers[0].client.journal.add("note", text)

    def wait(self, low_s: float, high_s: float) -> None:
        """Sleep for a random time between `low_s` and `high_s` seconds."""
        time.sleep(self.rng.uniform(low_s, high_s))

    def set_faults(self, broker_id: int, faults: BrokerFaults) -> None:
        """Set a broker's clock and flush faults, replacing the previous ones."""
        faulty_broker.write(faults_path(self.cluster.folder, broker_id), faults)

    def heal(self) -> None:
        """Remove all faults, and wait until every partition accepts new records."""
        if self.lab is not None:
            self.lab.heal()
        if not self.zookeeper.is_running:
            self.zookeeper.start()
        for broker_id in self.brokers:
            self.cluster.resume_broker(broker_id)
            self.set_faults(broker_id, BrokerFaults())
            filler_path(self.cluster.folder, broker_id).unlink(missing_ok=True)
        self.cluster.start()
        self._await_service()

    def _await_service(self) -> None:
        assert self.phase is not None, "inside a part"
        healed_s = time.monotonic()
        while not self.phase.all_partitions_acked_since(healed_s):
            waited_s = time.monotonic() - healed_s
            assert waited_s < RECOVERY_TIMEOUT_S, (
                f"all is healed; no service for {RECOVERY_TIMEOUT_S} s"
            )
            time.sleep(0.02)
        self.recovered_s = max(self.recovered_s, time.monotonic() - healed_s)


def faults_path(folder: Path, broker_id: int) -> Path:
    """Return the path of the file from which a broker reads its injected faults."""
    return folder / f"broker-{broker_id}.troubles"


def broker_commands(folder: Path, brokers: Sequence[int] = BROKERS) -> dict[int, tuple[str, ...]]:
    """Return, by broker id, the command that starts the broker with fault injection."""
    program = (PROGRAM[0], "-P", faulty_broker.__file__)
    return {number: (*program, str(faults_path(folder, number))) for number in brokers}


def filler_path(folder: Path, broker_id: int) -> Path:
    """Return the path of the file that is used to fill a broker's disk."""
    return folder / f"broker-{broker_id}" / "somebody-elses.bytes"


@contextmanager
def chaos_world(
    folder: Path, rng: random.Random, *, is_sandbox: bool, count: int = len(BROKERS)
) -> Iterator[ChaosWorld]:
    """Start `count` brokers and create a topic with three replicas.

    In a sandbox, each broker gets its own network namespace and a small tmpfs disk.
    """
    ids = tuple(range(1, count + 1))
    with ExitStack() as stack:
        lab = stack.enter_context(NetworkLab(ids)) if is_sandbox else None
        brokers = folder / "brokers"
        brokers.mkdir(parents=True)
        hosts, programs = {}, broker_commands(brokers, ids)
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
        wait_for_brokers(cluster)
        allow_start_without_zookeeper(cluster)
        create_topic(cluster, TOPIC, PARTITIONS, len(BROKERS))
        yield ChaosWorld(zookeeper, cluster, rng, lab)


def _mount_disk(path: Path) -> None:
    path.mkdir()
    run("mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES},mode=0700", "tmpfs", str(path))
