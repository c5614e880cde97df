"""A job follows its files through renames, rotation, compression, copies and links."""

import gzip
import json
import os
import shlex
import shutil
import time
from pathlib import Path

import pytest

from ringlog.client import BatchProducer
from ringlog.client.jobs.writer import JobWriter
from ringlog.services.files.folders import InputFile
from ringlog.services.files.jobs.snapshots import snapshot_of
from tests.features.file_jobs.conftest import append

LOG = Path("in/app.log")


def move(old, new):
    """Rename a file, or compress it without keeping its time."""
    Path(new).parent.mkdir(exist_ok=True)
    if str(new).endswith(".gz") and not str(old).endswith(".gz"):
        append(new, gzip.compress(Path(old).read_bytes()))
        Path(old).unlink()
    else:
        Path(old).rename(new)


@pytest.mark.parametrize(
    "name", ["app.log.1", "app.log-20240304.gz", "app.1.log.gz", "old/app.log.1.gz", "saved\udcff"]
)
def test_a_rotated_log_continues_before_the_new_one(target, name):
    target.job(append(LOG, "1\n").parent)
    move(append(LOG, "2"), f"in/{name}")
    append(LOG, "1\n3\n")
    assert "was 'app.log', and continues after its 1 row" in target.job("in")
    assert "sent 0 records" in target.job("in")
    assert target.values() == [1, 2, 1, 3]


def test_the_first_run_sends_the_oldest_file_first(target):
    for suffix, text in (("", "4\n"), (".1", "3\n"), (".2", "2\n"), (".10", "1\n")):
        os.utime(append(f"in/events.jsonl{suffix}", text), (0, 0))
    target.job("in")
    assert target.values() == [1, 2, 3, 4]


@pytest.mark.parametrize("is_deleted", [False, True])
@pytest.mark.parametrize("name", ["day{}.log", "a.log-2024030{}", "batch.{}", "{}/a", "a-{}.log"])
def test_a_new_file_may_repeat_the_rows_of_an_earlier_one(target, name, is_deleted):
    first = append(Path("in", name.format(1)), "1\n")
    target.job("in")
    if is_deleted:
        first.unlink()  # the next file probably gets its inode
    append(Path("in", name.format(2)), "1\n")
    target.job("in")
    assert target.values() == [1, 1]


def test_a_csv_header_is_no_match(target):
    target.job(Path(append("in/a.csv", "n\n")).parent, "--format", "csv-text")
    append("in/a.csv.1", "n\n1\n")
    append("in/a.csv", "2\n")
    assert "continues" not in target.job("in", "--format", "csv-text")
    assert target.values() == [1, 2]


@pytest.mark.parametrize("link", [os.link, os.symlink, shutil.copy2])
def test_a_link_or_a_copy_is_not_sent_again(target, link):
    target.job(append(LOG, "1\n").parent)
    link(LOG.absolute(), "in/current")
    assert "in/current is" in target.job("in")
    target.job(append(LOG, "2\n").parent)
    assert target.values() == [1, 2]


def test_a_run_in_the_middle_of_a_compression(target):
    packed = gzip.compress(append(LOG, "1\n2\n").read_bytes())
    target.job(Path(append("in/app.log.gz", packed[:12])).parent)
    append("in/app.log.gz", packed[12:])
    LOG.unlink()
    target.job("in")
    assert target.values() == [1, 2]


@pytest.mark.parametrize("options", [(), ("--format=bytes",)])
def test_a_log_that_is_truncated_while_it_is_read(target, monkeypatch, options):
    add = JobWriter.add

    def rotate(writer, step):
        monkeypatch.setattr(JobWriter, "add", add)
        shutil.copy(LOG, "in/app.log.1")
        LOG.write_bytes(bytes(LOG.stat().st_size) + b"30000\n")
        add(writer, step)

    append(LOG, "".join(f"{n}\n" for n in range(30_000)))
    monkeypatch.setattr(JobWriter, "add", rotate)
    target.job("in", *options)
    assert target.values() == list(range(30_001))


def test_a_line_that_is_finished_after_the_rotation_is_sent_whole(target):
    target.job(append(LOG, "1\n2").parent)
    move(LOG, "in/app.log.1")
    target.job("in")
    move(append("in/app.log.1", "0\n3\n"), "in/app.log.2.gz")
    assert "has grown since" in target.job("in")
    assert target.values() == [1, 2, 20, 3]
    assert json.loads(target.run("job", "describe", target.topic, "nightly", "--json")) == [
        {"part": "app.log.2.gz", "done": True, "records": 4, "bad_rows": 0, "waiting": 0}
    ]


def test_other_options_do_not_make_a_rotated_log_new(target):
    target.job(append(LOG, "1\n2\n").parent)
    move(LOG, "in/app.log.1.gz")
    target.job(append(LOG, "3\n").parent, "--encoding=utf-16-le", code=2)
    target.job("in")
    assert target.values() == [1, 2, 3]


def test_a_part_is_forgotten_by_its_latest_name(target):
    target.job(append(LOG, "1\n").parent)
    move(LOG, "in/app.log.1")
    target.job(append(LOG, "2\n").parent)
    target.run("job", "delete", target.topic, "nightly", "--part", "app.log")
    target.job("in")
    assert target.values() == [1, 2, 2]


def test_unchanged_and_renamed_files_are_not_read(target, monkeypatch):
    append("in/other.log", "2\n")
    target.job(append(LOG, "1\n").parent)
    move(LOG, "in/app.log.1")
    monkeypatch.delattr("ringlog.services.files.formats.input_formats.InputFormat.rows")
    assert "sent 0 records" in target.job("in")


@pytest.mark.parametrize(
    ("part", "more"),
    [
        ("app.log", '"stamp":"4:5:6:7"'),
        (
            "first.log#2",
            (
                '"stamp":"","file":{"name":"app.log","inode":7,"born_ns":4,"modified_ns":5,'
                '"head":2212294583,"options":1,"types":{"day":"int"},"is_waiting":true}'
            ),
        ),
    ],
    ids=["0.6.0", "0.7.0"],
)
def test_stored_positions_continue_through_a_rotation(target, part, more):
    stored = f'{{"version":1,"rows":2,"records":2,"checksum":1776384097,{more}}}'
    target.produce(append(LOG, "1\n2\n"), "--job", "other", "--files-are=logs")
    with BatchProducer(target.address) as producer:
        producer.send(f"{target.topic}.ringlog-jobs", stored, f"nightly/{part}").result()
    move(append(LOG, "3\n"), "in/app.log.1.gz")
    target.job(append(LOG, "4\n").parent, "--format=bytes")
    assert target.values() == [1, 2, 3, 4]


def test_a_position_of_0_8_0_has_the_header_of_its_log(target):
    stored = (
        '{"version":1,"rows":1,"records":1,"checksum":2680731582,"is_done":true,"stamp":"",'
        '"file":{"name":"v.csv","header":[";",["a","b"]]}}'
    )
    target.produce(append("first", "0\n"), "--job", "other", "--files-are=logs")
    with BatchProducer(target.address) as producer:
        producer.send(f"{target.topic}.ringlog-jobs", stored, "nightly/v.csv").result()
    target.job(append("v.csv", "1;2\n3;4\n"), "--format=csv", "--csv-as-json")
    assert target.values() == [0, {"a": "3", "b": "4"}]


def test_files_that_were_written_together_are_not_the_same(target):
    names = [append(name, "1\n") for name in ("north", "south")]
    for name in names:
        os.utime(name, ns=(0, Path("south").stat().st_mtime_ns))
        if not snapshot_of(InputFile(name, name, {})).born_ns:
            pytest.skip("the file system keeps no time of creation")
        target.job(name)
    assert target.values() == [1, 1]


@pytest.mark.parametrize("copy", [shutil.copy, shutil.copy2])
@pytest.mark.parametrize("suffix", ["", ".gz"])
def test_a_truncated_log_may_get_the_same_lines_every_day(target, suffix, copy):
    target.job(append(LOG, "1\n").parent)
    for day in (1, 2):
        move(copy(LOG, "copy"), f"{LOG}-2024030{day}{suffix}")
        time.sleep(0.02)  # the times of files advance in ticks
        LOG.write_text("1\n")
        target.job("in")
    assert target.values() == [1, 1, 1]


def test_the_log_of_a_numbered_worker_is_not_rotated(target):
    append(LOG, "")
    time.sleep(0.02)
    append("in/app-1.log", "2")
    target.job(append(LOG, "1\n").parent)
    append("in/app-1.log", "0\n")
    target.job("in")
    assert target.values() == [1, 20]


def test_a_log_that_was_edited_and_then_rotated_is_refused(target):
    target.job(append(LOG, "1\n2\n3\n").parent)
    LOG.write_text("1\n3\n")
    move(LOG, "in/app.log.1")
    assert "app.log.1: the file was rewritten" in target.job(append(LOG, "4\n").parent, code=2)
    move("in/app.log.1", "in/app.log.2.gz")
    move(LOG, "in/app.log.1")
    text = target.job(append(LOG, "5\n").parent, code=2)
    assert target.values() == [1, 2, 3, 4, 5]
    target.run(*shlex.split(text.partition("run: ringlog ")[2]))
    target.job("in")
    assert target.values() == [1, 2, 3, 4, 5, 1, 3]


@pytest.mark.parametrize("rotate", [move, shutil.copy])
def test_logs_with_the_same_first_line_and_a_skipped_night(target, rotate):
    append(LOG, "0\n1\n")
    for day in range(2, 7):
        if day != 4:
            target.job("in")
        if day > 2:
            move("in/app.log.1", "in/app.log.2")
        rotate(LOG, "in/app.log.1")
        LOG.write_text(f"0\n{day}\n")
    target.job("in")
    assert target.values() == [value for day in range(1, 7) for value in (0, day)]


def test_a_waiting_row_is_not_lost_in_silence(target):
    target.job(append("daily", "1\n2"), "--reused-names")
    move(append("next", "3\n"), "daily")
    assert "before all its rows were sent" in target.job(
        "daily", "--reused-names", "--quiet", code=2
    )
    assert "warning" not in target.job("daily", "--reused-names")


def test_a_daily_file_may_repeat_one_whose_last_row_waited(target):
    for text, code in (("1\n2", 0), ("1\n3\n", 2)):
        move(append("next", text), "daily")
        target.job("daily", "--reused-names", code=code)
    assert target.values() == [1, 1, 3]


@pytest.mark.parametrize(
    ("name", "modified_ns"), [("{}.jsonl", 10**18), ("store={}/a.jsonl", 10**18 + 1)]
)
def test_unpacked_files_may_share_their_time_and_rows(target, name, modified_ns):
    for store in ("north", "south"):
        os.utime(append(f"in/{name.format(store)}", "{}\n"), ns=(0, modified_ns))
        target.job("in")
    assert len(target.values()) == 2


@pytest.mark.parametrize(
    ("old", "new"),
    [("app.log", "app.log.1.gz"), ("app.log.1", "app.log.2.gz"), ("app.log", "old/app.log.1.gz")],
)
def test_only_the_name_shows_a_rotation_if_no_file_takes_the_old_one(target, old, new):
    target.job(append(Path("in", old), "1\n").parent)
    move(f"in/{old}", f"in/{new}")
    target.job("in")
    assert target.values() == [1]


@pytest.mark.parametrize(
    ("name", "pack"), [("app.log.1", bytes), ("app.log.1.gz", gzip.compress)], ids=["plain", "gzip"]
)
def test_an_empty_rotated_log_may_take_the_name_of_a_deleted_one(target, name, pack):
    rotated = append(LOG.with_name(name), pack(b"1\n2\n"))
    append(LOG, "")
    target.job("in")
    rotated.unlink()
    append(rotated, pack(b""))
    target.job("in")
    append(LOG, "3\n")
    target.job("in")
    assert target.values() == [1, 2, 3]


def test_a_rotated_log_that_is_empty_while_it_is_copied_back_is_not_sent_again(target):
    rotated = append(LOG.with_name("app.log.1"), "1\n2\n")
    append(LOG, "3\n")
    target.job("in")
    rotated.write_bytes(b"")
    target.job("in")
    append(rotated, "1\n2\n")
    target.job("in")
    assert target.values() == [1, 2, 3]
