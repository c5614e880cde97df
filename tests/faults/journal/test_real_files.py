"""The journal on a real file system, and the offline tools on the journal of format 1.

`python -m tests.faults.journal.test_real_files FOLDER` wrote the archives. Never replace them.
The one from release 0.4.0 has no filler, and its mark does not name the newest frame.
"""

import errno
import json
import os
import shutil
import sys
import tarfile
import time
from pathlib import Path

import pytest

from ringlog.broker.replicas.directories import deleted_name
from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.storage.errors import LogDirFailed
from ringlog.storage.fs.local import RealDirectory
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.storage.state.last_run import begin_run
from ringlog.storage.state.partition_identity import load_partition_identity
from ringlog.tools.cli import main
from tests.fixtures.archives import unpack
from tests.fixtures.broker import InProcessBroker

ARCHIVE_0_4_0 = Path(__file__).parents[2] / "compat" / "data_journal.tar.xz"
ARCHIVE = ARCHIVE_0_4_0.with_name("data_journal_with_end.tar.xz")
SEGMENT = f"t-0/{0:020d}.log"
VALUES = [b"record %02d" % number for number in range(10)]


def copy_while_running(folder):
    """Leave a data directory in `folder` whose records are only in the journal."""
    with (
        InProcessBroker(folder / "running", journal_bytes=256 << 10) as broker,
        Admin(broker.address) as admin,
        BatchProducer(broker.address) as producer,
    ):
        for topic in ("warm", "t"):
            admin.create_topic(topic, partitions=1, config={"retention.ms": "-1"})
        while not broker.core.partitions.journal.is_open:
            producer.send_and_wait("warm", b"", timeout=30)
        for value in VALUES:
            producer.send_and_wait("t", value, timeout=30)
        time.sleep(0.2)
        temporary = shutil.ignore_patterns("*.tmp")
        shutil.copytree(folder / "running" / "data", folder / "data", ignore=temporary)
    assert VALUES[-1] in (folder / "data" / "journal").read_bytes()
    assert not (folder / "running" / "data" / "journal").exists()


def served(folder, **options):
    with InProcessBroker(folder) as broker, Consumer(bootstrap_servers=broker.address) as consumer:
        return [record.value for record in consumer.replay("t", **options)]


@pytest.fixture(params=[ARCHIVE_0_4_0, ARCHIVE], ids=["0.4.0", "with end"])
def data(request, tmp_path):
    unpack(request.param, tmp_path)
    return tmp_path / "data"


@pytest.mark.parametrize("direct_io", ["as available", "unknown", "refused"])
def test_a_copy_of_a_running_broker_has_all_records(direct_io, tmp_path, monkeypatch):
    real_open = os.open

    def refusing_open(path, flags, *more, **named):
        if flags & getattr(os, "O_DIRECT", 0):
            raise OSError(errno.EINVAL, "Invalid argument")
        return real_open(path, flags, *more, **named)

    if direct_io == "unknown":
        monkeypatch.delattr(os, "O_DIRECT", raising=False)
    elif direct_io == "refused":
        monkeypatch.setattr(os, "open", refusing_open)
    copy_while_running(tmp_path)
    assert served(tmp_path) == VALUES


def test_format_1_opens(data):
    assert served(data.parent) == VALUES


def test_the_crash_count_of_format_1_is_read(data):
    root = RealDirectory(data)
    assert begin_run(root, DurableMarks.open(root), sync_all=False).earlier_crashes == 1
    root.close_files()


def test_dump_and_verify_include_the_journal_and_change_nothing(data, capsys):
    before = (data / "journal").read_bytes()
    for path in (data, data / "t-0", data / "t-0" / f"{0:020d}.log"):
        assert main(["log", "dump", str(path), "--records"]) == 0
        assert capsys.readouterr().out.count("record 0") == len(VALUES)
    assert main(["log", "verify", str(data), "--repair", "--dry-run", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["verdicts"][1]["records"] == len(VALUES)
    assert (data / "journal").read_bytes() == before


@pytest.mark.parametrize("lost", [0, 4, 9])
def test_a_repair_loses_only_the_damaged_batch(data, lost, capsys):
    journal = data / "journal"
    journal.write_bytes(journal.read_bytes().replace(VALUES[lost], b"X" * 9))
    assert main(["log", "dump", str(data)]) == 6
    assert main(["log", "verify", str(data), "--repair", "--dry-run"]) == 6
    assert f"LOSES offsets {lost} to {lost + 1} (exclusive) of t-0" in capsys.readouterr().out
    assert main(["log", "verify", str(data), "--repair"]) == 0
    assert served(data.parent, require_complete=False) == VALUES[:lost] + VALUES[lost + 1 :]


@pytest.mark.parametrize("first_lost", [0, 1])
def test_a_repair_keeps_the_batches_between_damaged_ones(data, first_lost):
    journal = data / "journal"
    for value in VALUES[first_lost::2]:  # these frames are neighbours on the disk
        journal.write_bytes(journal.read_bytes().replace(value, b"X" * 9))
    assert main(["log", "verify", str(data), "--repair"]) == 0
    assert served(data.parent, require_complete=False) == VALUES[1 - first_lost :: 2]


def test_a_repair_of_lost_marks_keeps_the_journaled_records(data):
    (data / "durable-marks").unlink()
    assert main(["log", "verify", str(data), "--repair"]) == 0
    assert served(data.parent) == VALUES


@pytest.mark.parametrize("lost", ["journal", "durable-marks", SEGMENT, "most of the journal"])
def test_dump_and_verify_notice_lost_records(data, lost, capsys):
    if lost == "most of the journal":
        with (data / "journal").open("r+b") as file:
            file.write(bytes((data / "journal").stat().st_size * 3 // 4))
    else:
        (data / lost).unlink()
    assert main(["log", "dump", str(data)]) == 6
    assert "journal" in capsys.readouterr().err.replace(str(data), "")
    assert main(["log", "verify", str(data)]) == 6


@pytest.mark.parametrize("missing", ["t-0", "t-0/partition.json"])
def test_a_repair_keeps_the_entries_of_a_missing_partition_and_repairs_others(data, missing):
    aside = (data / missing).rename(data.parent / "aside")
    (data / "warm-0" / "raft-log").unlink()
    assert main(["log", "verify", str(data), "--repair"]) == 6
    assert not list(data.glob("journal.*"))
    aside.rename(data / missing)
    assert main(["log", "verify", str(data)]) == 0
    assert served(data.parent) == VALUES


@pytest.mark.parametrize(("missing", "options"), [(SEGMENT, []), ("t-0", ["--drop-journaled"])])
def test_an_operator_gives_entries_up(data, missing, options, capsys):
    (data / missing).rename(data.parent / "aside")
    repair = ["log", "verify", str(data), "--repair", *options]
    assert main([*repair, "--dry-run"]) == 6
    assert "LOSES records within offsets 0 to 10 (exclusive) of t-0" in capsys.readouterr().out
    assert main(repair) == (0 if missing == SEGMENT else 6)
    assert not (data / "journal").exists()
    assert VALUES[-1] in (data / "journal.damaged-1").read_bytes()


def test_a_half_deleted_partition_is_not_damage(data, capsys):
    identity = load_partition_identity(RealDirectory(data / "t-0"))
    (data / SEGMENT).write_bytes(b"half removed")
    (data / "t-0").rename(data / deleted_name(identity.topic_partition, identity.topic_uuid))
    assert main(["log", "dump", str(data)]) == 0
    main(["log", "verify", str(data), "--repair"])
    (damage,) = [one for one in capsys.readouterr().out.splitlines() if one.startswith("damage:")]
    assert "registry.json lists this partition" in damage, "a real deletion changes that first"
    assert not list(data.glob("journal*"))


def test_the_next_process_learns_of_a_failed_flush(tmp_path):
    file = RealDirectory(tmp_path).open("file", create=True)

    def fail(_fd):
        raise OSError(errno.EIO, "Input/output error")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("ringlog.storage.portable.flush_data", fail)
        with pytest.raises(LogDirFailed):
            file.sync()
    file.close()
    assert not RealDirectory(tmp_path).sync_all()


if __name__ == "__main__":
    copy_while_running(Path(sys.argv[1]))
    copied = RealDirectory(Path(sys.argv[1]) / "data")
    begin_run(copied, DurableMarks.open(copied), sync_all=True)
    with tarfile.open(ARCHIVE, "w:xz") as new:
        new.add(copied.path, "data", filter=lambda one: one.replace(uname="", gname="", deep=False))
