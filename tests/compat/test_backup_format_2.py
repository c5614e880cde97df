"""A backup with a tail is restored, and its broker recognises it.

`python -m tests.compat.test_backup_format_2 FOLDER` wrote the archive. Never replace it.
"""

import sys
import tarfile
from pathlib import Path

from ringlog.client.protocol.ancestors import Ancestor, ancestors_of
from ringlog.client.protocol.mirror import Promotion
from ringlog.registry.backup_record import BackupRecord
from ringlog.registry.zookeeper import znodes
from ringlog.tools.cli import main
from tests.features.backup.conftest import Site
from tests.features.backup.workloads import values
from tests.features.transactions.raw import RawProducer
from tests.fixtures.archives import unpack
from tests.fixtures.clients import make_topic

ARCHIVE = Path(__file__).with_name("data_backup_2.tar.xz")


def write(folder):
    site = Site(folder, None)
    with site.source(disk_reserve_bytes=0) as broker, broker.client() as client:
        make_topic(broker.address, "t", 1)
        RawProducer(client, "slow").send(b"open")
        producer = RawProducer(client)
        producer.run(b"aborted", commit=False)
        producer.run(b"committed")
        assert main(["backup", "now", "-b", broker.address]) == 0
    with tarfile.open(ARCHIVE, "w:xz") as archive:
        for name in (site.store.name, "source"):
            archive.add(
                folder / name, name, filter=lambda one: one.replace(uname="", gname="", deep=False)
            )


def test_format_2_is_restored_and_continued(tmp_path, broker, capfd):
    unpack(ARCHIVE, tmp_path)
    site = Site(tmp_path, capfd)
    site.restore(broker)
    assert values(broker.address, "t") == [b"0", b"committed"]
    last = site.checkpoints()[-1].number
    with site.source() as source:
        assert site.now(source)["checkpoint"] > last


def test_the_znode_and_the_ancestors_of_a_topic():
    data = b'{"format":1,"checkpoint":7,"writers":["ab"],"expiry_error":"denied"}'
    assert znodes.decode(znodes.BACKUP, data, BackupRecord) == BackupRecord(1, 7, ("ab",), "denied")
    config = {"import.ancestors": '[{"ids":["cd"],"promotions":[[2,[3],"site"]],"ends":[5]}]'}
    assert ancestors_of(config) == (Ancestor(("cd",), (Promotion(2, (3,), "site"),), (5,)),)


if __name__ == "__main__":
    write(Path(sys.argv[1]))
