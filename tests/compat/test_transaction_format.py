"""A data directory with transactions (`start-state` format 3, snapshot format 2) opens whole.

`python -m tests.compat.test_transaction_format FOLDER` wrote the archive. Never replace it.
"""

import sys
import tarfile
from pathlib import Path

import pytest

from ringlog.broker.transactions import coordinator
from ringlog.client.protocol import transactions as tx
from ringlog.client.protocol.groups import coordinator_partition
from ringlog.storage.fs.local import RealDirectory
from ringlog.storage.integrity.verify import verify_data_directory
from ringlog.storage.records.codec import encode_batch
from tests.features.transactions.raw import RawMember, RawProducer, call, committed, values
from tests.fixtures.archives import unpack
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.waiting import until

ARCHIVE = Path(__file__).with_name("data_transactions.tar.xz")
KEPT = {"retention.ms": "-1"}


def write(folder):
    """Write a committed and an aborted transaction, and an open one that holds two acks."""
    with InProcessBroker(folder) as broker, broker.client() as client:
        for name in ("in", "t"):
            client.create_topic(name, config=KEPT)
        client.produce("in", encode_batch([b"x"] * 3, timestamps=1))
        producer = RawProducer(client)
        producer.run(b"committed")
        producer.run(b"aborted", commit=False)
        producer.send(b"open")
        RawMember(client).start().hold(producer, 0, 2)
    with tarfile.open(ARCHIVE, "w:xz") as archive:
        archive.add(
            folder / "data", "data", filter=lambda one: one.replace(uname="", gname="", deep=False)
        )


@pytest.mark.parametrize("keeps_snapshot", [True, False])
def test_the_open_transaction_can_be_committed(tmp_path, monkeypatch, keeps_snapshot):
    monkeypatch.setattr(coordinator, "CHECK_MS", 3_600_000)  # its timeout has long passed
    unpack(ARCHIVE, tmp_path)
    assert not any(one.findings for one in verify_data_directory(RealDirectory(tmp_path / "data")))
    snapshot = tmp_path / "data/t-0/producer-snapshot"
    assert snapshot.read_bytes()[0] == 2
    if not keeps_snapshot:
        snapshot.unlink()
    with InProcessBroker(tmp_path) as broker, broker.client() as client:
        assert (values(client), committed(client)) == ([b"committed"], 0)
        (row,) = call(client, tx.ListTransactionsRequest(coordinator_partition("id"))).transactions
        assert (row.state, row.partitions, row.groups) == ("open", [("t", 0)], ["g"])
        call(client, tx.EndTransactionRequest("id", row.producer_id, row.producer_epoch, True))
        until(lambda: committed(client) == 2)
        assert values(client) == [b"committed", b"open"]


if __name__ == "__main__":
    write(Path(sys.argv[1]))
