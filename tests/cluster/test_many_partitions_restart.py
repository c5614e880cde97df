"""A broker with more partitions than cached descriptors flushes each file once."""

from collections import Counter
from pathlib import Path

import pytest

from ringlog.client import Admin, BatchProducer
from ringlog.storage import portable
from tests.fixtures.broker import InProcessBroker

PARTITIONS = 80


def write_to_all(address):
    with BatchProducer(address) as producer:
        sent = [producer.send("t", b"x", partition=number) for number in range(PARTITIONS)]
        return {one.result(60).offset for one in sent}


@pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="needs the names of descriptors")
def test_first_write_and_stop_flush_each_file_once(tmp_path, monkeypatch):
    with InProcessBroker(tmp_path, max_open_files=32) as broker, Admin(broker.address) as admin:
        admin.create_topic("t", PARTITIONS)
    flushes, flush_data = Counter(), portable.flush_data

    def counted(fd):
        flushes[Path(f"/proc/self/fd/{fd}").readlink()] += 1
        flush_data(fd)

    monkeypatch.setattr(portable, "flush_data", counted)
    with InProcessBroker(tmp_path, max_open_files=32) as broker:
        assert write_to_all(broker.address) == {0}
    of_partitions = {path: n for path, n in flushes.items() if path.parent.name.startswith("t-")}
    assert sum(path.suffix == ".log" for path in of_partitions) == PARTITIONS
    assert set(of_partitions.values()) == {1}
    with InProcessBroker(tmp_path) as broker, Admin(broker.address) as admin:
        assert {row.leader_epoch for row in admin.describe_topic("t").partitions} == {2}
        assert write_to_all(broker.address) == {1}
