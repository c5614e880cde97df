"""Simulate power cuts: `python -m tests.cluster.power_cut_run MODE --images 20 --seed 1`.

At random moments under load, the brokers are frozen and their disk images are copied, which
preserves only flushed data. Brokers are then started on each copy, and must return every record
that had been acknowledged by that moment. The result is printed as one line of JSON. Run this only
inside a sandbox (see sandbox.py).

    alone        one broker, flush.policy=majority
    alone-os     control: one broker, flush.policy=os
    cluster      three brokers, all cut at once
    cluster-lies control: three brokers whose flushes do nothing

The controls must lose records, which shows that the test can detect loss.
"""

import argparse
import json
import os
import random
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from ringlog.client import Admin
from ringlog.client.network.io_thread import monotonic_ms
from ringlog.tools.history.journal import Journal
from ringlog.tools.history.report import CheckResult, check_file
from ringlog.tools.launch.local_cluster import LocalCluster
from ringlog.tools.soak.load import Load
from ringlog.tools.soak.read_back import read_from
from ringlog.tools.soak.soak import Soak
from tests.cluster.chaos_world import BROKERS, SETTINGS, TOPIC, broker_commands, faults_path
from tests.cluster.crash_disk import CrashDisk, mount, unmount
from tests.cluster.faulty_broker import BrokerFaults, write
from tests.cluster.network_lab import run as run_command
from tests.fixtures.clusters import (
    allow_start_without_zookeeper,
    create_topic,
    end_session_of,
    wait_for_brokers,
)
from tests.fixtures.processes import CliBroker
from tests.fixtures.zookeeper import ZooKeeperProcess

PARTITIONS = 3
MODES = ("alone", "alone-os", "cluster", "cluster-lies")
SMALL_RESERVE = {"RINGLOG_DISK_RESERVE_BYTES": str(8 << 20)}


@dataclass(frozen=True)
class Machine:
    """One or three brokers on disks that can be copied."""

    disks: Sequence[CrashDisk]
    addresses: tuple[str, ...]
    pids: Callable[[], list[int]]
    kill: Callable[[], None]
    start: Callable[[], None]


@contextmanager
def one_broker(folder: Path, policy: str) -> Iterator[Machine]:
    """Start a standalone broker with a topic that has the given `flush.policy`."""
    disk = CrashDisk(folder / "disk", folder / "broker")
    with CliBroker(folder, **SMALL_RESERVE) as broker:
        with Admin(broker.address) as admin:
            admin.create_topic(TOPIC, PARTITIONS, config={"flush.policy": policy})
        yield Machine((disk,), (broker.address,), lambda: [broker.pid], broker.kill, broker.start)


@contextmanager
def three_brokers(folder: Path, *, lies: bool) -> Iterator[Machine]:
    """Start a cluster and create a topic. If `lies` is true, later flushes do nothing."""
    brokers = folder / "brokers"
    brokers.mkdir()
    disks = [CrashDisk(brokers / f"disk-{n}", brokers / f"broker-{n}") for n in BROKERS]
    with ZooKeeperProcess(folder / "zookeeper") as zookeeper:
        settings = {**SETTINGS, **SMALL_RESERVE}
        programs = broker_commands(brokers)
        cluster = LocalCluster(brokers, zookeeper.address, programs=programs, settings=settings)
        with cluster:
            wait_for_brokers(cluster)
            allow_start_without_zookeeper(cluster)
            create_topic(cluster, TOPIC, PARTITIONS, len(BROKERS))
            for broker_id, disk in zip(BROKERS, disks, strict=True):
                run_command("sync", "--file-system", str(disk.mount_point))
                write(faults_path(brokers, broker_id), BrokerFaults(skip_flush=lies))

            def start() -> None:
                for broker in cluster.brokers:
                    end_session_of(broker)
                cluster.start()

            yield Machine(
                disks,
                tuple(cluster.addresses),
                lambda: [broker.pid for broker in cluster.brokers],
                cluster.kill,
                start,
            )


def take_images(machine: Machine, load: Load, folder: Path, rng: random.Random, count: int) -> None:
    """Run the workload, and save the disk images and the history at `count` random moments."""
    with (
        Journal(folder / "history", TOPIC, monotonic_ms) as journal,
        Soak(journal, load).phase() as part,
    ):
        for number in range(count):
            goal = part.acknowledged + rng.randrange(1, load.records_per_second)
            while part.acknowledged < goal:
                time.sleep(0.001)
            with frozen(machine.pids()):
                for place, disk in enumerate(machine.disks):
                    disk.copy_to(folder / f"image-{number}-{place}")
                # The brokers are frozen, so every ack in the history predates the images.
                journal.flush()
                (folder / f"history-{number}").write_bytes((folder / "history").read_bytes())


@contextmanager
def frozen(pids: Sequence[int]) -> Iterator[None]:
    """Pause these processes for the duration of the block."""
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
        os.waitid(os.P_PID, pid, os.WSTOPPED | os.WNOWAIT)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def check_image(machine: Machine, load: Load, folder: Path, number: int) -> CheckResult:
    """Start the brokers on one saved set of images, and check their records against its history."""
    for place, disk in enumerate(machine.disks):
        unmount(disk.mount_point)
        mount(folder / f"image-{number}-{place}", disk.mount_point)
    machine.start()
    found = read_from(replace(load, bootstrap_servers=machine.addresses), [0] * PARTITIONS)
    machine.kill()
    history, end = folder / f"history-{number}", folder / "end"
    with Journal(end, TOPIC, monotonic_ms) as journal:
        found.write(journal)
    lines = end.read_bytes().splitlines(keepends=True)
    with history.open("ab") as file:
        file.writelines(lines[1:])
    return check_file(history)


def run(mode: str, folder: Path, *, seed: int, images: int) -> dict[str, object]:
    """Take and check the images. Raise if a check fails, or if a control loses nothing."""
    rng = random.Random(seed)
    loses = mode in {"alone-os", "cluster-lies"}
    run_command("ip", "link", "set", "lo", "up")
    if mode.startswith("alone"):
        made = one_broker(folder, "os" if loses else "majority")
    else:
        made = three_brokers(folder, lies=loses)
    acknowledged, lost, images_that_lost = 0, 0, 0
    with made as machine:
        load = Load(TOPIC, machine.addresses, records_per_second=2_000)
        take_images(machine, load, folder, rng, images)
        machine.kill()
        for number in range(images):
            checked = check_image(machine, load, folder, number)
            acknowledged += checked.acknowledged
            wrong = sum(checked.anomalies.values())
            lost += checked.anomalies.get("lost", 0)
            images_that_lost += bool(wrong)
            assert loses or not wrong, (number, checked.anomalies, checked.examples)
        machine.start()  # the context manager expects to stop running brokers
    assert not loses or images_that_lost, f"{images} images lost nothing: nothing is proved"
    return {
        "mode": mode,
        "seed": seed,
        "images": images,
        "acknowledged": acknowledged,
        "lost": lost,
        "images_that_lost": images_that_lost,
    }


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the mode named on the command line, and return 0 if the outcome is as expected."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("mode", choices=MODES)
    parser.add_argument("--images", type=int, default=20)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--folder", type=Path, help="an empty directory (default: temporary)")
    options = parser.parse_args(arguments)
    folder = options.folder or Path(tempfile.mkdtemp(prefix="ringlog-power-"))
    sys.stderr.write(f"{options.mode} with seed {options.seed} in {folder}\n")
    result = run(options.mode, folder, seed=options.seed, images=options.images)
    sys.stdout.write(json.dumps(result) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
