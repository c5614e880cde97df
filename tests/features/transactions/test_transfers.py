"""Transfers between accounts keep exact totals while workers and brokers are killed.

Each broker leads some partitions of every topic, so leaders and coordinators are killed alike.
"""

import json
import random
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack

import pytest

from ringlog.client import BatchProducer, Consumer
from ringlog.testing import LocalCluster
from tests.fixtures.paths import ROOT
from tests.fixtures.seeds import seeds
from tests.fixtures.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.timeout(1_200)]

ACCOUNTS, WORKERS, PER_STEP = 20, 3, 40


class Bank:
    def __init__(self, stack, cluster, kind):
        is_native = kind in {"ordered", "shared"}
        address = cluster.address if is_native else cluster.kafka_address
        self.command = [
            sys.executable,
            "-m",
            "tests.features.transactions.transfer_worker",
            kind,
            address,
        ]
        self.workers = [self.start(number) for number in range(WORKERS)]
        stack.callback(lambda: [self.kill(number) for number in range(WORKERS)])
        self.producer = stack.enter_context(BatchProducer(cluster.address, value_serializer="json"))
        settings = {"bootstrap_servers": cluster.address, "value_deserializer": "json"}
        self.auditor = stack.enter_context(
            Consumer("entries", group_id="audit", auto_offset_reset="earliest", **settings)
        )
        self.expected, self.entries = [], {}

    def start(self, number):
        return subprocess.Popen([*self.command, f"teller-{number}"], cwd=ROOT)

    def kill(self, number):
        self.workers[number].kill()
        self.workers[number].wait()

    def add_transfers(self):
        for _ in range(PER_STEP):
            number, amount = len(self.expected) // 2, random.randint(1, 999)
            source, target = random.sample(range(ACCOUNTS), 2)
            self.producer.send("transfers", [number, source, target, amount], key=str(number))
            self.expected += [(number, source, -amount), (number, target, amount)]

    def audit(self):
        """Restart the workers that have exited, and return the number of entries so far."""
        for number, worker in enumerate(self.workers):
            if worker.poll() is not None:
                self.workers[number] = self.start(number)
        for record in self.auditor.poll(0.02):
            self.entries[record.partition, record.offset] = tuple(record.value)
            self.auditor.ack(record)
        return len(self.entries)

    def wait_until_behind_by(self, entries):
        until(
            lambda: self.audit() >= len(self.expected) - entries,
            lambda: f"{len(self.entries)} of {len(self.expected)} entries",
            timeout_s=180,
        )


@pytest.mark.parametrize("kind", ["ordered", "shared", "classic", "consumer"])
@seeds()
def test_totals_are_exact(tmp_path, kind, seed):
    random.seed(seed)
    with LocalCluster(directory=tmp_path) as cluster, ExitStack() as stack:
        for name in ("transfers", "entries"):
            cluster.create_topic(name, 6)
        bank = Bank(stack, cluster, kind)
        for step in range(6):
            broker_id = 1 + step // 2
            bank.add_transfers()
            bank.wait_until_behind_by(2 * PER_STEP - 1)
            bank.add_transfers()
            bank.producer.flush()
            if step % 2:
                cluster.restart(broker_id)
                bank.kill(step // 2)
            else:
                cluster.kill(broker_id)
        bank.wait_until_behind_by(0)
        stored = [tuple(json.loads(record.value)) for record in cluster.records("entries")]
    assert Counter(stored) == Counter(bank.entries.values()) == Counter(bank.expected)
    assert sum(change for *_, change in stored) == 0
