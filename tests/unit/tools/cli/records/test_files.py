"""`ringlog produce` with several files, compression, Parquet, times and bad rows."""

import bz2
import gzip
import io
import json
import lzma
import shlex
import signal
import subprocess
import sys
from contextlib import redirect_stderr
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from ringlog.client import Admin, Consumer
from ringlog.services.files.formats import lines
from ringlog.storage.records.compression import zstd
from ringlog.tools.cli import main
from ringlog.tools.cli.exits import Exit
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until
from tests.unit.services.files import test_formats

address = test_formats.address
shell = test_formats.shell
unchecked = test_formats.unchecked

CODECS = {"gzip": gzip, "bzip2": bz2, "xz": lzma, "zstd": zstd}
AT = datetime(2026, 1, 31, 8, tzinfo=UTC)
AT_MS = 1_769_846_400_000


@pytest.fixture(autouse=True)
def _in_the_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def parquet(rows, **options):
    pq.write_table(pa.Table.from_pylist(rows), out := io.BytesIO(), **options)
    return out.getvalue()


def json_lines(rows):
    return "".join(f"{json.dumps(row)}\n" for row in rows).encode()


def saved(name, content):
    Path(name).write_bytes(content)
    return name


def records(shell):
    with Consumer(bootstrap_servers=shell.address) as consumer:
        return list(consumer.replay(shell.topic))


def printed_command(text):
    return shlex.split(text.partition("to resume, run: ringlog ")[2])


def test_several_files_of_different_kinds(shell):
    files = [saved(name, codec.compress(name.encode())) for name, codec in CODECS.items()]
    shell.produce(b"no final newline", "--file", saved("table", parquet([{"n": 1}])), *files)
    assert shell.stored() == b'>no final newline|>{"n":1}|>gzip|>bzip2|>xz|>zstd|'


@pytest.mark.parametrize("chunk_bytes", [1, 1 << 20])
@pytest.mark.parametrize("name", CODECS)
def test_joined_streams_are_read_and_damage_is_an_error(shell, monkeypatch, name, chunk_bytes):
    monkeypatch.setattr(lines, "CHUNK_BYTES", chunk_bytes)
    compress = CODECS[name].compress
    line = b"x" * 400_000
    shell.produce(compress(b"") + compress((line + b"\n") * 6 + b"a") + compress(b"b") + bytes(4))
    whole = compress(b"unfinished")
    assert f"{name} input is cut off" in shell.produce(whole[:-3], code=Exit.USAGE)
    assert f"{name} input is damaged" in shell.produce(whole + b"?" + whole, code=Exit.USAGE)
    assert [one.value for one in records(shell)] == [line] * 6 + [b"ab"]


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"PK\x03\x04\n", "a zip archive"),
        (b"SQLite format 3\0", "an SQLite database"),
        (gzip.compress(bytes(257) + b"ustar", mtime=0), "a tar archive"),
        (b"PAR1\x15\x04 and no footer", "Parquet input is damaged"),
    ],
)
def test_a_binary_file_is_refused_before_anything_is_sent_unless_raw(shell, content, message):
    error = shell.produce(b"good\n", saved("second", content), code=Exit.USAGE)
    assert error.startswith("ringlog: second: ")
    assert message in error
    assert "warning" not in shell.produce(content + b"\n", "--raw")
    assert shell.consume(shell.topic, *test_formats.ALL) == content + b"\n"


@pytest.mark.parametrize(
    "start", [b"\x7fELF", b"\x89PNG\r\n", b"\xff\xd8\xff\xe0", b"%PDF-1.7\n", b"\x80\x04\x95"]
)
def test_a_file_without_rows_is_refused_unless_its_bytes_are_meant(shell, start):
    content = start + bytes(range(256)) + b"\r\n\n"
    assert "--raw" in shell.produce(content, code=Exit.USAGE)
    shell.produce(content, "--format=bytes")
    assert shell.consume(shell.topic, *test_formats.ALL) == content


@pytest.mark.parametrize("name", CODECS)
def test_raw_keeps_a_file_compressed(shell, name):
    content = CODECS[name].compress(b"a\nb\n") + b"\n"
    shell.produce(content, "--raw")
    assert shell.consume(shell.topic, *test_formats.ALL) == content


def test_binary_records_between_own_delimiters_stay_unchanged(shell):
    values = [gzip.compress(b"a"), gzip.compress(b"b")]
    shell.produce(b"-next-".join(values), "--delimiter", "-next-", "--format=bytes")
    assert [one.value for one in records(shell)] == values


def test_parquet_from_pandas_keeps_a_named_index_and_no_row_numbers(shell):
    import pandas as pd

    named = pd.DataFrame({"n": 0}, pd.RangeIndex(1, 4, name="id")).to_parquet(row_group_size=2)
    numbered = pd.DataFrame({"id": [4]}, pd.Index([7])).to_parquet(index=True)
    shell.produce(named, saved("second", numbered), "--key-field", "id", "--skip", "1")
    assert shell.stored() == b'2>{"n":0,"id":2}|3>{"n":0,"id":3}|4>{"id":4}|'


def test_the_command_to_resume_names_the_servers_of_the_environment(shell, unchecked, monkeypatch):
    shell.produce(b"")
    monkeypatch.setenv("RINGLOG_BOOTSTRAP_SERVERS", shell.address)
    arguments = ["produce", shell.topic, saved("rows", b"a:1\nb\n"), "--key-separator", ":"]
    with redirect_stderr(io.StringIO()) as errors:
        assert main(arguments) == Exit.USAGE
    added = ["-b", shell.address, "--bad-rows", "_bad-rows.jsonl", "--skip", "1"]
    assert printed_command(errors.getvalue()) == [*arguments, *added]


def test_each_csv_file_has_its_own_header_row(shell):
    options = (saved("second", b"n;id\n2;b\n"), *test_formats.CSV)
    assert "different header rows" in shell.produce(b"id,n\na,1\n", *options, code=Exit.USAGE)
    shell.produce(b"id,n\na,1\n", *options, "--format=csv")
    assert shell.stored() == b'a>{"id":"a","n":"1"}|b>{"n":"2","id":"b"}|'


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
def test_parquet_rows_have_exact_values_keys_and_times(shell, pack):
    content = pack(parquet([{"user": {"id": 2**60 + 1}, "at": AT, "total": Decimal("1.10")}]))
    assert "no column named 'id'" in shell.produce(content, "--key-field", "id", code=Exit.USAGE)
    assert "omit --format" in shell.produce(content, "--format", "csv", code=Exit.USAGE)
    shell.produce(content, "--key-field", "user.id", "--timestamp-field", "at")
    (record,) = records(shell)
    assert (record.key, record.timestamp) == (b"1152921504606846977", AT_MS)
    expected = {"user": {"id": 2**60 + 1}, "at": "2026-01-31T08:00:00Z", "total": "1.10"}
    assert json.loads(record.value) == expected


@pytest.mark.parametrize(
    ("time", "options"),
    [
        ("2026-01-31T09:00:00.000999999+01:00", []),
        ("2026-01-31 08:00:00 UTC", []),
        ("2026-01-31 08:00", ["--timestamp-zone", "UTC"]),
        (AT_MS, []),
        (AT_MS / 1000, ["--timestamp-format", "s"]),
        (AT_MS * 10**6 + 999_999, ["--timestamp-format", "ns"]),
        ("31.01.26 9", ["--timestamp-format", "%d.%m.%y %H", "--timestamp-zone", "Europe/Berlin"]),
    ],
)
def test_timestamp_field(shell, time, options):
    options = ("--timestamp-field", "at", *options)
    output = shell.produce(
        json_lines([{"at": time}]), saved("table", parquet([{"at": time}])), *options
    )
    output += shell.produce(f"id,at\n1,{time}".encode(), "--format", "csv", *options)
    assert "warning" not in output
    assert [one.timestamp for one in records(shell)] == [AT_MS] * 3


@pytest.mark.parametrize(
    ("time", "options", "message"),
    [
        (AT_MS // 1000, [], "not a likely Unix time in ms"),
        (20260131080000, [], "not a likely Unix time in ms"),
        ("2026-01-31 08:00", [], "--timestamp-zone"),
        ("2026-10-25 02:30", ["--timestamp-zone", "Europe/Berlin"], "--clock-change"),
        ("01/02/2026", [], "--timestamp-format"),
        ("1969-12-31T00:00Z", [], "before 1970"),
        (None, [], "line 1 of the input has nothing in 'at'"),
        ("08:00", ["--timestamp-format", "%H:%M"], "pattern with a year"),
        (AT_MS, ["--timestamp-zone", "Europe"], "unknown --timestamp-zone"),
    ],
)
def test_a_doubtful_time_is_not_guessed(shell, time, options, message):
    content = json_lines([{"at": time}])
    assert message in shell.produce(content, "--timestamp-field", "at", *options, code=Exit.USAGE)
    assert not records(shell)


def test_a_repeated_local_time_gets_the_chosen_offset(shell):
    for side in ("before", "after"):
        options = ("--timestamp-field=at", "--timestamp-zone=Europe/Berlin", "--clock-change", side)
        shell.produce(json_lines([{"at": "2024-10-27 02:30"}]), *options)
    hours = [datetime.fromtimestamp(one.timestamp / 1000, UTC).hour for one in records(shell)]
    assert hours == [0, 1]


def test_a_records_own_timestamp_may_be_in_seconds(shell):
    content = json_lines([{"value": "a", "timestamp": AT_MS // 1000}])
    shell.produce(content, "--format=json", "--timestamp-format=s")
    assert [one.timestamp for one in records(shell)] == [AT_MS]


def test_null_keys(shell):
    rows = [{"id": None}, {"id": ""}, {}, {"id": "a"}]
    csv = b"id,n\n,1\n ,2\n,3\na,4\n"
    for content, form in ((json_lines(rows), "value"), (parquet(rows), "value"), (csv, "csv")):
        options = ("--format", form, "--key-field", "id")
        assert "--allow-null-keys" in shell.produce(content, *options, code=Exit.USAGE)
        shell.produce(content, *options, "--allow-null-keys")
    assert [one.key for one in records(shell)] == [None, None, None, b"a"] * 3


def test_bad_rows_are_set_aside(shell):
    with Admin(shell.address) as admin:
        admin.alter_topic(shell.topic, {"max.message.bytes": 2000})
    large = {"id": 2, "text": "x" * 3000}
    content = b"{\n\xff\n" + json_lines([{"id": 1}, large, {"id": 3}])
    options = ("--format=jsonl", "--key-field", "id", "--quiet", "--bad-rows", "bad")
    assert shell.produce(content, *options) == "set 3 bad rows aside in bad\n"
    assert "no row could be sent" in shell.produce(b"{}", *options, code=Exit.USAGE)
    assert [one.key for one in records(shell)] == [b"1", b"3"]
    rows = list(map(json.loads, Path("bad").read_text().splitlines()))
    found = [(one["line"], one.get("row") or one["row_base64"]) for one in rows]
    assert found == [(1, "{"), (2, "/w=="), (4, json.dumps(large)), (1, "{}")]
    assert "not valid JSON" in rows[0]["error"]


def test_a_row_above_the_brokers_limit_is_set_aside_if_its_end_is_known(shell):
    huge = b"x" * (11 << 20)
    assert "set 1 bad row" in shell.produce(b"a\n" + huge + b"\nb", "--bad-rows", "bad")
    shell.produce(b'id\n"' + huge + b"\nc", "--format=csv", "--bad-rows=bad", code=Exit.FAILED)
    assert shell.stored() == b">a|>b|"


def test_bad_rows_never_spoil_another_file(shell):
    assert "also an input" in shell.produce(b"a", "--bad-rows", "input", code=Exit.USAGE)
    assert "other data" in shell.produce(b"a", "--bad-rows", saved("b", b"b"), code=Exit.USAGE)


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs /dev/full")
def test_a_bad_row_that_cannot_be_written_is_not_skipped(shell):
    error = shell.produce(b"a:1\nb\n", *test_formats.KEYED, "--bad-rows", "/dev/full", code=1)
    assert "/dev/full: No space left" in error
    assert error.endswith("--skip 1\n")


def test_the_printed_command_resumes_in_a_later_file(shell, unchecked):
    table = parquet([{"id": n} for n in (2, 3, 4, None, 5)], row_group_size=2)
    files = (saved("it's a table", table), saved("last", b'{"id": 6}'))
    options = ("--key-field", "id", "--header", "from=a b")
    error = shell.produce(b'{"id": 1}', *files, *options, code=Exit.USAGE)
    assert "it's a table: row 4 of the input has nothing" in error
    assert main(printed_command(error)) == Exit.DONE
    found = [(int(one.key), dict(one.headers)) for one in records(shell)]
    assert found == [(number, {"from": b"a b"}) for number in range(1, 7)]


def test_the_printed_command_resumes_after_a_signal(shell):
    count = 200_000
    parts = (range(1000), range(1000, count))
    files = [saved(f"{one[0]}.log", "\n".join(map(str, one)).encode()) for one in parts]
    command = [sys.executable, "-m", "ringlog", "produce", shell.topic, *files, "-b", shell.address]
    with (
        Admin(shell.address) as admin,
        subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process,
    ):
        until(lambda: admin.describe_topic(shell.topic).partitions[0].log_end > 1000)
        process.send_signal(signal.SIGTERM)
        _, error = process.communicate(timeout=WAIT_TIMEOUT_S)
    if resume := printed_command(error):  # on a busy machine, the signal can come too late
        assert main(resume) == Exit.DONE
    numbers = [int(one.value) for one in records(shell)]
    assert list(dict.fromkeys(numbers)) == list(range(count))
    assert len(numbers) <= count + 1 or "may already be stored" in error


def test_progress_without_a_terminal(shell, monkeypatch):
    monkeypatch.setattr("ringlog.tools.cli.records.progress.PROGRESS_INTERVAL_S", 0)
    table = saved("table", parquet([{"n": 1}]))
    text = shell.produce(b"a\n", table)
    assert text.index("checked 0 MB (100%)") < text.index("(100%), 2 records so far")
    assert shell.produce(b"a\n", table, "--quiet") == ""
