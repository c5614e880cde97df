"""A delivery is stored once when it is archived, and an upload gives no cut value."""

import bz2
import gzip
import lzma
import os
import shutil
import socket
import subprocess
import sys
from compression import zstd
from pathlib import Path

import pytest

from ringlog.client import BatchProducer
from ringlog.storage import portable
from tests.features.file_jobs.conftest import append
from tests.features.file_jobs.test_kinds_of_files import CSV, DELIVERIES, write

CODECS = {".gz": gzip, ".bz2": bz2, ".xz": lzma, ".zst": zstd}
sees_writers = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")


def job(target, *options, code=0):
    return target.job("in", DELIVERIES, *options, code=code)


def compress(source, name, *, time="exact", keeps=False):
    """Do what a compressor does. bzip2 keeps whole seconds, and a pipe keeps no time."""
    modified_ns = Path(source).stat().st_mtime_ns
    append(name, CODECS[Path(name).suffix].compress(Path(source).read_bytes()))
    times = {"exact": modified_ns, "seconds": modified_ns // 10**9 * 10**9}
    os.utime(name, ns=(0, times.get(time, modified_ns + 5 * 10**9 + 1)))
    if not keeps:
        Path(source).unlink()


@pytest.mark.parametrize(
    ("archive", "time", "keeps"),
    [
        ("new/pay{}.csv.bz2", "seconds", False),
        ("new/done/pay{}.csv.gz", "exact", False),
        ("done/pay{}.csv.bz2", "seconds", False),
        ("done/2024-03-0{}_x.csv.zst", "seconds", False),
        ("new/pay{}.csv-20240304.xz", "exact", False),
        ("new/pay{}.csv.gz", "exact", True),
        ("done/pay{}.csv.20240304.bz2", "seconds", True),
        ("new/pay{}.csv.gz", "none", True),
        ("done/pay{}.csv.gz", "none", False),
    ],
)
@pytest.mark.parametrize("end", ["", "\n"])
def test_an_archive_is_not_sent_again(target, archive, time, keeps, end):
    """The first two deliveries are equal, and each must be stored."""
    for night, amount in enumerate("112"):
        name = write(f"in/new/pay{night}.csv", f"amount\n0\n{amount}{end}")
        job(target, *CSV)
        compress(name, f"in/{archive.format(night)}", time=time, keeps=keeps)
        assert ("warning" in job(target, *CSV)) == (time == "none")
        assert "warning" not in job(target, *CSV)
    assert [one["amount"] for one in target.values()] == list("010102")


@pytest.mark.parametrize(
    "script",
    [
        "mv in/a in/done && gzip in/done/a",
        "gzip -k in/a",
        "cp -p in/a in/done/b && rm in/a",
    ],
)
def test_real_commands_and_unpacking(target, script):
    Path("in/done").mkdir(parents=True)
    write("in/a", "1\n2\n")
    job(target)
    write("later", "")  # a copy must be younger than the time that it keeps
    subprocess.run(script, shell=True, check=True)
    job(target)
    subprocess.run(["gzip", "--decompress", "--force", "--recursive", "--quiet", "in"], check=False)
    assert not list(Path("in").rglob("*.gz"))
    job(target)
    assert target.values() == [1, 2]


def test_a_reused_name_is_archived_after_each_run(target):
    for night in range(3):
        write("in/due", "1\n")
        job(target)
        compress("in/due", f"in/done/due-{night}.bz2", time="seconds")
    job(target)
    assert target.values() == [1, 1, 1]


def test_plain_copies_with_one_time_are_deliveries_of_their_own(target):
    write("sales", "1\n")
    for store in ("north", "south"):
        shutil.copy2("sales", write(f"in/{store}/sales", ""))
        job(target)
    assert target.values() == [1, 1]


def test_a_file_and_its_archive_are_both_new(target):
    compress(write("in/a", "1\n"), "in/a.gz", keeps=True)
    job(target)
    Path("in/a").unlink()
    job(target)
    assert target.values() == [1]


@pytest.mark.parametrize(
    ("first", "second", "rows", "time", "keeps"),
    [
        ("north", "south.gz", "1\n", "exact", True),
        ("monday/a", "tuesday/a.gz", "1\n", "none", True),
        ("monday", "tuesday.gz", "1\n", "none", False),
        ("a", "done/a.gz", "1\n2\n", "seconds", False),
        ("day=1/a", "day=2/a.gz", "1\n", "exact", False),
    ],
)
def test_another_delivery_is_not_taken_for_an_archive(target, first, second, rows, time, keeps):
    def objects(text):
        return "".join(f'{{"n": {line}}}\n' for line in text.split())

    modified_ns = Path(write(f"in/{first}", objects("1"))).stat().st_mtime_ns
    job(target)
    os.utime(write("other", objects(rows)), ns=(0, modified_ns))
    compress("other", f"in/{second}", time=time)
    if not keeps:
        Path("in", first).unlink()
    job(target)
    assert [one["n"] for one in target.values()] == [1, *map(int, rows.split())]


@pytest.mark.parametrize(("written", "code"), [(0, 0), (-10, 2)])
def test_a_run_during_the_compression_repeats_no_row(target, written, code):
    source = Path(write("in/a", "".join(f"{n}\n" for n in range(2000))))
    job(target)
    packed = gzip.compress(source.read_bytes())
    append("in/a.gz", packed[:written])
    job(target, code=code)
    shutil.copystat(source, append("in/a.gz", packed[written:]))
    source.unlink()
    job(target)
    assert target.values() == list(range(2000))


def test_the_archive_of_an_interrupted_delivery_is_continued(target):
    write("in/a", '{"id": 1}\n{}\n{"id": 3}\n')
    job(target, "--key-field=id", code=2)
    compress("in/a", "in/done/a.bz2", time="seconds")
    job(target, "--key-field=id", "--bad-rows=bad")
    assert [one["id"] for one in target.values()] == [1, 3]


@sees_writers
@pytest.mark.parametrize("final_name", ["in/a", "in/b"])
@pytest.mark.parametrize(("cut", "code"), [(2, 1), (5, 0), (7, 1)])
def test_an_upload_is_continued_and_a_cut_row_is_held_back(target, cut, code, final_name):
    text = b"1250\n1250\n7\n"
    with Path(append("in/a", "")).open("wb", buffering=0) as upload:
        upload.write(text[:cut])
        for _ in range(2):
            assert ("that row was not sent" in job(target, "--quiet", code=code)) == bool(code)
        upload.write(text[cut:])
    Path("in/a").rename(final_name)
    job(target)
    assert target.values() == [1250, 1250, 7]


@pytest.mark.parametrize("sends_all", [False, True])
def test_an_upload_that_no_run_saw_is_refused_when_its_row_grows(target, sends_all):
    write("in/a", "1\n12")
    assert "warning" not in job(target)
    append("in/a", "50\n")
    write("in/b", "7\n")
    for _ in range(2):
        assert "the stored row is cut off" in job(target, "--quiet", code=2)
    assert target.values() == [1, 12, 7]
    if sends_all:
        target.run("job", "delete", target.topic, "nightly", "--part", "a", "--yes")
    else:
        write("in/rest", "1250\n")
        Path("in/a").unlink()
    job(target)
    assert target.values()[3:] == ([1, 1250] if sends_all else [1250])


@sees_writers
def test_an_upload_is_seen_although_its_process_is_hidden(target):
    """/proc shows neither OpenSSH's SFTP server nor a process outside the job's container."""
    one, other = socket.socketpair()
    with one, other:
        with Path(append("in/a", "1\n12")).open("ab") as upload:
            socket.send_fds(one, [b"."], [upload.fileno()])  # open, but in no process
        os.utime("in/a", (0, 0))
        assert "left for a later run" in job(target, "--min-age=1h")
        assert "that row was not sent" in job(target, code=1)
    append("in/a", "50\n")
    job(target)
    assert target.values() == [1, 1250]


@sees_writers
def test_a_new_file_on_a_network_share_may_have_a_writer_elsewhere(target, monkeypatch):
    device = Path().stat().st_dev
    mount = f"36 25 {os.major(device)}:{os.minor(device)} / /in rw shared:1 - nfs4 files:/in rw\n"
    monkeypatch.setattr(portable, "MOUNTS", Path(append("mounts", mount)))
    os.utime(write("in/a", "12"), (0, 2**32))  # stays recent however slow the test is
    assert "--complete-files" in job(target, code=1)


@sees_writers
def test_the_open_last_row_of_another_users_new_file_is_held_back(target, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: Path().stat().st_uid + 1)
    write("in/whole", "1\n")
    os.utime(write("in/old", "2"), (0, 0))
    assert "warning" not in job(target)
    os.utime(write("in/new", "3"), (0, 2**32))  # stays recent however slow the test is
    assert "--complete-files" in job(target, code=1)
    assert target.values() == [2, 1]
    job(target, "--complete-files")
    assert target.values() == [2, 1, 3]


@sees_writers
def test_a_last_row_without_a_line_ending_is_sent_once_its_file_is_closed(target):
    with Path(append("in/a", "")).open("wb", buffering=0) as stream:
        stream.write(b"1\n2")
        job(target, code=1)
        assert target.values() == [1]
    job(target)
    write("in/a", "1\n2\n3\n")
    job(target)
    assert target.values() == [1, 2, 1, 2, 3], "once it is closed, a change is a new delivery"


@sees_writers
def test_min_age_leaves_an_upload_for_a_later_run(target):
    os.utime(write("in/old", "1\n"), (0, 0))
    write("in/recent", "2\n")
    with Path("in/stalled").open("wb", buffering=0) as upload:
        upload.write(b"12")
        os.utime("in/stalled", (0, 0))
        assert "in/recent, in/stalled" in job(target, "--min-age=1h", "--quiet")
        upload.write(b"50")
    assert target.values() == [1]
    for name in ("in/recent", "in/stalled"):
        os.utime(name, (0, 0))
    assert "warning" not in job(target, "--min-age=1h")
    assert target.values() == [1, 2, 1250]
    assert "only for deliveries" in target.job("in", "--min-age=1h", code=2)


def test_a_position_of_0_9_0_continues_an_upload(target):
    inode = Path(append("in/a", "1\n2\n3\n")).stat().st_ino
    stored = (
        '{"version":1,"rows":2,"records":2,"checksum":1776384097,"is_done":true,"stamp":"4:0:0:0",'
        f'"file":{{"name":"a","inode":{inode},"was_open":true}}}}'
    )
    target.produce(append("first", "1\n2\n"), "--job", "other", DELIVERIES)
    with BatchProducer(target.address) as producer:
        producer.send(f"{target.topic}.ringlog-jobs", stored, "nightly/a").result()
    job(target, "--format=bytes")
    assert target.values() == [1, 2, 3]
