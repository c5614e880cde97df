"""Every type of pandas, Polars and DuckDB arrives or is refused by name, also through Parquet."""

import dataclasses
import json
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from uuid import UUID

import duckdb
import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from ringlog.client import InvalidArgument
from ringlog.client.producer.tables import TableReader
from ringlog.client.tables.arrow_rows import json_rows
from ringlog.client.tables.frames import Frame
from ringlog.client.tables.parquet import ParquetSource

REFUSED = "refused by name"
UNWRITABLE = "the library cannot write it"
ID = UUID(int=7)
NOON = datetime(2024, 7, 1, 12, tzinfo=UTC)
LOCAL = "2024-07-01T12:00:00"
BITS = (8, 16, 32, 64)

# Each row has a type, a value, its JSON, and its JSON through Parquet if that differs.
PANDAS = [
    *((f"{name}{bits}", 7, 7) for name in ("int", "uint", "Int", "UInt") for bits in BITS),
    *((name, 1.5, 1.5) for name in ("float16", "float32", "float64", "Float32", "Float64")),
    *((name, True, True) for name in ("bool", "boolean", "bool[pyarrow]")),
    *((name, "ä", "ä") for name in ("str", "string[python]", "object", "category")),
    *((f"datetime64[{unit}]", LOCAL, LOCAL) for unit in ("s", "ms", "us", "ns")),
    ("datetime64[us, Europe/Berlin]", NOON, "2024-07-01T14:00:00+02:00"),
    ("timedelta64[ns]", timedelta(seconds=1.5), "PT1.5S"),
    ("category", 7, 7),
    ("period[M]", "2024-01", REFUSED),
    ("interval", pd.Interval(1, 2), REFUSED),
    ("complex128", 1j, REFUSED, UNWRITABLE),
    ("Sparse[int]", 1, REFUSED, UNWRITABLE),
    ("object", ID, str(ID)),
    ("object", b"\xff", "/w=="),
    ("object", Decimal("1.50"), "1.50"),
    ("object", date(2024, 7, 1), "2024-07-01"),
    ("object", [float("inf"), float("nan")], ["Infinity", None]),
    ("object", 2**70, 2**70, UNWRITABLE),
    ("object", print, REFUSED, UNWRITABLE),
]
POLARS = [
    *((getattr(pl, f"{name}{bits}"), 7, 7) for name in ("Int", "UInt") for bits in BITS),
    *((kind, 2**100, 2**100, REFUSED) for kind in (pl.Int128, pl.UInt128)),
    *((kind, 1.5, 1.5) for kind in (pl.Float16, pl.Float32, pl.Float64)),
    *((kind, "ä" * 9, "ä" * 9) for kind in (pl.String, pl.Categorical, pl.Enum(["ä" * 9]))),
    (pl.Categorical, None, None),
    (pl.Boolean, True, True),
    (pl.Null, None, None),
    (pl.Binary, b"\xff", "/w=="),
    (pl.Decimal(5, 2), Decimal("1.50"), "1.50"),
    (pl.Date, date(2024, 7, 1), "2024-07-01"),
    (pl.Time, time(12), "12:00:00"),
    (pl.Datetime("ns", "Europe/Berlin"), NOON, "2024-07-01T14:00:00+02:00"),
    (pl.Duration("ms"), timedelta(seconds=1.5), "PT1.5S"),
    (pl.List(pl.Categorical), ["a"], ["a"]),
    (pl.List(pl.Int128), [2**100], [2**100], REFUSED),
    (pl.Array(pl.Int8, 2), [1, 2], [1, 2]),
    (pl.Map(pl.String, pl.Int8), {"a": 1}, {"a": 1}),
    (
        pl.Struct({"a": pl.Categorical, "b": pl.Duration("ms")}),
        {"a": "x", "b": timedelta(seconds=1)},
        {"a": "x", "b": "PT1S"},
    ),
    (pl.Extension("example.metres", pl.Int8), 7, 7),
    (pl.Object, ID, str(ID), UNWRITABLE),
]
DUCKDB = [
    *((u + name, "7", 7) for u in ("", "U") for name in ("TINYINT", "SMALLINT", "INT32", "BIGINT")),
    *((f"TIMESTAMP{unit}", f"'{LOCAL}'", LOCAL) for unit in ("", "_S", "_MS", "_NS")),
    *((f"TIMESTAMPTZ{unit}", f"'{LOCAL}Z'", LOCAL + "Z") for unit in ("", "_NS")),
    *((name, "'12:00:00'", "12:00:00") for name in ("TIME", "TIME_NS")),
    *((name, "1.5", 1.5) for name in ("FLOAT", "DOUBLE")),
    *((name, "'BIT'", "BIT") for name in ("VARCHAR", "ENUM('BIT')")),
    *((name, "[1, 2]", [1, 2]) for name in ("INT[]", "INT[2]")),
    ("HUGEINT", "7", "7", 7.0),
    ("UHUGEINT", "7", REFUSED, 7.0),
    ("BIGNUM", "7", REFUSED, "7"),
    ("BIT", "'101'", REFUSED, "101"),
    ("BOOLEAN", "true", True),
    ("DECIMAL(5, 2)", "1.5", "1.50"),
    ("BLOB", r"'\xff'", "/w=="),
    ("UUID", f"'{ID}'", str(ID)),
    ("JSON", "'{}'", "{}"),
    ("DATE", "'2024-07-01'", "2024-07-01"),
    ("DATE", "'infinity'", REFUSED),
    ("TIMETZ", "'12:00:00+02'", REFUSED, "10:00:00"),
    ("INTERVAL", "'1 month 2 days 3 seconds'", "P1M2DT3S"),
    ("INTERVAL[]", "['2 days']", ["P2DT0S"], REFUSED),
    ("STRUCT(bit INT)", "{'bit': 1}", {"bit": 1}),
    ("TUPLE(INT)", "row(1)", {"element1": 1}),
    ("MAP(INT, INT)", "MAP {1: 2}", {"1": 2}),
    ("UNION(a INT)", "1", REFUSED, {"element1": 0, "a": 1}),
    ("VARIANT", "1", REFUSED),
    ("GEOMETRY", "'POINT(0 0)'", "AQEAAAAAAAAAAAAAAAAAAAAAAAAA"),
]


def direct(table):
    for part in Frame(table).slices(1000, 1 << 20):
        yield part.batch


def from_file(path):
    with path.open("rb") as stream:
        yield from ParquetSource(stream, print).batches()


def cells(batches):
    try:
        return [json.loads(row)["odd"] for batch in batches for row in json_rows(batch)]
    except InvalidArgument as error:
        return [REFUSED if "odd" in str(error) else error]


def check(table, write, forms, folder):
    if forms[-1] != UNWRITABLE:
        write(str(folder / "file"))
        assert repr(cells(from_file(folder / "file"))) == repr(forms[-1:])
    assert repr(cells(direct(table))) == repr(forms[:1])


@pytest.mark.parametrize("case", PANDAS, ids=lambda case: case[0])
def test_pandas(case, tmp_path):
    kind, value, *forms = case
    frame = pd.DataFrame({"odd": pd.Series([value], dtype=kind)})
    check(frame, frame.to_parquet, forms, tmp_path)


@pytest.mark.parametrize("case", POLARS, ids=lambda case: str(case[0]))
def test_polars(case, tmp_path):
    kind, value, *forms = case
    frame = pl.DataFrame({"odd": pl.Series([value], dtype=kind)})
    check(frame, frame.write_parquet, forms, tmp_path)


@pytest.mark.parametrize("case", DUCKDB, ids=lambda case: case[0])
def test_duckdb(case, tmp_path):
    kind, value, *forms = case
    with duckdb.connect(config={"autoinstall_known_extensions": False}) as database:
        database.sql("SET TimeZone = 'UTC'")
        relation = database.sql(f"SELECT CAST({value} AS {kind}) AS odd")
        check(relation, relation.write_parquet, forms, tmp_path)


def test_each_object_keeps_its_own_shape():
    point = dataclasses.make_dataclass("Point", ["x"])
    frame = pd.DataFrame({"odd": [{"a": 1}, {"b": 2.0}, point(3), "text", pd.NA] * 500})
    assert repr(cells(direct(frame))) == repr([{"a": 1}, {"b": 2.0}, {"x": 3}, "text", None] * 500)


def test_objects_as_keys_and_times():
    columns = {"key": [ID, b"\xff", 42.0, None], "at": [NOON, NOON, NOON, pd.NaT]}
    (part,) = Frame(pd.DataFrame(columns, dtype=object)).slices(10, 1000)
    assert part.key_bytes("key") == [str(ID).encode(), b"\xff", b"42", None]
    assert part.cells("key") == columns["key"]
    assert part.timestamps_ms("at") == [NOON.timestamp() * 1000] * 3 + [None]


def test_an_object_without_a_zone_is_no_timestamp():
    frame = pd.DataFrame({"at": [NOON, NOON.replace(tzinfo=None)]}, dtype=object)
    (part,) = Frame(frame).slices(10, 1000)
    with pytest.raises(InvalidArgument, match="no time zone"):
        part.timestamps_ms("at")


@pytest.mark.parametrize(
    ("objects", "texts"),
    [
        ([Decimal("1.5"), Decimal("1.50"), 2, None], ["1.50", "1.50", "2.00", None]),
        ([Decimal("0E-8")], ["0.00000000"]),
        ([Decimal(100).normalize()], ["100"]),
        ([timedelta(days=1)], ["PT86400S"]),
        ([NOON, datetime.fromisoformat("2024-07-01T14:00+02:00")], [LOCAL + "Z"] * 2),
        ([pd.DateOffset(months=1)], ["P1M0DT0S"]),
        ([pa.MonthDayNano([1, 2, 0])], ["P1M2DT0S"]),
        ([pa.scalar("a")], ["a"]),
        ([np.datetime64(LOCAL + ".5")], [LOCAL + ".500"]),
        ([pd.Timedelta(days=1)], ["PT86400S"]),
        ([pd.Timestamp(NOON), pd.Timestamp("2024-07-01T14:00+02:00")], [LOCAL + "Z"] * 2),
    ],
)
def test_pandas_objects_keep_the_keys_and_values_of_0_5_0(objects, texts):
    (part,) = Frame(pd.DataFrame({"odd": objects}, dtype=object)).slices(10, 1000)
    assert cells([part.batch]) == texts
    assert part.key_bytes("odd") == [text and text.encode() for text in texts]


@pytest.mark.parametrize(
    ("objects", "values"),
    [
        ([Decimal("Infinity"), Decimal(1)], ["Infinity", "1"]),
        ([Decimal("9" * 80)], ["9" * 80]),
        ([NOON, NOON.replace(tzinfo=None)], [LOCAL + "Z", LOCAL]),
        ([pd.Timedelta(1)], ["PT0.000000001S"]),
        ([{b"name": b"\xff"}, {"a": {1: 2}.values()}], [{"name": "/w=="}, {"a": [2]}]),
    ],
)
def test_objects_that_fit_no_arrow_type_are_written_one_by_one(objects, values):
    assert cells(direct(pd.DataFrame({"odd": objects}, dtype=object))) == values


def keys_and_values(objects, *, serializes_keys=False):
    frame = pd.DataFrame({"odd": pd.Series(objects, dtype=object)})
    reader = TableReader("topic", frame, "odd", None, serializes_keys=serializes_keys)
    return [(row[2], row[1]) for rows in iter(reader.next_rows, None) for row in rows]


@pytest.mark.parametrize(
    ("objects", "texts"),
    [
        ([{"a": 1, "b": "x"}, {"b": "x", "a": 1}], [b'{"a":1,"b":"x"}'] * 2),
        ([[Decimal("1.5")], [Decimal("1.50")]], [b'["1.50"]'] * 2),
        ([{"a": (timedelta(days=1), None)}], [b'{"a":["PT86400S",null]}']),
    ],
)
def test_nested_objects_keep_the_keys_and_values_of_0_5_0(objects, texts):
    assert keys_and_values(objects) == [(text, b'{"odd":%s}' % text) for text in texts]


def test_cells_of_different_shapes_stay_exact_and_keep_the_keys_of_0_5_0():
    objects = [{"a": 1}, {"b": (1, 2.5)}, None]
    records = [
        (b'{"a":1,"b":null}', b'{"odd":{"a":1}}'),
        (b'{"a":null,"b":[1.0,2.5]}', b'{"odd":{"b":[1,2.5]}}'),
        (None, b'{"odd":null}'),
    ]
    assert keys_and_values(objects * 6000) == records * 6000  # more than one slice
    assert keys_and_values(objects, serializes_keys=True)[0][0] == {"a": 1, "b": None}


@pytest.mark.parametrize(
    ("objects", "keys"),
    [([1, 2.5, None], [1.0, 2.5, None]), (["a", b"b"], [b"a", b"b"]), ([1, "a"], [1, "a"])],
)
def test_a_key_serializer_gets_mixed_cells_in_their_common_type_as_in_0_5_0(objects, keys):
    records = keys_and_values(objects, serializes_keys=True)
    assert repr([key for key, _ in records]) == repr(keys)
    assert json.loads(records[0][1], parse_float=str) == {"odd": objects[0]}


def test_keys_without_a_common_type_are_written_one_by_one():
    assert keys_and_values([("eu", 7)]) == [(b'["eu",7]', b'{"odd":["eu",7]}')]


def test_a_cell_that_contains_itself_is_refused():
    cell = []
    cell.append(cell)
    frame = pd.DataFrame({"odd": [{"a": cell}]})
    with pytest.raises(InvalidArgument, match="column 'odd'"):
        Frame(frame, "odd")


def test_a_bad_object_in_the_last_row_is_refused_at_once():
    with pytest.raises(InvalidArgument, match="column 'odd'"):
        Frame(pd.DataFrame({"odd": [1] * 20_000 + [print]}))


@pytest.mark.parametrize("kind", [pl.String, pl.Categorical])
def test_slices_follow_the_size_of_their_own_rows(kind):
    texts = [f"{number:0200}" for number in range(20_000)] + ["x" * 100_000] * 100
    batches = list(direct(pl.DataFrame({"odd": pl.Series(texts, dtype=kind)})))
    assert len(batches) < 40
    assert max(sum(map(len, json_rows(batch))) for batch in batches) < 3 << 20
    assert cells(batches) == texts


def test_categories_in_parquet_do_not_carry_their_dictionary(tmp_path):
    texts = [f"{number:050}" for number in range(20_000)]
    pd.DataFrame({"odd": texts}, dtype="category").to_parquet(tmp_path / "file")
    assert sum(batch.nbytes for batch in from_file(tmp_path / "file")) < 60 * len(texts)
    assert cells(from_file(tmp_path / "file")) == texts


@pytest.mark.parametrize("first", [0, None])
def test_parquet_rows_that_grow_are_read_in_small_batches(tmp_path, first):
    column = pa.DictionaryArray.from_arrays([first] * 20 + [1] * 500, ["a", "x" * 400_000])
    pq.write_table(pa.table({"odd": column}), tmp_path / "file", store_schema=False)
    assert max(batch.get_total_buffer_size() for batch in from_file(tmp_path / "file")) < 40 << 20


@pytest.mark.parametrize("encoding", ["PLAIN", "DELTA_BYTE_ARRAY", "DELTA_LENGTH_BYTE_ARRAY"])
def test_text_in_any_encoding(tmp_path, encoding):
    table = pa.table({"odd": ["a", "ab"]})
    pq.write_table(table, tmp_path / "file", use_dictionary=False, column_encoding=encoding)
    assert cells(from_file(tmp_path / "file")) == ["a", "ab"]


def test_a_damaged_column_name_is_explained(tmp_path):
    path = tmp_path / "file"
    pq.write_table(pa.table({"price": [1]}), path)
    path.write_bytes(path.read_bytes().replace(b"price", b"pr\xffce"))
    with pytest.raises(InvalidArgument, match=r"damaged.*column name.*not UTF-8"):
        list(from_file(path))
