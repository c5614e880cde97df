"""The memory use of a broker and its clients stays constant under sustained load.

To print the measurements: `pytest -rP -m long tests/cluster/test_memory_over_time.py`
"""

import subprocess
import sys
import time
from pathlib import Path
from statistics import median

import pytest

from ringlog.client import Admin
from ringlog.tools.bench.process_usage import usage_of
from tests.cluster.mixed_load import SETTINGS, TOPIC
from tests.fixtures.paths import ROOT
from tests.fixtures.processes import CliBroker

ROLES = ("produce", "consume", "administer")
EARLY_S, LATE_S, SAMPLE_S = 120, 600, 20
MAX_GROWTH = 1.05


def resident(pids: dict[str, int]) -> dict[str, float]:
    """Return each process's median resident memory in MiB, sampled for `SAMPLE_S` seconds."""
    seen: dict[str, list[float]] = {name: [] for name in pids}
    for _ in range(SAMPLE_S):
        time.sleep(1)
        for name, pid in pids.items():
            seen[name].append(usage_of(pid).rss_bytes / 2**20)
    return {name: median(values) for name, values in seen.items()}


@pytest.mark.long
@pytest.mark.measures_memory
@pytest.mark.timeout(1200)
def test_memory_does_not_grow_between_minutes_two_and_ten(tmp_path: Path) -> None:
    with CliBroker(tmp_path, RINGLOG_RETENTION_CHECK_INTERVAL_MS="1000") as broker:
        with Admin(broker.address) as admin:
            admin.create_topic(TOPIC, partitions=6, config=SETTINGS)
        command = [sys.executable, "-m", "tests.cluster.mixed_load"]
        clients = {
            role: subprocess.Popen([*command, role, broker.address], cwd=ROOT) for role in ROLES
        }
        try:
            pids = {"broker": broker.pid, **{name: one.pid for name, one in clients.items()}}
            time.sleep(EARLY_S - SAMPLE_S)
            early = resident(pids)
            time.sleep(LATE_S - EARLY_S - SAMPLE_S)
            late = resident(pids)
            ended = [role for role, one in clients.items() if one.poll() is not None]
        finally:
            for one in clients.values():
                one.kill()
                one.wait()
        for name in pids:
            print(f"{name}: {early[name]:.1f} MiB, then {late[name]:.1f} MiB")  # noqa: T201  for -rP
        assert not ended, "all of them still worked"
        assert all(late[name] <= MAX_GROWTH * early[name] for name in pids), (early, late)
