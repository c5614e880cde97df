"""Every Arrow type becomes JSON without loss, or is refused by the name of its column."""

import json
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from itertools import combinations
from uuid import UUID

import pyarrow as pa
import pytest

from ringlog.client import InvalidArgument
from ringlog.client.tables.arrays import to_columns
from ringlog.client.tables.arrow_rows import json_rows, key_bytes, timestamps_ms

NOON = datetime(2024, 7, 1, 12, tzinfo=UTC)
NOON_MS = 1_719_835_200_000
FORMS = [
    (pa.int64(), -(2**63), -(2**63)),
    (pa.uint64(), 2**64 - 1, 2**64 - 1),
    (pa.bool_(), True, True),
    (pa.null(), None, None),
    (pa.float64(), 1.0, 1.0),
    (pa.float16(), 0.5, 0.5),
    (pa.float32(), float("nan"), "NaN"),
    (pa.float64(), float("-inf"), "-Infinity"),
    (pa.decimal128(38, 2), Decimal("1" * 36 + ".50"), "1" * 36 + ".50"),
    (pa.decimal256(50, 10), Decimal("1E-10"), "0.0000000001"),
    (pa.string(), 'ä"\n\0', 'ä"\n\0'),
    (pa.string_view(), "text", "text"),
    (pa.binary(), b"\xff", "/w=="),
    (pa.binary(1), b"\xff", "/w=="),
    (pa.timestamp("us"), NOON, "2024-07-01T12:00:00"),
    (pa.timestamp("ns", "UTC"), NOON_MS * 10**6 + 1, "2024-07-01T12:00:00.000000001Z"),
    (pa.timestamp("ms", "Europe/Berlin"), NOON_MS + 5, "2024-07-01T14:00:00.005+02:00"),
    (pa.timestamp("s", "-03:30"), NOON, "2024-07-01T08:30:00-03:30"),
    (pa.timestamp("s", "Europe/Berlin"), NOON.replace(year=1880), "1880-07-01T12:53:00+00:53"),
    (pa.date32(), date(1, 1, 1), "0001-01-01"),
    (pa.date64(), date(2024, 2, 29), "2024-02-29"),
    (pa.time64("us"), time(1, 2, 3, 4), "01:02:03.000004"),
    (pa.duration("ns"), -1_500_000_001, "-PT1.500000001S"),
    (pa.duration("s"), timedelta(days=1), "PT86400S"),
    (pa.month_day_nano_interval(), (1, 2, 3), "P1M2DT0.000000003S"),
    (pa.uuid(), UUID(int=7).bytes, str(UUID(int=7))),
    (pa.dictionary(pa.int8(), pa.string()), "a", "a"),
    (pa.run_end_encoded(pa.int32(), pa.int8()), 3, 3),
    (pa.list_(pa.date32()), [date(2024, 1, 1), None], ["2024-01-01", None]),
    (pa.list_(pa.int8(), 2), [1, 2], [1, 2]),
    (pa.list_view(pa.large_list(pa.int8())), [[], [1]], [[], [1]]),
    (pa.struct({"a": pa.decimal128(3, 1)}), {"a": Decimal("1.0")}, {"a": "1.0"}),
    (pa.struct({}), {}, {}),
    (pa.map_(pa.string(), pa.int8()), [("a", 1), ("b", None)], {"a": 1, "b": None}),
    (pa.map_(pa.int8(), pa.string()), [(1, "a")], {"1": "a"}),
]


@pytest.mark.parametrize("kind", [pa.string(), pa.large_string(), pa.string_view()])
def test_every_slice_of_texts(kind):
    texts = ["a", "", "bc", None, "däf", "", "g"]
    lists = [texts[:2], None, [], texts, ["x"], [""], [None]]
    batch = pa.record_batch({"a": pa.array(texts, kind), "b": pa.array(lists, pa.list_(kind))})
    for start, end in combinations(range(8), 2):
        assert list(map(json.loads, json_rows(batch[start:end]))) == batch[start:end].to_pylist()


def test_bytes_behind_a_null_are_skipped():
    _, offsets, data = pa.array(["a", "hidden", "b"]).buffers()
    array = pa.Array.from_buffers(pa.string(), 3, [pa.py_buffer(bytes([0b101])), offsets, data])
    assert json_rows(pa.record_batch({"x": array})) == [b'{"x":"a"}', b'{"x":null}', b'{"x":"b"}']


@pytest.mark.parametrize(("kind", "value", "expected"), FORMS, ids=[str(row[0]) for row in FORMS])
def test_json_form(kind, value, expected):
    batch = pa.record_batch({"x": pa.array([value, None, value, None, value], kind)})
    rows = [json.loads(row) for row in json_rows(batch.slice(1, 2))]
    assert repr(rows) == repr([{"x": None}, {"x": expected}])
    assert json_rows(batch.slice(1, 1)) == [b'{"x":null}']
    assert json_rows(batch.slice(0, 0)) == []


def test_slice_of_nested_columns_has_its_own_items():
    rows = [{"list": [n] * n, "struct": {"a": n}, "map": {str(n): n}} for n in range(5)]
    kinds = {
        "list": pa.list_(pa.int8()),
        "struct": pa.struct({"a": pa.int8()}),
        "map": pa.map_(pa.string(), pa.int8()),
    }
    batch = pa.RecordBatch.from_pylist(rows, pa.schema(kinds))
    assert list(map(json.loads, json_rows(batch.slice(2, 2)))) == rows[2:4]


@pytest.mark.parametrize("name", ["", "two words", 'a"b\\', "a\nb", "größe", "field_1"])
def test_column_can_have_any_name(name):
    (row,) = json_rows(pa.record_batch({name: [1], "other": [2]}))
    assert json.loads(row) == {name: 1, "other": 2}


@pytest.mark.parametrize(
    "array",
    [
        pa.array([2**63 - 1], pa.timestamp("us")),
        pa.array([0], pa.timestamp("us", "No/Where")),
        pa.array([b"\xff"]).view(pa.string()),
        pa.array([[("a", 1), ("a", 2)]], pa.map_(pa.string(), pa.int8())),
        pa.UnionArray.from_sparse(pa.array([0], pa.int8()), [pa.array([1])]),
    ],
)
def test_column_without_a_json_form_is_named(array):
    with pytest.raises(InvalidArgument, match="column 'odd'"):
        json_rows(pa.record_batch({"odd": array}))


def test_repeated_column_name_is_refused():
    with pytest.raises(InvalidArgument, match="named 'a'"):
        json_rows(pa.record_batch([[1], [2]], names=["a", "a"]))


@pytest.mark.parametrize(
    ("value", "key"),
    [("ä", "ä".encode()), (b"\xff", b"\xff"), (42, b"42"), (date(2024, 1, 2), b"2024-01-02")],
)
def test_keys(value, key):
    assert key_bytes(pa.array([value, None])) == [key, None]


@pytest.mark.parametrize(
    "value",
    [NOON_MS, NOON.replace(microsecond=999), "2024-07-01T14:00+02:00"],
)
def test_timestamps(value):
    assert timestamps_ms(pa.array([value, None])) == [NOON_MS, None]


@pytest.mark.parametrize(
    "value", [1.5, True, "yesterday", NOON.date(), NOON.replace(tzinfo=None), "2024-07-01"]
)
def test_other_timestamps_are_refused(value):
    with pytest.raises(InvalidArgument, match="timestamp column"):
        timestamps_ms(pa.array([value]))


@pytest.mark.parametrize(
    ("kind", "expected"),
    [(kind, form) for kind, _, form in FORMS if not str(kind).startswith(("run_end", "list_view"))],
    ids=str,
)
def test_each_form_is_read_back(kind, expected):
    rows = [{"x": expected}, {"x": None}]
    (array,) = to_columns(rows, [pa.field("x", kind)], selects=False)
    assert array.type == kind
    assert list(map(json.loads, json_rows(pa.record_batch({"x": array})))) == rows
