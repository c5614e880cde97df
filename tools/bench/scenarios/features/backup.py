"""`ringlog bench backup`: measure uploads to a directory, their cost to a producer, and restores.

A topic is filled to a size and then to ten times that size. Each time it is copied in full at the
default rate limit, and restored onto an empty broker by `ringlog restore`, whose start is included.
The producer then takes turns with and without a full copy running.

The same data is then uploaded to a local stand-in for S3, with and without a delay for each
request, and the requests of an expiry are counted.
"""

import os
import shutil
import subprocess
import time
from contextlib import closing
from functools import partial
from pathlib import Path
from statistics import median
from unittest.mock import patch

from ringlog.client import Admin
from ringlog.client.network.io_thread import Client
from ringlog.client.network.requests import AT_CONTROLLER
from ringlog.client.protocol.backup import BackupRequest, BackupStatus
from ringlog.client.runtime.config import ClientConfig
from ringlog.tools.bench.bucket import KEYS, Bucket
from ringlog.tools.bench.cluster_processes import running_broker, running_process
from ringlog.tools.bench.comparison import Side, compare
from ringlog.tools.bench.outcome import Grid
from ringlog.tools.bench.peers.driver import Meter, invalid
from ringlog.tools.bench.peers.records import Row
from ringlog.tools.bench.peers.ringlog_driver import RinglogDriver
from ringlog.tools.bench.process_usage import peak_rss_bytes, usage_of
from ringlog.tools.bench.scenarios.features.backup_expiry import PER_DAY, expiry_requests
from ringlog.tools.bench.workdir import working_directory
from ringlog.tools.launch.broker_process import PROGRAM, BrokerProcess

TOPIC = "bench"
_SETTINGS = "backup_interval_ms = 86_400_000\nbackup_retention_ms = 1_000\n"
_SIZES = {
    "upload_s": "Upload, s",
    "added_mib": "Added to the broker, MiB",
    "restore_s": "Restore, s",
}
_RATES = {
    "rate": "Produce, records/s",
    "ratio": "First row / this",
    "low": "Lowest",
    "high": "Highest",
}
_DELAYS = {"rate": "Upload, MB/s", "ratio": "This / first row", "added_mib": _SIZES["added_mib"]}
DELAY_MS = 150


class _Source:
    """The broker that is backed up."""

    def __init__(self, broker: BrokerProcess, client: Client, admin: Admin) -> None:
        self.broker, self._client, self.admin = broker, client, admin

    def start_copy(self) -> BackupRequest:
        request = BackupRequest(time.time_ns() // 1_000_000, is_full=True)
        self.is_copied(request)
        return request

    def is_copied(self, request: BackupRequest) -> bool:
        found = self._client.call(AT_CONTROLLER, request).expect(BackupStatus)
        if found.problems:
            raise invalid(f"the backup failed: {found.problems[0]}")
        return found.complete_ms >= request.wanted_ms

    def await_copy(self, request: BackupRequest) -> None:
        while not self.is_copied(request):
            time.sleep(0.05)

    def produce(self, driver: RinglogDriver, rows: list[Row], *, is_copying: bool) -> float:
        driver.create_topic("rate")
        driver.produce("rate", rows[:100], meter := Meter(self.broker.pid))
        request = self.start_copy() if is_copying else BackupRequest()
        driver.produce("rate", rows, meter)
        self.await_copy(request)
        self.admin.delete_topic("rate")
        return 1e6 / meter.costs[-1].elapsed_us


def measure(folder: Path | None, *, rows: list[Row], megabytes: int, runs: int) -> dict[str, Grid]:
    """Return the grids `sizes`, `produce`, `delay` and `expiry`."""
    with working_directory(folder, 40 * megabytes * 10**6) as workdir:
        url, sizes = (workdir / "store").absolute().as_uri(), {}
        (workdir / "backup.toml").write_text(_SETTINGS)
        options = ("--object-store", url, "--config", str(workdir.absolute() / "backup.toml"))
        with (
            running_process(BrokerProcess(workdir, options)) as broker,
            closing(Client(ClientConfig((broker.address,)))) as client,
            closing(RinglogDriver(broker.address)) as driver,
            Admin(broker.address) as admin,
        ):
            source, before = _Source(broker, client, admin), 0
            driver.create_topic(TOPIC)
            for wanted in (megabytes, 10 * megabytes):
                while (size := _stored_bytes(admin)) < wanted * 10**6:
                    driver.produce(TOPIC, rows, Meter(broker.pid))
                before, began_s = before or usage_of(broker.pid).rss_bytes, time.monotonic()
                source.await_copy(source.start_copy())
                figures = time.monotonic() - began_s, (peak_rss_bytes(broker.pid) - before) / 2**20
                restore_s = _restore(workdir / "restored", url, size)
                sizes[f"{size / 1e6:,.0f} MB"] = dict(
                    zip(_SIZES, (*figures, restore_s), strict=True)
                )
            sides = [
                Side(name, partial(source.produce, driver, rows, is_copying=is_copying))
                for name, is_copying in (("During an upload", True), ("Without one", False))
            ]
            found = compare("produce", sides, runs=runs, records=len(rows), value_bytes=0)
        with patch.dict(os.environ, KEYS):
            delays = _with_delays(workdir, runs)
            expiry = {
                f"{count:,} checkpoints": {
                    "requests": float(expiry_requests(workdir / f"expiry-{count}", count))
                }
                for count in (7 * PER_DAY, 70 * PER_DAY)
            }
    rates = {
        one.name: {
            "rate": one.rates[1],
            "ratio": one.ratio[1],
            "low": one.ratio[0],
            "high": one.ratio[2],
        }
        for one in found.sides
    }
    return {
        "sizes": Grid("Backup and restore", _SIZES, sizes),
        "produce": Grid("", _RATES, rates),
        "delay": Grid("Added to each request", _DELAYS, delays),
        "expiry": Grid("Expiry of one day", {"requests": "Requests"}, expiry),
    }


def _with_delays(workdir: Path, runs: int) -> dict[str, dict[str, float]]:
    """Restart the broker with its store behind the S3 protocol, and copy its topic in turns."""
    rates: dict[int, list[float]] = {0: [], DELAY_MS: []}
    added = dict.fromkeys(rates, 0)
    with Bucket(workdir / "store") as bucket:
        config = str(workdir.absolute() / "backup.toml")
        options = ("--object-store", bucket.url, "--config", config)
        for delay_ms in [*rates] * min(runs, 3):
            bucket.delay_s = delay_ms / 1000
            with (
                running_process(BrokerProcess(workdir, options)) as broker,
                closing(Client(ClientConfig((broker.address,)))) as client,
                Admin(broker.address) as admin,
            ):
                source = _Source(broker, client, admin)
                source.await_copy(BackupRequest(time.time_ns() // 1_000_000))
                size_bytes = _stored_bytes(admin)
                before = usage_of(broker.pid).rss_bytes
                began_s = time.monotonic()
                source.await_copy(source.start_copy())
                rates[delay_ms].append(size_bytes / 1e6 / (time.monotonic() - began_s))
                added[delay_ms] = max(added[delay_ms], peak_rss_bytes(broker.pid) - before)
    return {
        f"{delay_ms} ms": {
            "rate": median(found),
            "ratio": median(found) / median(rates[0]),
            "added_mib": added[delay_ms] / 2**20,
        }
        for delay_ms, found in rates.items()
    }


def _stored_bytes(admin: Admin) -> int:
    return sum(row.size_bytes for row in admin.describe_topic(TOPIC).partitions)


def _restore(folder: Path, url: str, size_bytes: int) -> float:
    folder.mkdir()
    with running_broker(folder) as address, Admin(address) as admin:
        began_s, words = time.monotonic(), ("restore", "--from", url, "--target", address)
        no_gap = ("--offset-gap", "0")  # a gap's batches would add to the stored bytes
        done = subprocess.run(
            [*PROGRAM, *words, *no_gap], capture_output=True, text=True, check=False
        )
        elapsed_s = time.monotonic() - began_s
        if done.returncode or _stored_bytes(admin) != size_bytes:
            raise invalid(f"the restore is incomplete: {done.stderr[-500:]}")
    shutil.rmtree(folder)
    return elapsed_s
