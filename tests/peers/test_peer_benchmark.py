"""Tests of `ringlog bench peers` against real servers. Run them with `tools/test peers`."""

import inspect
import json
import os
import subprocess
import sys

import pytest
import redis

from ringlog.client import RinglogError
from ringlog.tools.bench.peers import brokers, records, stage_job, stages
from ringlog.tools.bench.peers.driver import Meter

pytestmark = [pytest.mark.peers, pytest.mark.cluster, pytest.mark.timeout(900)]

NATS_MODULE = "github.com/nats-io/nats-server/v2@v2.15.3"


@pytest.fixture(scope="module")
def path_with_nats(tmp_path_factory):
    """A PATH with a nats-server that Go has built. Debian's does not support `sync_interval`."""
    folder = tmp_path_factory.mktemp("nats")
    subprocess.run(["go", "install", NATS_MODULE], env={**os.environ, "GOBIN": folder}, check=True)
    return os.pathsep.join([str(folder), *os.get_exec_path()])


@pytest.mark.parametrize("kind", [[], ["--bare"]], ids=["real", "bare"])
def test_bench_peers_measures_every_broker(tmp_path, path_with_nats, kind):
    options = ["--records", "2048", "--runs", "1", "--warm-up", "1", "--install", "--json", *kind]
    done = subprocess.run(
        [sys.executable, "-m", "ringlog", "bench", "peers", *options, "--data-dir", tmp_path],
        env={**os.environ, "PATH": path_with_nats},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    assert report["missing"] == {}
    names = [broker.name for broker in brokers.BROKERS.values()]
    for comparison in (report["produce"], report["consume"]):
        assert [side["name"] for side in comparison["sides"]] == [*names, "raw loop"]
        assert list(comparison["settings"]) == names[1:]
        for side in comparison["sides"]:
            # Rates and ratios are [minimum, median, maximum].
            ours = comparison["sides"][0]["rates"][1]
            assert side["ratio"][1] == pytest.approx(ours / side["rates"][1])
    assert [one["name"] for one in report["brokers"]] == names
    for one in report["brokers"]:
        assert one["start_s"] > 0
        assert one["peak_rss_bytes"] > 1 << 20
        for latency in (one["lone_send_ms"], one["send_to_consumer_ms"]):
            assert 0 < latency["p50"] <= latency["p99"]
    assert list(tmp_path.iterdir()) == []


def test_redis_flushes_stores_and_acks_every_record(tmp_path):
    rows = records.real(2500)  # More than two pipelines, with a partial last one.
    with brokers.BROKERS["redis"].start(tmp_path) as server:
        driver, meter = server.connect(server.address), Meter(server.pid)
        driver.create_topic("t")
        driver.produce("t", rows, meter)
        driver.consume("t", len(rows), meter)
        driver.close()
        with redis.Redis.from_url(f"redis://{server.address}", protocol=2) as client:
            assert client.config_get("appendonly") == {"appendonly": "yes"}
            assert client.config_get("appendfsync") == {"appendfsync": "always"}
            entries, (group,) = client.xrange("t"), client.xinfo_groups("t")
    assert [(fields[b"value"], fields[b"key"]) for _, fields in entries] == [
        row[:2] for row in rows
    ]
    assert (group["last-delivered-id"], group["pending"]) == (entries[-1][0], 0)


def test_json_jobs_compare_kafka_with_both_codecs(tmp_path):
    options = ["--only", "json", "--brokers", "kafka", "--records", "2048", "--runs", "1"]
    options += ["--warm-up", "1", "--install", "--json", "--data-dir", tmp_path]
    command = [sys.executable, "-m", "ringlog", "bench", "peers", *options]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    jobs = json.loads(done.stdout)["json_jobs"]
    of_workers = ["worker", "typed worker", "batches", "typed batches"]
    assert list(jobs) == ["ingest", "group", *of_workers, "replay"]
    for name, job in jobs.items():
        before_last = "ringlog" if name in of_workers else "Kafka, json"
        assert [side["name"] for side in job["sides"]][-2:] == [before_last, "Kafka, msgspec"]


def test_three_encrypted_replicas_are_compared(tmp_path):
    options = "--replicas 3 --keys --only bulk --records 2048 --runs 1 --warm-up 0 --install --json"
    command = [sys.executable, "-m", "ringlog", "bench", "peers", *options.split()]
    report = json.loads(subprocess.check_output([*command, "--data-dir", tmp_path]))
    assert [one["name"] for one in report["brokers"]] == ["ringlog", "Kafka", "Kafka, flushing"]
    assert all(side["rates"][1] > 0 for side in report["consume"]["sides"])


def test_a_stage_is_compared_with_quix_streams(tmp_path):
    rows = stages.measure(tmp_path, records=200, runs=1, warm_up=0)[0].rows
    assert list(rows) == [
        "ringlog, exactly once",
        "Quix Streams, exactly once",
        "Quix Streams, at least once",
    ]
    assert all(row["records_per_s"] > 0 and row["stage_cpu_us"] > 0 for row in rows.values())
    assert list(tmp_path.iterdir()) == []


def test_a_stage_with_wrong_results_gives_no_figures(tmp_path, monkeypatch):
    (module := tmp_path / "wrong_job.py").write_text(
        inspect.getsource(stage_job).replace('len(order["items"])', "0")
    )
    monkeypatch.setattr(stage_job, "__name__", module.stem)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    with pytest.raises(RinglogError, match="did not write one correct result for each order"):
        stages.measure(tmp_path, records=20, runs=1, warm_up=0)
