"""`ringlog produce --job` stores each row once."""

import gzip
import json
import os
import shlex
import shutil
import time
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from ringlog.client import Admin, BatchProducer
from ringlog.client.jobs.writer import JobWriter
from ringlog.tools.cli import main
from tests.features.backup.conftest import Site
from tests.features.file_jobs.conftest import Target, append
from tests.fixtures.mirror import Pair
from tests.fixtures.secured import SecuredBroker


def test_later_runs_send_only_what_is_new(target):
    append("in/a.log", "1\n2\n3")
    assert "a.log: the last line has no line ending" in target.job("in", "--quiet")
    append("in/a.log", "0\n")
    append("in/b.log.gz", gzip.compress(b"4"))
    append("in/c.log", '{"whole": true}')
    assert "sent 3 records" in target.job("in")
    assert "sent 0 records" in target.job("in")
    append("in/c.log", "\n5")
    target.job("in", "--complete-files")
    assert target.values() == [1, 2, 30, 4, {"whole": True}, 5]
    assert json.loads(target.run("job", "list", target.topic, "--json")) == [
        {"job": "nightly", "parts": 3, "unfinished": 0, "records": 6, "bad_rows": 0}
    ]
    assert "b.log.gz" in target.run("job", "describe", target.topic, "nightly")


def test_files_are_recognized_in_another_place(target):
    target.job(Path(append("in/2024/a.log", "1\n")).parent.parent)
    shutil.copytree("in", "other/copy")
    for path in ("other/copy", "other", "other/copy/2024/a.log"):
        append("other/copy/2024/a.log", "2\n")
        target.job(path)
    assert target.values() == [1, 2, 2, 2]


@pytest.mark.parametrize("new", ["n\n1\n3\n", "n\n1\n", "n\n1\n20\n3\n", "m\n1\n2\n", ""])
def test_a_rewritten_file_is_refused_until_it_is_forgotten(target, new):
    options = (append("a b.csv", "n\n1\n2\n"), "--format", "csv-text")
    target.job(*options)
    Path("a b.csv").write_text(new)
    text = target.job(*options, code=2)
    assert "a b.csv: the file was rewritten" in text
    assert target.values() == [1, 2]
    target.run(*shlex.split(text.partition("run: ringlog ")[2]))
    target.job(*options)
    assert target.values() == [1, 2, *map(int, new.split()[1:])]


@pytest.mark.parametrize("other", ["b.jsonl", "a-2024.jsonl"])
def test_a_rewritten_file_does_not_stop_the_others(target, other):
    target.job(Path(append("in/a.jsonl", "1\n")).parent)
    Path("in/a.jsonl").write_text("2\n")
    append(f"in/{other}", "3\n")
    assert "--reused-names" in target.job("in", code=2)
    assert target.values() == [1, 3]


def test_a_daily_file_of_the_same_name(target):
    for text in ("1\n2\n", "1\n3\n", "1\n3\n"):
        Path("daily").write_text(text)
        target.job("daily", "--reused-names")
        assert "sent 0 records" in target.job("daily", "--reused-names")
    target.job(append("daily", "4\n"), "--reused-names")
    assert target.values() == [1, 2, 1, 3, 1, 3, 4]


def test_a_night_of_bad_rows_fails_once_and_other_options_send_them(target):
    options = ("in", "--bad-rows", "bad", "--key-field")
    append("in/a.jsonl", '{"id": 1}\n')
    target.job(*options, "id")
    append("in/b.jsonl", '{"key": 2}\n')
    assert "no row could be sent" in target.job(*options, "id", code=2)
    target.job(*options, "id")
    target.job(*options, "wrong", code=2)
    target.job(*options, "key")
    assert target.values() == [{"id": 1}, {"key": 2}]
    assert len(Path("bad").read_text().splitlines()) == 1


@pytest.mark.parametrize(
    ("last", "is_whole"), [("3,4", True), ('3,"a\nb"', True), ("3", False), ('3,"a\nb', False)]
)
def test_a_whole_csv_row_waits_for_an_hour(target, last, is_whole):
    def waiting():
        summary = target.job("a.csv", "--format", "csv-text")
        (part,) = json.loads(target.run("job", "describe", target.topic, "nightly", "--json"))
        assert ("waiting for a line ending: 1 row" in summary) == part["waiting"]
        return part["waiting"]

    append("a.csv", f"m,n\n1,2\n{last}")
    for age_s, expected in ((3500, 1), (3700, 1 - is_whole), (0, 1 - is_whole)):
        os.utime("a.csv", (time.time() - age_s,) * 2)
        assert waiting() == expected
    assert [one.value.decode() for one in target.records()] == ["1,2", *[last] * is_whole]


@pytest.mark.parametrize("options", [(), ("--format=bytes",)])
def test_a_crlf_file_may_be_read_at_any_point_of_its_copy(target, options):
    for piece in ("{", "}", "\r", "\n", "{}", "\r\n{}\r", "\n"):
        target.job(append("a.jsonl", piece), *options)
    assert target.values() == [{}] * 3


def test_the_field_of_a_folder_keeps_its_type(target):
    append("in/store=7/zone=north/a.jsonl", "{}\n")
    target.job("in")
    shutil.rmtree("in")
    append("in/store=8/zone=1/a.jsonl", "{}\n")
    append("in/store=web/zone=1/a.jsonl", "{}\n")
    assert "--column-type store=string" in target.job("in", "--quiet")
    found = [(one["store"], one["zone"]) for one in target.values()]
    assert found == [(7, "north"), (8, "1"), ("web", "1")]


def test_a_bad_row_can_be_corrected(target):
    options = (append("a.jsonl", '{"id": 1}\n{}\n{"id": 3}\n'), "--key-field", "id")
    assert "a.jsonl: line 2" in target.job(*options, code=2)
    assert target.values() == [{"id": 1}]
    Path("a.jsonl").write_text('{"id": 1}\n{"id": 2}\n{"id": 3}\n')
    target.job(*options)
    assert [one["id"] for one in target.values()] == [1, 2, 3]


def test_parquet_resumes_inside_a_row_group(target):
    ids = [*range(3000), None, 7]
    pq.write_table(pa.table({"id": ids}), "a.parquet", row_group_size=2000)
    target.job("a.parquet", "--key-field", "id", code=2)
    assert "sent 2 records" in target.job("a.parquet", "--key-field", "id", "--allow-null-keys")
    pq.write_table(pa.table({"id": ids[::-1]}), "a.parquet")
    assert "rewritten" in target.job("a.parquet", code=2)
    assert [one["id"] for one in target.values()] == ids


def test_bad_rows_are_set_aside_once(target, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    good = {"at": "2024-03-04T00:00Z"}
    rows = [good, {}, {}, {"at": "2400-01-01T00:00Z"}, good, good | {"x": "x" * 200_000}, good]
    append("a.jsonl", "".join(json.dumps(row) + "\n" for row in rows))
    options = ("a.jsonl", "--timestamp-field", "at", "--bad-rows", "bad")
    with monkeypatch.context() as patch:
        patch.setattr(JobWriter, "_send", interrupt)
        target.job(*options, code=130)
    append("bad", '{"file": "a.js')  # as a kill leaves it
    assert "set 4 bad rows aside" in target.job(*options)
    target.job(*options)
    lines = Path("bad").read_text().splitlines()
    assert sorted(json.loads(line)["line"] for line in lines) == [2, 3, 4, 6]
    assert target.values() == [good] * 3


def test_a_row_above_the_limit_of_the_brokers_is_named_or_set_aside(target):
    append("a.log", f"1\n{'2' * 11_000_000}\n3\n")
    assert "a.log:2" in target.job("a.log", code=1)
    target.job("a.log", "--bad-rows", "bad")
    assert target.values() == [1, 3]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["/dev/null"], "needs files or a folder"),
        (["a/x", "b/x"], "both a/x and b/x"),
        (["a/x", "--skip", "1"], "cannot be combined"),
    ],
)
def test_inputs_that_a_job_cannot_track(target, words, message):
    append("a/x", "1\n")
    append("b/x", "2\n")
    assert message in target.job(*words, code=2)


def test_a_job_ends_with_its_deletion_or_its_topic(target):
    target.job(append("a.log", "1\n"))
    target.run("job", "delete", target.topic, "nightly")
    assert "has no job" in target.run("job", "delete", target.topic, "nightly", code=2)
    target.job("a.log")
    assert target.values() == [1, 1]
    with Admin(target.address) as admin:
        admin.delete_topic(target.topic)
        admin.create_topic(target.topic)
    target.job("a.log")
    assert target.values() == [1]


def test_positions_of_format_1_are_read_and_checked_against_the_topic(target):
    stored = b'{"version":1,"rows":2,"records":2,"checksum":1776384097,"is_done":true,"stamp":""}'
    name = f"{target.topic}.ringlog-jobs"
    with Admin(target.address) as admin, BatchProducer(target.address) as producer:
        admin.create_topic(name)
        producer.send(name, stored, "nightly/a.log").result()
        text = target.job(append("a.log", "1\n2\n3\n"), code=2)
        assert "would expire" in text
        target.run(*shlex.split(text.partition("run: ringlog ")[2]))
        assert "was replaced or has lost records" in target.job("a.log", code=3)
        producer.send_many(target.topic, ["1", "2"]).result()
    target.job("a.log", "--format=bytes")
    assert target.values() == [1, 2, 3]


def test_the_documented_rights_are_enough(tmp_path, capfd):
    with SecuredBroker(tmp_path / "broker") as broker, broker.admin() as admin:
        admin.create_topic("t")
        target = Target(broker.address, capfd)
        options = ("--credentials", broker.add_user("loader", "write", topic="t"))
        admin.allow("loader", "create,read", topic="t.ringlog-jobs")
        assert "--transactional-id" in target.job(append("a.log", ""), *options, code=3)
        admin.allow("loader", "write", transactional_id="t.ringlog-jobs.*")
        for _ in range(2):
            assert "sent 1 record" in target.job(append("a.log", "1\n"), *options)
        target.run("job", "delete", "t", "nightly", *options)


def test_a_denial_on_a_topic_protects_its_positions(tmp_path, capfd):
    with SecuredBroker(tmp_path / "broker") as broker, broker.admin() as admin:
        admin.create_topic("t")
        options = ("--credentials", broker.add_user("other", "all", topic="*"))
        admin.deny("other", "create,write", topic="t")
        positions = Target(broker.address, capfd, "t.ringlog-jobs")
        positions.run("topic", "create", positions.topic, *options, code=3)
        admin.create_topic(positions.topic)
        assert "write" in positions.produce(append("a.log", "1\n"), *options, code=3)
        assert admin.describe_topic(positions.topic).partitions[0].log_end == 0
        assert positions.topic in positions.run("topic", "list", *options)
        admin.deny("other", "describe", topic="t")
        assert positions.topic not in positions.run("topic", "list", *options)


@pytest.mark.parametrize("options", [("--topics", "t"), ("--offset-gap", 1_000_000)])
def test_a_restored_job_sends_what_the_backup_lacks(tmp_path, capfd, options):
    site = Site(tmp_path, capfd)
    with site.source() as source, site.target() as restored:
        before = Target(source.address, capfd)
        before.run("topic", "create", "t")
        before.job(append("a.log", "1\n2\n"))
        site.now(source)
        before.job(append("a.log", "3\n"))
        site.restore(restored, *options)
        after = Target(restored.address, capfd)
        assert "sent 1 record" in after.job("a.log")
        assert sorted(after.values()) == [1, 2, 3]


def test_a_mirror_copies_the_positions_with_the_topic(tmp_path, capfd):
    with Pair(tmp_path) as pair:
        pair.first.admin.create_topic("t")
        Target(pair.first.address, capfd).job(append("a.log", "1\n"))
        pair.copy("t", "t.ringlog-jobs", topics="t")
        assert "a.log" in Target(pair.second.address, capfd).run("job", "describe", "t", "nightly")


@pytest.mark.long
def test_the_benchmark_runs_each_format(capfd):
    assert main(["bench", "files", "--records", "100", "--runs", "1", "--json"]) == 0
    assert capfd.readouterr().out.count("produce --job") >= 3
