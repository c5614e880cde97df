"""`ringlog produce` names the right option or the cause, and reads arrays, types and dates."""

import json
import random
from datetime import datetime

import pytest

from ringlog.client import Consumer
from ringlog.services.files.formats import lines
from ringlog.services.files.formats.csv_rows import CsvReader
from ringlog.services.files.formats.input_formats import InputFormat
from ringlog.services.files.formats.timestamps import TimeParser
from ringlog.tools.cli.exits import Exit
from tests.unit.services.files import test_formats

address = test_formats.address
shell = test_formats.shell

ARRAY = ("--format", "json-array")
CSV = ("--format", "csv")


def records(shell):
    with Consumer(bootstrap_servers=shell.address) as consumer:
        return list(consumer.replay(shell.topic))


@pytest.mark.parametrize(
    ("content", "name", "advice"),
    [
        (json.dumps([{"a": 1}], indent=2), "input", "--format document"),
        ('[{"a": 1}, {"a": 2}]', "input", "--format document"),
        (json.dumps({"a": 1}, indent=2), "input", "--format document"),
        (
            '{"type":"FeatureCollection","features":[\n{"id":1},\n{"id":2}\n]}',
            "input",
            "--format document",
        ),
        ('\n {"a": NaN,\n"b": 1}', "input.jsonl", "--format document"),
        pytest.param(
            '{"a": "' + "x" * 70_000 + '",\n"b": 1}', "input", "--format document", id="long start"
        ),
        ('["a",\n"b"]', "input", "--format document"),
        ('[{"a": 1},\n{"a": 2}]', "input.jsonl", "--format document"),
        pytest.param(('{"a": "' + "x" * 70_000 + '"}\n') * 2, "input", None, id="long lines"),
        ('{"a": 1} started\n{level} ended\n', "input", None),
        ("[t]\n[12]\n", "input", None),
        ("date,wind\n2024/03/04,4.7\n", "input", "--format csv"),
        ('[{"a": 1}]\n[{"a": 2}]\n', "input", None),
        ("[Sun Dec 04] started, 1\n[Sun Dec 04] ended, 2\n", "input", None),
        ("anna,1\nben,2\n", "input", None),
    ],
)
def test_lines_that_are_not_records_are_refused(shell, content, name, advice):
    if advice:
        assert advice in shell.produce(content.encode(), "--quiet", name=name, code=Exit.USAGE)
        assert not records(shell)
    shell.produce(content.encode(), *["--format=value"] * bool(advice), name=name)
    assert [one.value.decode() for one in records(shell)] == content.strip("\n").splitlines()


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_document_is_noticed_however_it_arrives(shell, monkeypatch, encoding):
    monkeypatch.setattr(lines, "CHUNK_BYTES", 1)
    content = (" " * 600 + '\r\n{"items": [\r\n{"id": 1}\r\n]}').encode(encoding)
    assert "one JSON document" in shell.produce(content, code=Exit.USAGE)


def test_a_key_field_in_a_document_gets_the_same_advice(shell):
    text = shell.produce(b'{"items": [\n{"id": 1}\n]}', "--key-field", "id", code=Exit.USAGE)
    assert "--format document" in text


@pytest.mark.parametrize("chunk_bytes", [1, 7, 1 << 20])
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_each_item_of_an_array_is_a_record(shell, monkeypatch, chunk_bytes, encoding):
    monkeypatch.setattr(lines, "CHUNK_BYTES", chunk_bytes)
    items = ['{"a":[1.10,"ä ]\\" ,"]}', "1" * 40 + ".5e+3", '[1,"a b"]', "null"]
    content = "[\n " + " ,\r\n".join(items).replace(":[", " :\n [ ").replace("[1,", "[1 , ") + "]\n"
    shell.produce(content.encode(encoding), *ARRAY)
    shell.produce(b" [ ] ", *ARRAY)
    assert [one.value.decode() for one in records(shell)] == items


@pytest.mark.parametrize(
    ("content", "options", "cause"),
    [
        ('{"items": []}', ARRAY, "not a JSON array"),
        ("[1, 23", ARRAY, "item 2 of the input is followed by the end"),
        ("[1,]", ARRAY, "item 2 of the input is not valid JSON"),
        ("[1, NaN]", ARRAY, "item 2 of the input has NaN"),
        ('["\\ud83d"]', ARRAY, "half a surrogate pair"),
        ("[1] [2]", ARRAY, "continues after"),
        ('[{"id": 1}, {}]', (*ARRAY, "--key-field", "id"), "item 2 of the input has no field"),
        ("at,wind\nUTC,m/s\n1,2\n3,4\n", (*CSV, "--timestamp-field", "at"), "units"),
        ("at,wind\n,m/s\na,1\nb,2\n", (*CSV, "--column-type", "wind=float"), "units"),
        ("Place,,Wind\nid,name,max\n", (*CSV, "--key-field", "id"), "second header"),
        ("Wind,Wind\nmin,max\n1,2\n3,4\n", (*CSV, "--csv-as-json"), "second header"),
        ("at,n\n45355.5,1\n", (*CSV, "--timestamp-field", "at"), "day number for 2024-03-04"),
        ("at,n\n04/03/2024,1\n", (*CSV, "--timestamp-field", "at"), "the day or the month"),
        ("a;b\n1;2,5\n", (*CSV, "--column-type", "b=float"), "'2,5' in the column 'b'"),
        ("a;b\n1;2.000\n", (*CSV, "--column-type", "b=int"), "'2.000' in the column 'b'"),
        ("a,b\n1,2\n", (*CSV, "--column-type", "c=int"), "no columns named 'c'"),
        ("a,b\n1,2\n", (*CSV, "--column-type", "b=long"), "one of int, float"),
        ("a,b\n1,2\n", ("--column-type", "b=int"), "use --format csv"),
    ],
)
def test_the_error_names_the_cause(shell, content, options, cause):
    assert cause in shell.produce(content.encode(), *options, code=Exit.USAGE)


def test_chosen_columns_get_a_type(shell):
    content = b'zip,n,x,ok,tags\n007,+7.0,.12345678901234567890,TRUE,"[1, 2]"\n008,,-inf,,\n'
    types = [f"--column-type={one}" for one in ("N=int", "x=float", "ok=bool", "tags=json")]
    shell.produce(content, *CSV, *types)
    assert [one.value for one in records(shell)] == [
        b'{"zip":"007","n":7,"x":0.12345678901234567890,"ok":true,"tags":[1,2]}',
        b'{"zip":"008","n":null,"x":"-Infinity","ok":null,"tags":null}',
    ]


@pytest.mark.parametrize(
    ("text", "clock"),
    [
        *((one, "00:00") for one in ("2024/03/04", "2024.3.4", "4 Mar 2024", "04-MAR-2024")),
        ("March 4th, 2024 12:05 AM", "00:05"),
        ("Mar 4 2024 1:05:06.5 pm", "13:05:06.5"),
        ("Mon, 04 Mar 2024 10:00:00 GMT", "10:00"),
        ("04/Mar/2024:10:00:00 +0100", "09:00"),
        ("Mon Mar  4 10:00:00 2024", "10:00"),
    ],
)
def test_times_with_one_meaning_need_no_pattern(text, clock):
    expected = datetime.fromisoformat(f"2024-03-04T{clock}Z")
    assert TimeParser(None, "UTC", None).parse(text) == expected.timestamp() * 1000


@pytest.mark.parametrize("text", ["13/03/2024", "4 Mar 24", "2024/02/30", "4 Mar 2024 10:00 CST"])
def test_other_times_need_one(text):
    with pytest.raises(ValueError, match="--timestamp-format"):
        TimeParser(None, "UTC", None).parse(text)


@pytest.mark.parametrize(
    ("options", "header", "row"),
    [((), b"", b'{"id":%b,"x":%b}'), ((*CSV, "--csv-as-json"), b"id,x\n", b"%b,%b")],
)
def test_blocks_give_the_same_result_as_single_rows(shell, monkeypatch, options, header, row):
    odd = [b"0", b"-0", b"1.0", b"01", b'" "', b"", b"null", b"true", b"NaN", b"9" * 30, b"id"]
    odd += [b'"a\nb"', b'"\t"', b'"\xff"', rb'"\ud83d"', rb'"\q"', b"1,2", b"Total", b"[" * 2000]
    rng = random.Random(1)
    cells = [b"7", b'"a"'] * 60 + odd
    rows = [row % (rng.choice(cells), rng.choice(cells)) for _ in range(2000)]
    content = header + b"".join(one + rng.choice([b"\n", b"\r\n"] * 9 + [b"\n\n"]) for one in rows)

    def result():
        shell.topic = shell.new_topic()
        bad = shell.folder / shell.topic
        shell.produce(content, *options, "--key-field", "id", "--bad-rows", str(bad))
        return [(one.key, one.value) for one in records(shell)], bad.read_text()

    monkeypatch.setattr(lines, "BLOCK_ROWS", 3)
    in_blocks = result()
    monkeypatch.setattr(InputFormat, "_records", lambda *_: None)
    monkeypatch.setattr(CsvReader, "_split_at_once", lambda *_: None)
    assert result() == in_blocks
