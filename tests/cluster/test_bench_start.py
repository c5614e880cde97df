"""Smoke test of `ringlog bench start`, including its cleanup."""

from pathlib import Path

from ringlog.tools.bench.scenarios import start


def test_start_benchmark_times_restart_after_stop_and_kill(tmp_path: Path) -> None:
    found = start.measure(tmp_path, partitions=4, megabytes=1, value_bytes=500, runs=1, cold=True)
    assert 1_000_000 < found.data_bytes < 1_100_000
    assert found.after_stop.median > 0
    assert found.after_kill.median > 0
    assert found.first_write.median > 0
    assert found.started_rss_bytes > 2**20
    assert not list(tmp_path.iterdir())
