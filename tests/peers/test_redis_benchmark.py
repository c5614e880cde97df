"""Tests of `ringlog bench peers` against a real Redis server. Run them with `tools/test peers`."""

import json
import subprocess
import sys

import pytest

from ringlog.tools.bench import peers, redis_peer

pytestmark = [pytest.mark.peers, pytest.mark.cluster]

REDIS = "Redis Streams"


@pytest.fixture(autouse=True)
def require_redis():
    """Fail instead of skipping, because the benchmark itself just omits a missing broker."""
    missing = peers.missing()
    assert REDIS not in missing, missing[REDIS]


def test_bench_peers_compares_ringlog_with_redis(tmp_path):
    options = ["--records", "2048", "--runs", "1", "--data-dir", str(tmp_path), "--json"]
    done = subprocess.run(
        [sys.executable, "-m", "ringlog", "bench", "peers", *options],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    assert REDIS not in report["missing"]
    for comparison in (report["produce"], report["consume"]):
        assert (comparison["records"], comparison["runs"]) == (2048, 1)
        assert "appendfsync always" in comparison["settings"][REDIS]
        sides = {side["name"]: side for side in comparison["sides"]}
        assert {"ringlog", REDIS, "raw loop"} <= sides.keys()
        # Rates and ratios are [minimum, median, maximum].
        ringlog_rate, redis_rate = sides["ringlog"]["rates"][1], sides[REDIS]["rates"][1]
        assert ringlog_rate > 0
        assert redis_rate > 0
        assert sides[REDIS]["ratio"][1] == pytest.approx(ringlog_rate / redis_rate)
        assert sides[REDIS]["cpu_ratio"] > 0
    assert list(tmp_path.iterdir()) == []


def test_redis_flushes_stores_and_acks_every_record(tmp_path):
    records = 2500  # More than two pipelines, with a partial last one.
    with redis_peer.running(tmp_path) as connection:
        client = connection._client
        assert client.config_get("appendonly") == {"appendonly": "yes"}
        assert client.config_get("appendfsync") == {"appendfsync": "always"}

        connection.produce(b"payload", records)
        entries = client.xrange(redis_peer.STREAM)
        assert [fields for _, fields in entries] == [{b"value": b"payload"}] * records

        connection.consume(records)
        (group,) = client.xinfo_groups(redis_peer.STREAM)
        assert group["last-delivered-id"] == entries[-1][0]
        assert group["pending"] == 0
