"""Smoke tests of `ringlog bench cluster` and `ringlog bench idle`, including their cleanup."""

from pathlib import Path

import pytest

from ringlog.tools.bench.scenarios import cluster, idle
from tests.fixtures.software import ZOOKEEPER, needs

pytestmark = needs(*ZOOKEEPER)

REPLICATION_FACTOR = 3


def test_cluster_benchmark_compares_with_baseline(tmp_path: Path) -> None:
    found = cluster.measure(
        tmp_path,
        records=2_000,
        value_bytes=100,
        batch_records=100,
        runs=1,
        replication_factor=REPLICATION_FACTOR,
    )
    assert found.records == 2_000
    ours, raw = found.sides
    assert raw.ratio.median == ours.rates.median / raw.rates.median > 0
    assert not list(tmp_path.iterdir())


def test_idle_benchmark_reports_memory_and_cpu_per_broker(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(idle, "SETTLE_S", 0.0)
    found = idle.measure(tmp_path, partitions=6, replication_factor=REPLICATION_FACTOR, seconds=1)
    assert [row.broker_id for row in found.brokers] == [1, 2, 3]
    assert all(row.rss_bytes > 2**20 for row in found.brokers)
    assert all(0 <= row.core_percent < 100 for row in found.brokers)
    assert found.seconds >= 1
    assert not list(tmp_path.iterdir())
