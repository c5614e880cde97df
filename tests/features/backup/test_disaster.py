"""Three brokers are backed up under load and leader kills, destroyed, and restored onto one."""

import itertools
import shutil
import threading
from contextlib import suppress

import pytest

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.client.errors import TransactionAborted
from ringlog.testing import LocalCluster
from tests.features.backup.conftest import contents
from tests.features.backup.workloads import values
from tests.fixtures.seaweedfs import s3_bucket
from tests.fixtures.waiting import until

pytestmark = pytest.mark.cluster


class Load:
    """Produces without a pause, and reads in a group that dead-letters every hundredth record.

    Two more producers book transfers, whose transactions overlap.
    """

    def __init__(self, address):
        self.sent, self.handled = [], set()
        self._address, self._stop = address, threading.Event()
        self._threads = [threading.Thread(target=one) for one in (self._produce, self._consume)]
        self._threads += [threading.Thread(target=self._book, args=(name,)) for name in "ab"]

    def __enter__(self):
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self._stop.set()
        for thread in self._threads:
            thread.join()

    def _produce(self):
        with BatchProducer(self._address) as producer:
            for number in itertools.takewhile(lambda _: not self._stop.wait(0.002), range(10**9)):
                self.sent.append(producer.send("t", b"%d" % number, partition=number % 4))

    def _book(self, name):
        with BatchProducer(self._address, transactional_id=name) as producer:
            for number in itertools.takewhile(lambda _: not self._stop.wait(0.01), range(10**9)):
                with suppress(TransactionAborted), producer.transaction() as tx:
                    tx.send("debits", f"{name}{number}")
                    tx.send("credits", f"{name}{number}")

    def _consume(self):
        with Consumer(["t"], bootstrap_servers=self._address, group_id="g", max_attempts=1) as one:
            while not self._stop.is_set():
                for record in one.poll(0.1):
                    if int(record.value) % 100:
                        self.handled.add(record.value)
                        one.ack(record)
                    else:
                        one.nack(record)


@pytest.fixture(params=["directory", pytest.param("s3", marks=pytest.mark.peers)])
def store(request, site, tmp_path, monkeypatch):
    if request.param == "directory":
        yield site
    else:
        with s3_bucket(tmp_path / "s3", monkeypatch) as site.url:
            yield site


@pytest.mark.timeout(600)
def test_every_record_is_at_its_offset_and_no_group_skips_any(store, tmp_path):
    settings = {"object_store": store.url, "backup_interval_ms": 1_000}
    with (
        LocalCluster(3, directory=tmp_path / "cluster", **settings) as cluster,
        Admin(cluster.address) as admin,
    ):
        for name in ("t", "debits", "credits"):
            admin.create_topic(name, 4, 3)
        with Load(cluster.address) as load:
            until(lambda: "t.g.dlq" in admin.list_topics())  # so that it has three voters
            store.now(cluster)
            cluster.kill(first := admin.cluster_status().controller)
            store.now(cluster)
            cluster.restart(first)
            cluster.kill(cluster.leader("t"))
            acknowledged = [one.result() for one in list(load.sent)]
            at = ("--at", store.now(cluster)["complete_ms"])
        stored = contents(cluster)[0]
        cluster.kill()
    shutil.rmtree(tmp_path / "cluster")
    with store.target() as target, Admin(target.address) as admin:
        store.restore(target, *at)
        assert store.run("backup", "verify", "--from", store.url, *at)[0] == 0
        debits = sorted(values(target.address, "debits"))
        assert debits == sorted(values(target.address, "credits")) != []
        records, bounds = contents(target)
        assert records == [one for one in stored if one[1] < bounds[one[0]][1]]
        assert all(one.offset < bounds[one.partition][1] for one in acknowledged)
        finished = load.handled | {one.record.value for one in admin.list_dead_letters("t", "g")}
        committed = {one.partition: one.committed for one in admin.describe_group("g").partitions}
        assert sum(committed.values()) > 0
        assert {one[4] for one in records if one[1] < committed[one[0]]} <= finished
