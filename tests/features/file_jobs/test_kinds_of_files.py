"""`--files-are` says what a job's files are."""

import gzip
import os
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from tests.features.file_jobs.conftest import append
from tests.features.file_jobs.test_rotation import LOG, move

DELIVERIES = "--files-are=deliveries"
LOGS = "--files-are=logs"
CSV = ("--format=csv", "--csv-as-json")


def write(name, text):
    time.sleep(0.02)  # the times of files advance in ticks
    Path(append(name, "")).write_text(text)
    return name


def test_each_delivery_is_sent_whole_and_once(target):
    for text in ("n\n1", "n\n1", "n\n1\n2"):
        write("in/due.csv", text)
        for _ in range(2):
            assert "warning" not in target.job("in", "--format=csv-text", DELIVERIES)
    shutil.copytree("in", "moved")
    target.job("moved", "--format=csv-text", DELIVERIES)
    move("moved/due.csv", "moved/done/monday.csv")
    target.job("moved", "--format=csv-text", DELIVERIES)
    subprocess.run(["gzip", "moved/done/monday.csv"], check=True)
    target.job("moved", "--format=csv-text", DELIVERIES)
    assert target.values() == [1, 1, 1, 2]


def test_an_interrupted_delivery_is_continued(target, unchecked):
    options = (write("a", '{"id": 1}\n{}\n'), "--key-field=id", DELIVERIES)
    for _ in range(2):
        assert "warning" not in target.job(*options, code=2)
    write("a", '{"id": 1}\n{"id": 2}\n{}\n')
    assert "counts as corrected" in target.job(*options, code=2)
    write("a", '{"id": 3}\n')
    assert "the rest of a after row 2 is lost" in target.job(*options, code=2)
    target.job(*options)
    assert [one["id"] for one in target.values()] == [1, 2, 3]


def test_the_option_needs_a_job(target):
    assert "needs --job" in target.produce(write("a", "1\n"), LOGS, code=2)


@pytest.mark.parametrize("options", [(), ("--reused-names",)])
def test_a_job_needs_the_option(target, options):
    assert "needs --files-are" in target.produce(write("a", "1\n"), "--job=j", *options, code=2)
    assert not target.records()


@pytest.mark.parametrize(
    ("hours", "options", "order"),
    [
        ({"a": 3, "a.1": 2, "a.2": 1}, (LOGS,), [1, 2, 3]),
        ({"a": 1, "a.1": 2, "a.2": 3}, (LOGS,), [3, 2, 1]),
        ({"a.jsonl": 3, "a-1.jsonl": 1, "a-2.jsonl": 2}, (LOGS,), [1, 2, 3]),
        ({"a": 3, "a.1": 2, "a.2": 1}, (DELIVERIES,), [3, 2, 1]),
    ],
)
def test_the_order_of_the_files(target, hours, options, order):
    for name, hour in hours.items():
        os.utime(append(name, f"{hour}\n"), (0, hour * 3600))
    assert not target.job(*hours, "--quiet", *options)
    assert target.values() == order


@pytest.mark.parametrize("kept", [12, 2000, -4])
@pytest.mark.parametrize("is_known", [False, True])
def test_a_cut_off_archive_does_not_stop_the_other_files(target, kept, is_known):
    append(LOG, "".join(f"{n}\n" for n in range(2000)))
    if is_known:
        target.job("in")
    packed = gzip.compress(append(LOG, "2000\n").read_bytes())
    LOG.unlink()
    append("in/app.log.1.gz", packed[:kept])
    for number in (2001, 2002):
        text = target.job(append(LOG, f"{number}\n").parent, code=2)
        assert "app.log.1.gz: the gzip input is cut off" in text
        assert target.values()[-1] == number
    append("in/app.log.1.gz", packed[kept:])
    target.job("in")
    assert sorted(target.values()) == list(range(2003))


@pytest.mark.parametrize(
    ("archive", "nights"), [("v.csv-{}", "123"), ("v.csv-{}.gz", "3"), ("old/{}.csv.gz", "123")]
)
def test_a_rotated_csv_keeps_the_columns_of_its_log(target, archive, nights):
    log = append("in/v.csv", "Day;page\n")
    for day in "123":
        for _ in range(2):
            append(log, f'{day};"page"\n')
            if day in nights:
                target.job("in", *CSV, "--key-field=Day")
        move(shutil.copy(log, "copy"), f"in/{archive.format(day)}")
        write(log, "")
        if day in nights:
            target.job("in", *CSV, "--key-field=Day")
    assert target.values() == [{"Day": day, "page": "page"} for day in "112233"]


def test_a_new_header_replaces_that_of_the_log(target):
    for day, text in enumerate(["a,b\n1,2\n", "a,c\n3,4\n", "x,y\n"]):
        write("in/v.csv", text)
        target.job("in", *CSV, LOGS)
        move("in/v.csv", f"in/v.csv-{day}")
    assert target.values() == [{"a": "1", "b": "2"}, {"a": "3", "c": "4"}, {"a": "x", "c": "y"}]


def test_each_delivery_has_its_own_header(target):
    for text in ("a\n1\n", "b\n2\n"):
        target.job(write("v.csv", text), *CSV, DELIVERIES)
    assert target.values() == [{"a": "1"}, {"b": "2"}]


@pytest.mark.parametrize("title", ["Sales,,\n", "Sales,,\n,,\n2024-03-04,,\n"])
def test_a_title_is_no_row_of_a_rotated_csv(target, title):
    write("in/v.csv.1", "a,b,c\n1,2,3\n")
    write("in/v.csv", f"{title}a,b,c\n4,5,6\n")
    assert "above the header row" in target.job("in", *CSV, LOGS, code=2)
    write("in/v.csv", "x,,\n4,5,6\na,b,c\n")
    target.job("in", *CSV, LOGS)
    assert [one["a"] for one in target.values()] == ["1", "x", "4"]


@pytest.mark.parametrize("nights", [(1, 2, 3), (1, 3), (3,)])
@pytest.mark.parametrize("archive", ["app.log-2024030{}", "app.log-2024030{}.gz", "old/{}"])
def test_a_truncated_log_may_repeat_its_lines_and_add_more(target, archive, nights):
    for day in (1, 2, 3):
        write(LOG, "".join(f"{n}\n" for n in range(2 * day)))
        if day in nights:
            assert "warning" not in target.job("in", "--files-are=truncated-logs")
        move(shutil.copy(append(LOG, f"{2 * day}\n"), "copy"), f"in/{archive.format(day)}")
    expected = [*range(3), *range(5), *range(6)]
    assert sorted(target.values()) == sorted(expected)
    if 2 in nights or archive.startswith(LOG.name):  # otherwise nothing shows their order
        assert target.values() == expected


def test_a_copied_log_that_may_have_been_truncated_is_reported(target):
    target.job(write(LOG, "1\n").parent, LOGS)
    shutil.copy(LOG, "in/app.log.1")
    assert "truncated-logs" in target.job(write(LOG, "1\n2\n").parent, LOGS, "--quiet")
    assert target.values() == [1, 2]
