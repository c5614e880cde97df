"""Without `--format`, a file's name chooses how it is read, and doubtful rows are refused."""

import gzip
import json
import subprocess
import sys
from pathlib import Path

import pytest

from ringlog.services.files.formats import lines
from tests.features.file_jobs.conftest import append
from tests.fixtures.waiting import until

ORDERS = [{"id": "1", "to": "Müller,\nBerlin"}, {"id": "2", "to": "Zoë"}]
JSON_LINES = "".join(json.dumps(one, ensure_ascii=False) + "\n" for one in ORDERS)
FILES = {
    "a.csv": 'id,to\n1,"Müller,\x85Berlin"\n2,Zoë\n',
    "A.CSV": 'id;to\n\n1;"Müller,\x85Berlin"\n;\nID;TO\n2;Zoë',
    "a.tsv": 'id\tto\n1\t"Müller,\x85Berlin"\n2\tZoë\n',
    "a.json": json.dumps(ORDERS, indent=2, ensure_ascii=False),
    "line.json": json.dumps(ORDERS),
    "lines.json": JSON_LINES,
    "jq.json": "\n".join(json.dumps(one, indent=2) for one in ORDERS),
    "a.jsonl": f" \n{JSON_LINES}\n",
    "a.ndjson.1": JSON_LINES,
}
"""\\x85 stands for a line break inside a cell."""


def test_a_csv_file_needs_no_option(target):
    assert "warning" not in target.produce(append("orders.csv", "\ufeffid,total\r\n7,12\r\n"))
    assert target.values() == [{"id": "7", "total": "12"}]


@pytest.mark.parametrize("chunk_bytes", [1, 1 << 20])
@pytest.mark.parametrize(
    ("encoding", "ending"), [("utf-8", "\n"), ("utf-8-sig", "\r"), ("utf-16", "\r\n")]
)
def test_each_file_gives_the_same_records(target, monkeypatch, encoding, ending, chunk_bytes):
    monkeypatch.setattr(lines, "CHUNK_BYTES", chunk_bytes)
    for name, text in FILES.items():
        content = text.replace("\n", ending).replace("\x85", "\n").encode(encoding)
        append(f"in/{name}", content)
        append(f"in/{name}.gz", gzip.compress(content))
    text = target.produce(*Path("in").iterdir(), "--key-field=id")
    assert text.count("warning") == 4
    assert "A.CSV: line 5 has only empty cells" in text
    assert "A.CSV: line 6 repeats the header row" in text
    assert target.values() == ORDERS * 2 * len(FILES)


def test_a_document_that_is_no_array_is_one_record(target):
    target.produce(append("a.geojson", '{\n "features": [1.50,\n 2]\n}\n'), append("b.json", ""))
    assert [one.value for one in target.records()] == [b'{"features":[1.50,2]}']


def test_the_output_of_consume_is_known_by_its_first_line(target):
    target.produce(append("a.log", "k:1\n"), "--key-separator=:")
    target.produce(
        append("dump", target.run("consume", target.topic, "--until-end", "--format=json"))
    )
    assert [(one.key, one.value) for one in target.records()] == [(b"k", b"1")] * 2


@pytest.mark.parametrize(
    ("name", "content", "cause"),
    [
        ("a.csv", "2026-01-05,anna,1.50\n2026-01-05,ben,2\n", "--columns NAME,NAME"),
        ("a.csv", "Item,,Sales\na,b,c\n", "a column that has no name"),
        ("a.csv", "# sales\n# of May\nid,n\n1,2\n", "comment"),
        ("a.tsv", "```\nid\tn\n1\t2\n```\n", "above the header row"),
        ("a.csv", "id,kg,n\n,-,-\na,1,2\nb,3,4\n", "units"),
        ("a.csv", "Size,Price\nkg,EUR\n1,2\n3,4\n", "second header"),
        ("a.csv", "id;price, EUR\n1;12,50\n", "--csv-separator"),
        ("a.csv", "word\nword\n", "--columns first-row"),
        ("a.csv", "ann@example.org,a\nben@example.org,b\n", "has 'ann@example.org', so"),
        ("a.csv", "https://example.org/a\nhttps://example.org/b\n", "may not be a header"),
        ("a.csv", "f47ac10b-58cc-4372-a567-0e02b2c3d479,a\nb,c\n", "may not be a header"),
        ("a.csv", "ann,gold\nben,basic\ncora,gold\ndan,basic\n", "has 'gold', so"),
        ("a.csv", "ann,2019,2021\nben,2018,2024\n", "may not be a header"),
        ("a.csv", "ann,1900,2100\nben,35,40\n", "may not be a header"),
        ("a.csv", "ann,6-4,7-5\nben,3-6,6-2\n", "may not be a header"),
        ("a.csv", "ann,1,2,3\nben,7,4,9\n", "may not be a header"),
        ("a.tsv", 'a\tb\n1\t"x\n2\n3\ty\n4\t27"\n', "with whole rows in between"),
        ("a.tsv", 'a\tb\n1\tx\n2\t"cut of', "not valid CSV"),
        ("a.txt", "name\tcity\nann\tBern\nben\tOslo\n", "--format csv"),
        ("a.txt", "name\tage\nann\t31\nben\t28\n", "--format csv"),
        ("a.jsonl", '{"a": 1}\n{"a": NaN}\n', "line 2 of the input has NaN"),
        ("a.csv", "name\nZoë\n".encode("cp1252"), "--encoding"),
        ("a.jsonl", '// orders\n{"a": 1}\n', "comment"),
        ("a.jsonl", '{"a": 1},\n', "trailing comma"),
        ("a.jsonl", '{"a": "ë"}\n'.encode("cp1252"), "--encoding"),
        ("a.json", '{\n"a": 1,\n}\n', "trailing comma"),
        ("a.log", b"\xff\n", "--format bytes"),
    ],
)
def test_a_doubtful_file_is_refused_with_the_cause(target, name, content, cause):
    assert cause in target.produce(append(name, content), "--quiet", code=2)
    assert not target.records()


@pytest.mark.parametrize(
    ("content", "options", "values"),
    [
        ("1;2\n", ["--columns=a,b"], [{"a": "1", "b": "2"}]),
        ("1;2\n", ["--columns=a", "--columns=b"], [{"a": "1", "b": "2"}]),
        ("land,2024\nNO,7\n", ["--columns=first-row"], [{"land": "NO", "2024": "7"}]),
        ("word\nword\n", ["--columns=first-row"], [{"word": "word"}]),
        ("a,b\nTotal,1\n", ["--csv-keep-totals"], [{"a": "Total", "b": "1"}]),
        ("a,b\nTotal,1\nBP,2\n", [], [{"a": "Total", "b": "1"}, {"a": "BP", "b": "2"}]),
        ("a;b, c, d\n1;2\n", [], [{"a": "1", "b, c, d": "2"}]),
        ("a,b\nx,n/a\n" + "y,1\n" * 9, [], [{"a": "x", "b": "n/a"}] + [{"a": "y", "b": "1"}] * 9),
    ],
)
def test_unusual_csv_that_is_meant(target, content, options, values):
    target.produce(append("a.csv", content), *options)
    assert target.values() == values


@pytest.mark.parametrize("count", [1, 511, 512, 2000])
def test_only_the_last_row_can_be_totals(target, count):
    append("a.csv", "a,b,c\n" + "x,y,1\n" * count + "total,,1\nx,y,1\nTotal,all,2\n\n")
    assert "set 1 bad row aside" in target.produce("a.csv", "--bad-rows=bad")
    assert [one["a"] for one in target.values()] == ["x"] * count + ["total", "x"]


def test_skip_is_not_taken_for_a_way_to_leave_out_the_header(target, unchecked):
    assert "never sent" in target.produce(append("a.csv", "a,b\n1,2\n3\n"), "--skip=1", code=2)
    assert target.produce("a.csv", code=2).count("--format csv ") == 1


def test_a_short_first_line_from_a_pipe_does_not_wait_for_more(target):
    command = [sys.executable, "-m", "ringlog", "produce", target.topic, "-b", target.address]
    with subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0) as process:
        process.stdin.write(b"1\n")
        until(lambda: target.values() == [1])
    assert process.returncode == 0
