"""A regular file is stored whole or not at all, and a pipe continues without a repeat."""

import gzip
import json
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from ringlog.client import Admin, BatchProducer
from ringlog.services.files import first_pass
from tests.features.file_jobs.conftest import append

GOOD = "id,at,city\n" + "1,1700000000000,Bern\n" * 600
DELIVERIES = ("--job=nightly", "--files-are=deliveries")


def piped(words, content):
    command = [sys.executable, "-m", "ringlog", *words]
    return subprocess.run(command, input=content, capture_output=True, check=False)


def test_a_refused_file_can_be_corrected_and_sent_again(target):
    append("a.csv", GOOD)
    append("b.csv", (GOOD + "2,1,Zürich\n").encode("cp1252"))
    text = target.produce("a.csv", "b.csv", code=2)
    assert "b.csv: line 602" in text
    assert "nothing was sent" in text
    target.produce("a.csv", "b.csv", "--encoding=cp1252")
    assert [one["city"] for one in target.values()] == ["Bern"] * 1200 + ["Zürich"]


@pytest.mark.parametrize("job", [(), DELIVERIES])
@pytest.mark.parametrize(
    ("last", "code", "cause"),
    [
        ("2,1700000000000\n", 2, "2 of 3 columns"),
        ('2,1700000000000,"Oslo\n', 2, "not valid CSV"),
        ("2,9700000000000,Oslo\n", 3, "too far in the future"),
        pytest.param("2,1700000000000," + "x" * 100_000 + "\n", 3, "limit is 100000", id="large"),
    ],
)
def test_a_bad_last_row_stores_nothing(target, job, last, code, cause):
    text = target.produce(append("a.csv", GOOD + last), "--timestamp-field=at", *job, code=code)
    assert cause in text
    assert "602" in text
    assert not target.records()


@pytest.mark.parametrize("options", [(), DELIVERIES, ("--bad-rows=bad",)])
def test_a_cut_off_archive_stores_nothing(target, options):
    target.produce(append("a.csv.gz", gzip.compress(GOOD.encode(), 0)[:-20]), *options, code=2)
    assert not target.records()


def test_a_late_row_without_a_key_for_a_compacted_topic_stores_nothing(target):
    with Admin(target.address) as admin:
        admin.alter_topic(target.topic, {"cleanup.policy": "compact"})
    append("a.csv", GOOD + ",1,Oslo\n")
    assert "has no key" in target.produce("a.csv", "--key-field=id", "--allow-null-keys", code=3)
    assert not target.records()


def test_the_topics_limit_applies_after_compression(target):
    target.produce(append("a.log", "1" * 200_000), "--compression=gzip")
    assert len(target.records()) == 1


@pytest.mark.parametrize("room", ["memory", "file", "too little", "no folder"])
def test_rows_are_the_same_wherever_they_wait(target, monkeypatch, room):
    append("a.csv", GOOD + "2\n" + GOOD)
    if room != "memory":
        monkeypatch.setattr(first_pass, "MAX_MEMORY_BYTES", 1)
    if room == "too little":
        monkeypatch.setattr(first_pass, "MAX_KEPT_BYTES", 30_000)
    with Path("a.csv").open() as stdin, monkeypatch.context() as patch:
        if room == "no folder":  # pytest needs the folder again before the test has ended
            patch.setattr(tempfile, "tempdir", "missing")
        monkeypatch.setattr("sys.stdin", stdin)
        text = target.produce("--format=csv", "--bad-rows=bad")
    assert text.count("repeats the header row") == 1
    assert len(target.records()) == 1200
    assert json.loads(Path("bad").read_text())["line"] == 602


def test_a_file_that_is_named_twice_is_sent_once(target):
    assert "sent once" in target.produce(append("in/a.log", "1\n"), "in", Path("in").resolve())
    assert target.values() == [1]


@pytest.mark.parametrize(
    ("middle", "cities"),
    [
        ("2,1,Zürich\n".encode("cp1252"), ["Zürich"]),
        ("2,1,Zürich\n".encode() + b"3,1,\xff\n", ["Zürich"]),
        (b"2,1," + b"x" * 100_000 + b"\n", []),
    ],
    ids=["cp1252", "damage", "large"],
)
def test_the_printed_command_continues_a_pipe(target, middle, cities):
    content = GOOD.encode() + middle + b"4,1,Oslo\n"
    stopped = piped(["produce", target.topic, "--format=csv", "-b", target.address], content)
    command = stopped.stderr.decode().partition("pipe the same input to: ringlog ")[2]
    assert piped(shlex.split(command), content).returncode == 0
    assert [one["city"] for one in target.values()] == ["Bern"] * 600 + cities + ["Oslo"]


def test_an_interrupt_just_after_a_send_repeats_no_row(target, monkeypatch):
    send = BatchProducer.send

    def interrupted(*arguments):
        send(*arguments)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(BatchProducer, "send", interrupted)
        text = target.produce(append("a.log", "1\n2\n"), code=130)
    target.run(*shlex.split(text.partition("run: ringlog ")[2]))
    assert target.values() == [1, 2]
