"""A tiered topic of feature level 6 opens, and its checkpoint of format 4 restores.

`python -m tests.compat.test_history_format FOLDER` wrote the archive. Never replace it.
"""

import sys
import tarfile
from pathlib import Path

import pytest

from ringlog.registry.adoption import topics_to_publish
from ringlog.registry.errors import RegistryRefused
from ringlog.registry.history import HistoryRecord, HistoryRow
from ringlog.registry.model import RegistryState
from ringlog.registry.zookeeper import znodes
from tests.compat.test_backup_index_2 import unpacked
from tests.features.backup.conftest import Site, contents
from tests.features.tiering.conftest import create, fill, offload, rows, start, value_of, values_in

ARCHIVE = Path(__file__).with_name("data_history_1.tar.xz")
ZNODE = (
    b'{"format":3,"topic_uuid":"00000000000000000000000000000001","state":"online","config":{},'
    b'"partitions":[[[1],0,false]],"created_ms":1,"request_id":"","version":9,'
    b'"history":{"id":7,"stage":"active","catalogue":6,"rows":[[2,5,4,3,1]]}}'
)


def write(folder):
    site = Site(folder, None)
    with start(site, disk_reserve_bytes=0) as broker:
        create(broker)
        fill(broker, range(100))
        offload(broker)
    with tarfile.open(ARCHIVE, "w:xz") as archive:
        for path in (site.store, folder / "source"):
            archive.add(
                path, path.name, filter=lambda one: one.replace(uname="", gname="", deep=False)
            )


def test_the_history_is_restored_read_and_continued(tmp_path, broker, capfd):
    site = unpacked(ARCHIVE, tmp_path, capfd)
    expected = [(p, n, value_of(p, n)) for p in (0, 1) for n in range(200)]
    site.restore(broker)
    assert values_in(contents(broker)[0]) == [one for one in expected if one[1] < 100]
    with start(site) as source:
        assert all(row.local_start for row in rows(source))
        fill(source, range(100, 200))
        offload(source)
        assert values_in(contents(source)[0]) == expected


def test_the_znode():
    row = HistoryRow(first=2, end=5, size_bytes=4, last_ms=3, erased=1)
    assert znodes.decode_topic("t", ZNODE).history == HistoryRecord(7, "active", 6, (row,))


def test_a_history_is_not_adopted_into_a_cluster_with_another_id():
    local = RegistryState(9, {"t": znodes.decode_topic("t", ZNODE)})
    with pytest.raises(RegistryRefused, match="cannot adopt tiered"):
        topics_to_publish(local, RegistryState(), 1, "directory")


if __name__ == "__main__":
    write(Path(sys.argv[1]))
