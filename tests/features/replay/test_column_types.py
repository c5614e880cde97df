"""The types that Parquet and Delta exports choose, and what a given column makes of a value."""

import dataclasses
import json
from datetime import UTC, date, datetime
from decimal import Decimal

import pyarrow as pa
import pytest
from deltalake import DeltaTable, Schema
from pyarrow import parquet

from ringlog.schemas import AvroSerializer
from tests.fixtures.schema_registry import registry_for

INSTANT = pa.timestamp("us", "UTC")
LOCAL = pa.timestamp("us")
NOON = datetime(2024, 7, 1, 12, tzinfo=UTC)
MONEY = pa.decimal128(10, 2)
COUNTS = pa.map_(pa.string(), pa.int32())

INFERRED = [  # two values, their type, and Delta's if that differs
    ([True, None], pa.bool_()),
    ([1, -1], pa.int64()),
    ([1, 0.5], pa.float64()),
    (["NaN", 0.5], pa.float64()),
    (["-Infinity", 1], pa.float64()),
    (["NaN", "NaN"], pa.string(), pa.float64()),
    (["NaN", "text"], pa.string()),
    (["007", "7"], pa.string()),
    ([2**63, 1], pa.uint64(), pa.decimal128(38)),
    ([2**63, -1], pa.decimal128(38)),
    (["2024-02-29", None], pa.date32()),
    (["2023-02-29", None], pa.string()),
    (["2024-07-01T12:00:00", None], LOCAL),
    (["2024-07-01T12:00:00Z", "2024-07-01T12:00:00.5+00:00"], INSTANT),
    (["2024-07-01T12:00:00.000000001Z", None], pa.timestamp("ns", "UTC"), pa.string()),
    (["2024-07-01T13:00:00+01:00", None], pa.string()),
]
GIVEN = [  # a column's type, a value, its cell, and whether `_misfits` has the value
    (pa.int32(), 3, 3, False),
    (pa.int32(), 3.0, 3, True),
    (pa.int32(), 3.5, None, True),
    (pa.int32(), 2**31, None, True),
    (pa.int32(), True, None, True),
    (pa.int64(), "007", None, True),
    (pa.float32(), 0.5, 0.5, False),
    (pa.float32(), 0.5000000001, 0.5, True),
    (pa.float32(), 1e300, None, True),
    (pa.float64(), 2**60 + 1, None, True),
    (pa.list_(pa.float64()), [2**60], [2**60], False),
    (MONEY, 12.5, Decimal("12.5"), False),
    (MONEY, "12.50", Decimal("12.5"), False),
    (MONEY, 0.1 + 0.2, Decimal("0.3"), True),
    (MONEY, 10**8, None, True),
    (MONEY, "007", None, True),
    (INSTANT, "2024-07-01T13:00:00+01:00", NOON, True),
    (INSTANT, "2024-07-01 12:00:00.000000001Z", NOON, True),
    (INSTANT, "2024-07-01T12:00:00", None, True),
    (INSTANT, "2024-13-01T12:00:00Z", None, True),
    (pa.list_(INSTANT), ["2024-07-01T13:00+01:00"], [NOON], True),
    (pa.list_(pa.int32()), [1, "a"], None, True),
    (pa.binary(), "/w==", b"\xff", False),
    (pa.binary(), "?", None, True),
    (COUNTS, {"a": 1}, [("a", 1)], False),
    (COUNTS, {"a": "1"}, None, True),
    (pa.map_(pa.int32(), pa.int32()), {"01": 1}, None, True),
]
DECLARED = [  # the same for `--column-type`
    ("int", "7", 7, False),
    ("int", " 007", 7, True),
    ("int", "7.0", 7, True),
    ("int", "", None, True),
    ("float", "0.1", 0.1, False),
    ("float", "1e3", 1000, True),
    ("float", "-inf", float("-inf"), True),
    ("bool", "true", True, False),
    ("bool", "No", False, True),
    ("bool", 1, True, True),
    ("string", 7, "7", True),
    ("string", {"a": [True]}, '{"a":[true]}', True),
    ("decimal(10,2)", "+.5", Decimal("0.5"), True),
    ("date", "2024-07-01 00:00:00", NOON.date(), True),
    ("timestamp", 1_719_835_200_000, NOON, True),
    ("timestamp_ntz", "2024-07-01", NOON.replace(hour=0, tzinfo=None), True),
]


def table_of(site, *options, code=0):
    path = site.export("table", "--format=delta", *options, code=code)
    return DeltaTable(path).to_pyarrow_dataset().to_table().sort_by("_offset")


def test_both_exports_infer_the_same_types(site):
    site.send({f"c{n}": case[0][row] for n, case in enumerate(INFERRED)} for row in (0, 1))
    assert parquet.read_schema(site.export("a.parquet")).types == [case[1] for case in INFERRED]
    table = table_of(site)
    assert table.schema.types[-len(INFERRED) :] == [case[-1] for case in INFERRED]
    assert table["_misfits"].null_count == 2


def test_columns_that_the_owner_adds_get_what_they_can_represent(site):
    site.send([])
    table_of(site)
    added = pa.schema({f"c{n}": case[0] for n, case in enumerate(GIVEN)})
    DeltaTable(site.folder / "table").alter.add_columns(Schema.from_arrow(added).fields)
    value = {f"c{n}": case[1] for n, case in enumerate(GIVEN)}
    site.send([value])
    (row,) = table_of(site).to_pylist()
    misfits = json.loads(row["_misfits"])
    assert [
        (one.type, value[one.name], row[one.name], one.name in misfits) for one in added
    ] == GIVEN
    assert misfits.items() <= value.items()


def test_declared_types_hold_and_change_no_existing_column(site):
    site.send([{"sum": 1, "n": 1.5, "in": {"at": "2024-07-01T13:00:00+01:00", "x": 1}}, {"n": 2}])
    options = [f"--column-type={one}" for one in ("sum=decimal(10,2)", "n=int", "in.at=timestamp")]
    table = table_of(site, *options)
    assert (table["sum"].type, table["n"].type) == (MONEY, pa.int64())
    assert table["in"].to_pylist() == [{"at": NOON, "x": 1}, None]
    for wrong in ("sum=float", "SUM=int", "_raw=string", "a=decimal(39,0)", "a"):
        assert table_of(site, "--column-type", wrong, code=2) == table


def test_an_existing_table_needs_no_newer_reader_for_a_time_without_a_zone(site):
    site.send([{"n": 1}])
    table_of(site)
    site.send([{"at": "2024-07-01T12:00:00"}])
    assert table_of(site)["at"].type == pa.string()


@dataclasses.dataclass
class Order:
    code: str
    at: datetime
    counts: dict[str, int]
    data: bytes
    days: list[date]
    price: float | None = None


def test_types_from_an_avro_schema(site):
    order = Order("2024-01-02", NOON, {"a": 1}, b"\xff", [])
    with registry_for(site.address) as url:
        for _ in range(2):
            site.send([AvroSerializer(url, "t-value", Order)(order)])
            table = table_of(site, "--schema-registry", url, "--avro-types")
    expected = dataclasses.asdict(order) | {"counts": [("a", 1)], "_misfits": None}
    assert table.select(list(expected)).to_pylist() == [expected] * 2
    assert table["price"].type == pa.float64()


def test_an_empty_range_gets_the_columns_of_the_topic_or_a_warning(site):
    site.send([])
    site.export("a.parquet").unlink()
    assert "has no column for a field" in site.err
    site.send([{"item": "tea"}])
    site.export("a.parquet", "--until=-1h")
    site.export("b.parquet")
    assert parquet.read_table(site.folder).to_pylist() == [{"item": "tea"}]


def test_a_declared_column_takes_each_plain_reading(site):
    site.send([{f"c{n}": case[1] for n, case in enumerate(DECLARED)}])
    options = [f"--column-type=c{n}={case[0]}" for n, case in enumerate(DECLARED)]
    (row,) = table_of(site, *options).to_pylist()
    misfits = json.loads(row["_misfits"])
    found = [(*case[:2], row[f"c{n}"], f"c{n}" in misfits) for n, case in enumerate(DECLARED)]
    assert found == DECLARED
    assert "warning" not in site.err


@pytest.mark.parametrize(
    ("kind", "value"),
    [("int", "7.000"), ("float", "1,5"), ("timestamp", 1_719_835_200), ("timestamp", "2024-07-01")],
)
def test_a_type_that_no_value_fits_can_be_corrected(site, kind, value):
    site.send({"a": {"b": one}} for one in (value, "", None))
    assert not table_of(site, f"--column-type=a.b={kind}", code=2)
    assert "no value in field 'a.b'" in site.err
    assert table_of(site, "--column-type=a.b=string")["a"][0].as_py() == {"b": str(value)}


def test_rounding_and_a_later_misfit_are_warnings(site):
    for value, warning in (("1.239", "are rounded"), ("free", "fit no column")):
        site.send([{"sum": value}])
        table = table_of(site, "--column-type=sum=decimal(10,2)")
        assert warning in site.err
    assert table["sum"].to_pylist() == [Decimal("1.24"), None]


def test_a_time_with_a_zone_fills_a_column_without_one_in_utc(site):
    site.send([{"at": "2024-07-01T12:00:00"}])
    table_of(site)
    assert "--column-type at=string" in site.err
    site.send([later := {"at": "2024-07-01T13:00:00+01:00"}])
    table = table_of(site)
    assert "in UTC" in site.err
    assert "--column-type" not in site.err
    assert table["at"].to_pylist() == [NOON.replace(tzinfo=None)] * 2
    assert json.loads(table["_misfits"][1].as_py()) == later


def test_a_column_stays_declared_in_later_runs(site):
    site.send([{"x": 1, "in": {"x": 1}}])
    table_of(site)
    options = ("--column-type=n=int", "--column-type=in.n=int")
    for x in (2, 2.5, "3"):  # the float rewrites the table
        site.send([{"n": "7", "x": x, "in": {"n": "8"}}])
        table = table_of(site, *options)
        options = ()
    found = [(row["n"], row["in"]["n"], row["x"]) for row in table.to_pylist()]
    assert found[1:] == [(7, 8, 2), (7, 8, 2.5), (7, 8, None)]
    assert table.schema.field("n").metadata == {b"ringlog.declared": b"column-type"}
