"""A job survives kills of its command and of brokers, beside another producer."""

import json
import random
import subprocess
import sys
import time
from collections import defaultdict
from pathlib import Path

import pytest

from ringlog.client import BatchProducer
from ringlog.testing import LocalCluster
from tests.features.file_jobs.conftest import append

KILLS = 20
ROWS = 20_000


@pytest.mark.long
@pytest.mark.cluster
@pytest.mark.timeout(900)
def test_each_row_is_stored_once_and_each_key_in_order():
    rng = random.Random(1)
    with LocalCluster() as cluster, BatchProducer(cluster.address) as other:
        cluster.create_topic("t", partitions=3)
        command = [sys.executable, "-m", "ringlog", "produce", "t", "in", "-b", cluster.address]
        command += [
            "--job",
            "j",
            "--files-are=logs",
            "--format=jsonl",
            "--key-field",
            "key",
            "--bad-rows",
            "bad",
        ]
        for turn in range(KILLS):
            numbers = range(turn * ROWS, (turn + 1) * ROWS)
            lines = "".join(f'{{"key": {n % 50}, "n": {n}}}\n' for n in numbers)
            append(f"in/part-{turn // 2}.jsonl", f"bad {turn}\n{lines}")
            start = other.send("t", b"", partition=0).result().offset
            with subprocess.Popen(command) as child:
                # An offset that the other producer did not take shows that the job is writing.
                while (
                    child.poll() is None
                    and other.send("t", b"", partition=0).result().offset == start + 1
                ):
                    start += 1
                time.sleep(rng.uniform(0, 0.1))
                if turn % 3 == 2:
                    cluster.kill(leader := cluster.leader(rng.choice(["t", "t.ringlog-jobs"])))
                    cluster.restart(leader)
                    assert child.wait() == 0
                child.kill()
        subprocess.run(command, check=True)
        by_key = defaultdict(list)
        for record in cluster.records("t"):
            if record.key is not None:
                by_key[int(record.key)].append(json.loads(record.value)["n"])
    assert by_key == {key: list(range(key, KILLS * ROWS, 50)) for key in range(50)}
    bad = [json.loads(line)["row"] for line in Path("bad").read_text().splitlines()]
    assert bad == [f"bad {turn}" for turn in range(KILLS)]
