"""`ringlog produce` with Avro container files."""

import base64
import gzip
import io
import json
import struct
import sys
import tracemalloc
from datetime import UTC, date, datetime, time
from decimal import Decimal
from uuid import UUID

import fastavro
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from ringlog.services.files.formats.avro_rows import AvroReader
from ringlog.tools.cli import main
from ringlog.tools.cli.exits import Exit
from tests.fixtures.avro_files import SYNC, avro_file, record
from tests.unit.services.files import test_formats
from tests.unit.tools.cli.records.test_first_try import records

address = test_formats.address
shell = test_formats.shell
unchecked = test_formats.unchecked

AT = datetime(2026, 1, 31, 8, 0, 0, 120_000, tzinfo=UTC)
AT_MS = 1_769_846_400_120
NUMBERED = record(n="long")
ROWS = [{"n": n} for n in range(1000, 1300)]


def logical(kind, name, /, **more):
    return {"type": kind, "logicalType": name, **more}


def values(shell):
    return [json.loads(one.value) for one in records(shell)]


@pytest.mark.parametrize("codec", ["null", "deflate", "snappy", "zstandard", "bzip2", "xz", "lz4"])
def test_each_row_becomes_a_record(shell, codec):
    shell.produce(avro_file(NUMBERED, ROWS, codec=codec, sync_interval=200), "--key-field=n")
    assert values(shell) == ROWS
    assert records(shell)[0].key == b"1000"


def test_types_get_the_same_json_as_in_parquet(shell):
    local = AT.replace(tzinfo=None)
    uuid = UUID(int=7)
    columns = {
        "text": ("string", "Zoë\n", pa.string()),
        "big": ("long", 2**63 - 1, pa.int64()),
        "none": (["null", "double"], None, pa.float64()),
        "nan": (["null", "double"], float("nan"), pa.float64()),
        "floats": ({"type": "array", "items": "float"}, [0.1, -1e999], pa.list_(pa.float32())),
        "bytes": ("bytes", b"\xff\0", pa.binary()),
        "map": ({"type": "map", "values": "int"}, {"a": 1}, pa.map_(pa.string(), pa.int32())),
        "price": (logical("bytes", "decimal", precision=9, scale=2), Decimal("-12.50"), None),
        "tiny": (logical("bytes", "decimal", precision=12, scale=9), Decimal("1e-9"), None),
        "day": (logical("int", "date"), date(1969, 7, 20), None),
        "clock": (logical("int", "time-millis"), time(14, 0, 0, 500_000), pa.time32("ms")),
        "ms": (logical("long", "timestamp-millis"), AT, pa.timestamp("ms", "UTC")),
        "us": (logical("long", "local-timestamp-micros"), local, pa.timestamp("us")),
        "ns": (logical("long", "timestamp-nanos"), -1, pa.timestamp("ns", "UTC")),
        "whole": (logical("long", "timestamp-micros"), 0, pa.timestamp("us", "UTC")),
        "uuid": (logical("string", "uuid"), str(uuid), None),
        "binary_uuid": (logical("fixed", "uuid", name="Id", size=16), uuid.bytes, pa.uuid()),
    }
    schema = record(**{name: kind for name, (kind, _, _) in columns.items()})
    row = {name: value for name, (_, value, _) in columns.items()}
    table = pa.table({name: pa.array([value], kind) for name, (_, value, kind) in columns.items()})
    pq.write_table(table, parquet := io.BytesIO())
    for content in (avro_file(schema, [row]), parquet.getvalue()):
        assert "warning" not in shell.produce(content, "--key-field=bytes", "--timestamp-field=ms")
    ours, theirs = records(shell)
    assert ours.value == theirs.value
    assert (ours.key, ours.timestamp) == (theirs.key, theirs.timestamp) == (b"\xff\0", AT_MS)


def test_a_duration_keeps_its_months_and_an_unknown_type_its_storage(shell):
    schema = record(
        wait=logical("fixed", "duration", name="Wait", size=12),
        state={"type": "enum", "name": "State", "symbols": ["OPEN"]},
        code=logical("string", "varchar"),
    )
    row = {"wait": struct.pack("<III", 1, 2, 10_500), "state": "OPEN", "code": "a"}
    assert "'code' has the unknown type 'varchar'" in shell.produce(avro_file(schema, [row]))
    assert values(shell) == [row | {"wait": "P1M2DT10.5S"}]


def test_a_default_of_the_wrong_type_does_no_harm(shell):
    schema = record(n="long")
    schema["fields"][0]["default"] = 1234
    shell.produce(avro_file(schema, ROWS[:1]).replace(b"1234", b"null"))
    assert values(shell) == ROWS[:1]


def test_rows_need_not_be_records(shell):
    content = avro_file(["null", "string"], ["a", None])
    assert "no field named 'id'" in shell.produce(content, "--key-field=id", code=Exit.USAGE)
    shell.produce(gzip.compress(content))
    shell.produce(avro_file(NUMBERED, []))
    assert values(shell) == ["a", None]


def test_nested_keys_bad_rows_and_skip(shell, tmp_path):
    schema = record(user=["null", record("User", id="long")])
    content = avro_file(schema, [{"user": {"id": 1}}, {"user": None}, {"user": {"id": 3}}])
    assert "it has 'user'" in shell.produce(content, "--key-field=user.di", code=Exit.USAGE)
    assert "row 2 of the input" in shell.produce(content, "--key-field=user.id", code=Exit.USAGE)
    shell.produce(content, "--key-field=user.id", f"--bad-rows={tmp_path}/bad")
    assert [one.key for one in records(shell)] == [b"1", b"3"]
    assert json.loads((tmp_path / "bad").read_text())["row"] == '{"user":null}'


def enum(name, *symbols):
    return {"type": "enum", "name": name, "symbols": symbols}


def named(name, value):
    return {"-type": name, "value": value}


IN = record("bank.In", amount="long")
OUT = record("bank.Out", amount="long")
FIVE = {"amount": 5}


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize(
    ("union", "written", "expected"),
    [
        (
            ["null", IN, OUT, record("Closed", why="string")],
            [("bank.In", FIVE), ("bank.Out", FIVE), None, {"why": "a"}],
            [{"-type": "bank.In"} | FIVE, {"-type": "bank.Out"} | FIVE, None, {"why": "a"}],
        ),
        (
            [IN, {"type": "map", "values": "long"}],
            [("bank.In", FIVE), ("map", FIVE)],
            [{"-type": "bank.In"} | FIVE, named("map", FIVE)],
        ),
        (
            ["bytes", "string", "long"],
            [b"a", "YQ==", 1],
            [named("bytes", "YQ=="), named("string", "YQ=="), 1],
        ),
        (
            [enum("A", "X"), enum("B", "X", "Y")],
            [("A", "X"), ("B", "X")],
            [named("A", "X"), named("B", "X")],
        ),
        (
            [logical("int", "date"), "string"],
            [("int", 0), ("string", "1970-01-01")],
            [named("int", "1970-01-01"), named("string", "1970-01-01")],
        ),
        (["int", "long"], [("int", 1), ("long", 1)], [named("int", 1), named("long", 1)]),
    ],
)
def test_branches_that_look_alike_get_names(shell, union, written, expected, is_nested):
    if is_nested:
        union = record(events={"type": "array", "items": union})
        written = [{"events": written}]
        expected = [{"events": expected}]
    content = avro_file(union, written)
    assert "warning" not in shell.produce(content)
    assert values(shell) == expected
    shell.produce(content, "--no-avro-union-names")
    assert "-type" not in json.dumps(values(shell)[len(expected) :])


@pytest.mark.parametrize("options", [(), ("--avro-union-names",)])
def test_branches_that_differ_need_no_warning_and_no_name(shell, options):
    plain = ["null", "boolean", "long", "double", "string", {"type": "array", "items": "long"}]
    schema = record(a=[*plain, IN, record("Other", n="long")], b=[enum("A", "X"), enum("B", "Y")])
    rows = [{"a": FIVE, "b": "Y"}, {"a": 5.0, "b": "X"}]
    assert "warning" not in shell.produce(avro_file(schema, rows), *options)
    assert values(shell) == rows


def test_a_name_is_added_only_in_the_union_and_changes_no_key(shell):
    twin = record("Twin", id="long", first="bank.In", next=["null", "Row", "Twin"])
    schema = record(id=["bytes", "string"], first=IN, next=["null", "Row", twin])
    last = {"id": 2, "first": FIVE, "next": None}
    content = avro_file(schema, [{"id": "k", "first": FIVE, "next": ("Twin", last)}])
    for field in ("id", "next.first.amount"):
        shell.produce(content, "--avro-union-names", f"--key-field={field}")
    assert [one.key for one in records(shell)] == [b"k", b"5"]
    row = {"id": named("string", "k"), "first": FIVE, "next": {"-type": "Twin"} | last}
    assert values(shell) == [row, row]


@pytest.mark.parametrize(
    ("kind", "good", "bad"),
    [
        ("string", "a", "Zo?"),
        ({"type": "map", "values": "long"}, {"a": 1}, {"Zo?": 1}),
        (["string", "Row"], "a", {"text": "Zo?"}),
    ],
)
def test_a_string_that_is_not_utf8_makes_one_bad_row(shell, tmp_path, kind, good, bad):
    rows = [{"text": good}, {"text": bad}, {"text": good}]
    content = avro_file(record(text=kind), rows).replace(b"Zo?", b"Zo\xeb")
    error = shell.produce(content, code=Exit.USAGE)
    assert "row 2 of the input has a string that is not UTF-8" in error
    assert values(shell) == []
    shell.produce(content, "--skip=2")
    shell.produce(content, f"--bad-rows={tmp_path}/bad")
    assert values(shell) == rows[:1] * 3
    aside = base64.b64decode(json.loads((tmp_path / "bad").read_text())["row_base64"])
    assert json.loads(aside.replace(b"Zo\xeb", b"Zo?")) == rows[1]


def test_a_string_that_is_not_utf8_is_located_in_a_later_block(shell):
    rows = ["Zo?" if number == 90 else f"row {number:03}" for number in range(100)]
    content = avro_file("string", rows, sync_interval=320).replace(b"Zo?", b"Zo\xeb")
    error = shell.produce(content, code=Exit.USAGE)
    assert "row 91 of the input" in error
    assert values(shell) == []


def test_a_map_key_that_is_not_utf8_stops_a_recursive_schema_at_its_row(shell):
    schema = record(children={"type": "map", "values": "Row"})
    content = avro_file(schema, [{"children": {"Zo?": {"children": {}}}}])
    error = shell.produce(content.replace(b"Zo?", b"Zo\xeb"), code=Exit.USAGE)
    assert "row 1 of the input has a map with a key that is not UTF-8" in error


def test_a_folder_adds_its_fields_and_a_schema_file_is_not_sent(shell, tmp_path):
    (folder := tmp_path / "in/day=7").mkdir(parents=True)
    (folder / "a.avro").write_bytes(avro_file(NUMBERED, ROWS[:1]))
    command = ["produce", shell.topic, str(tmp_path / "in"), "-b", shell.address, "--key-field=day"]
    assert main(command) == Exit.DONE
    (folder / "a.avsc").write_text(json.dumps(NUMBERED))
    assert main(command) == Exit.USAGE
    assert shell.stored() == b'7>{"n":1000,"day":7}|'


def test_only_a_real_avro_file_makes_a_folder_refuse_other_names(shell, tmp_path):
    (folder := tmp_path / "in").mkdir()
    (folder / "a.avro").write_text("one\n")
    (folder / "b.avro").touch()
    (folder / "c.log").write_text("two\n")
    command = ["produce", shell.topic, str(folder), "-b", shell.address]
    assert main(command) == Exit.DONE
    (folder / "d.avro.gz").write_bytes(gzip.compress(avro_file(NUMBERED, ROWS)))
    assert main(command) == Exit.USAGE
    assert shell.stored() == b">one|>two|"


def damaged_files():
    """Yield files whose second block is damaged, and where that block starts."""
    for codec in ("null", "snappy", "bzip2"):
        content = avro_file(NUMBERED, ROWS, codec=codec, sync_interval=200)
        start = content.index(SYNC, content.index(SYNC) + 1) + len(SYNC)
        end = content.index(SYNC, start)
        changes = {
            "cut in the count": content[: start + 1],
            "cut in the rows": content[: start + 30],
            "cut in the marker": content[: end + 3],
            "wrong marker": content[:end] + b"?" + content[end + 1 :],
            "lower count": content[:start] + b"\x02" + content[start + 2 :],
            "huge size": content[: start + 2] + b"\xfe\xff\xff\xff\x7f" + content[start + 4 :],
        }
        if codec != "null":
            flipped = bytes([content[end - 8] ^ 2])
            changes["changed byte"] = content[: end - 8] + flipped + content[end - 7 :]
        for name, changed in changes.items():
            yield pytest.param(changed, start, id=f"{codec}, {name}")


@pytest.mark.parametrize(("content", "start"), list(damaged_files()))
def test_damage_is_located_and_its_block_is_not_sent(shell, unchecked, content, start):
    error = shell.produce(content, code=Exit.USAGE)
    assert f"in the block at byte {start}, from row 101 on" in error
    assert values(shell) == ROWS[:100]


def test_what_cannot_be_read_is_named(shell, monkeypatch):
    content = avro_file(NUMBERED, ROWS)
    assert "in its header" in shell.produce(content[:40], code=Exit.USAGE)
    assert "omit --format" in shell.produce(content, "--format=csv", code=Exit.USAGE)
    late = avro_file(record(at=logical("long", "timestamp-millis")), [{"at": 0}, {"at": 2**62}])
    assert "row 2 of the input has the timestamp" in shell.produce(late, code=Exit.USAGE)
    monkeypatch.setitem(sys.modules, "fastavro", None)
    assert "reading Avro needs fastavro" in shell.produce(content, code=Exit.USAGE)
    assert not records(shell)


def test_deep_nesting_is_an_error_and_no_crash(shell):
    schema = record(next=["null", "Row"])
    shell.produce(avro_file(schema, [{"next": {"next": None}}]))
    fastavro.schemaless_writer(block := io.BytesIO(), "bytes", b"\x02" * 500_000 + b"\0")
    content = avro_file(schema, []) + b"\x02" + block.getvalue() + SYNC
    assert "row 1 of the input is nested too deeply" in shell.produce(content, code=Exit.USAGE)
    assert values(shell) == [{"next": {"next": None}}]


@pytest.mark.own_process
def test_memory_does_not_grow_with_the_file():
    header, _, block = avro_file("string", ["x" * 1000] * 100, sync_interval=1 << 20).partition(
        SYNC
    )
    chunks = iter([header + SYNC, *[block] * 300])
    tracemalloc.start()
    try:
        count = sum(len(one.rows) for one in AvroReader(chunks, None, None, {}, print).blocks())
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert count == 30_000
    assert peak_bytes < 3 << 20
