"""Converting JSON values in batches gives the same tables and errors as parsing each by itself."""

import io
import json
import random
from contextlib import nullcontext
from types import SimpleNamespace

import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ringlog.client import Record, RinglogError
from ringlog.client.consumer.replays.tables.batches import RAW_SCHEMA, FieldTable
from ringlog.client.tables.rows import RowParser, parse_json
from ringlog.client.tables.text import CsvLines
from ringlog.services.files.export import writers

SEEDS = st.integers(0, 2**64)
NAMES = [*"abcdefgh", "", "é", "_value", "a.b", "field_1", 'a"b']
KINDS = [
    [b"0", b"-7", b"12345678901"],
    [b"1", b"9007199254740993"],
    [b"0.0", b"1.5", b"3", b"-2e-3", b"0.30000000000000004"],
    [b"true", b"false"],
    [b'"text"', b'""', rb'"a\"b\n,\u0000"', '"é😀"'.encode(), b'"null"'],
    [b'"2026-01-31"', b'"1999-12-01"'],
    [b'"2026-01-31T08:00:00Z"', b'"2026-01-31T08:00:00.250+00:00"'],
    [b"null"],
]
ODD_CELLS = [
    *(b"-0", b"-0.0", b"1.0", b"1E2", b"01", b"1.", b"1e999", b"1e-999", b"5e-324", b"1e22"),
    *(b"1e-99999999999999999999", b"0e99999999999999999999", b"0.1234567890123456789012"),
    *(b"9007199254740993", b"9223372036854775808", b"-9223372036854775809", b"9" * 40),
    *(b"NaN", b"Inf", b"-Infinity", b'"NaN"', b'"1"', b"true", b"7", b"null"),
    *(b'"\xff"', rb'"\ud800"', rb'"\udc00"', rb'"\ud83d\ude00"', b'"\t"', b'"=1"', b'" @a"'),
    *(b'"2026-02-30"', b'"2026-01-31 08:00"', b'"2026-01-31T08:00:00.123456789Z"', b'"-1"'),
    *(b"[]", b"{}", b"[null]", b"[null,1]", b"[[]]", b'{"new":1}', b"[NaN]", b"[" * 20 + b"]" * 20),
]
ODD_VALUES = [None, b"", b" ", b"null", b"7", b"[]", b"{}{}", b"{", b"{}\0", b"\xef\xbb\xbf{}"]


def random_shape(rng, depth=0):
    """A dict for an object, a tuple for an array, or one of `KINDS`."""
    draw = rng.random()
    if depth == 0 or (depth < 4 and draw < 0.15):
        return {name: random_shape(rng, depth + 1) for name in rng.sample(NAMES, rng.randint(1, 3))}
    return (random_shape(rng, depth + 1),) if depth < 4 and draw < 0.35 else rng.choice(KINDS)


def random_json(rng, shape, oddness):
    def inner(one):
        return b"null" if rng.random() < 0.15 else random_json(rng, one, oddness)

    if rng.random() < oddness:
        return rng.choice(ODD_CELLS)
    if isinstance(shape, list):
        return rng.choice(shape)
    if isinstance(shape, tuple):
        return b"[%s]" % b",".join(inner(shape[0]) for _ in range(rng.randrange(4)))
    names = [name for name in shape if rng.random() < 0.9] * (2 if rng.random() < oddness else 1)
    rng.shuffle(names)
    members = [b"%s:%s" % (json.dumps(name).encode(), inner(shape[name])) for name in names]
    return b"{%s}" % rng.choice([b",", b"\r\n, "]).join(members)


def random_batches(rng, shape):
    oddness = rng.choice([0, 0.01, 0.05])

    def value():
        return (
            rng.choice(ODD_VALUES) if rng.random() < oddness else random_json(rng, shape, oddness)
        )

    return [[value() for _ in range(rng.randint(1, 5))] for _ in range(6)]


def raw_batch(values):
    rows = [{"offset": at, "headers": [], "value": one} for at, one in enumerate(values)]
    return pa.RecordBatch.from_pylist(rows, RAW_SCHEMA)


def new_parser(in_batches, skips):
    parser = RowParser(None, skips=skips, hint="")
    parser.is_plain = in_batches
    return parser


def converted(parser, first, second, schema=None, tombstones=False):
    """Return the schema and all that two passes give. `repr` tells -0.0 from 0.0."""
    table = FieldTable("t", parser, schema, tombstones=tombstones)
    results = []
    for step, batches in ((table.survey, first * table.needs_survey), (table.convert, second)):
        for values in batches:
            try:
                if (batch := step(raw_batch(values))) is not None:
                    batch.validate(full=True)
                    results.append(repr(batch.to_pylist()))
            except RinglogError as error:
                results.append(str(error))
    return (
        table.schema,
        table.schema.serialize(),
        results,
        parser.skipped,
        table.has_seen_tombstones,
    )


def check_tables(first, second, skips, tombstones=False):
    schema = None
    for _ in ("inferred", "given"):
        expected = converted(new_parser(False, skips), first, second, schema, tombstones)
        assert converted(new_parser(True, skips), first, second, schema, tombstones) == expected
        schema = expected[0]


@given(SEEDS)
def test_arrow_tables_are_the_same(seed):
    rng = random.Random(seed)
    shape = random_shape(rng)
    first = random_batches(rng, shape)
    check_tables(first, first + random_batches(rng, shape), rng.random() < 0.5, rng.random() < 0.5)


@pytest.mark.parametrize("form", [b'{"a":%s}', b'{"a":[{"b":%s}]}'])
@pytest.mark.parametrize("usual", KINDS)
def test_each_odd_cell_after_each_kind(form, usual):
    first = [[form % one for one in usual]]
    odd = [[form % one] for one in ODD_CELLS] + [[one] for one in ODD_VALUES]
    check_tables(first, odd, skips=False)
    for batch in odd:
        check_tables([*first, batch], [], skips=False)


def test_ordinary_values_are_not_parsed_one_by_one():
    row = {"n": 1, "x": 0.0, "at": "2026-01-31", "in": {"tags": ["node-5469229460704584280 a-0 "]}}
    raw = raw_batch([json.dumps(row).encode(), None])
    parser = RowParser(None, skips=False, hint="")
    table = FieldTable("t", parser, None)
    table.survey(raw)
    parser.parse = None
    table.survey(raw)
    assert table.convert(raw)["in"].to_pylist() == [row["in"], None]


@pytest.mark.parametrize("cell", [[None] * 3, [[None] * 3], [{"a": None}] * 3])
def test_arrays_whose_items_are_always_null_keep_their_length(cell):
    raw = raw_batch([json.dumps({"cell": cell}).encode()])
    table = FieldTable("t", RowParser(None, skips=False, hint=""), None)
    table.survey(raw)
    assert table.convert(raw)["cell"].to_pylist() == [cell]


def csv_export(parser, passes, layout):
    left = iter(passes)
    consumer = SimpleNamespace(
        _replay=lambda _: (
            Record("t", partition=0, offset=at, timestamp=0, key=None, value=value, headers=())
            for at, value in enumerate(one for batch in next(left) for one in batch)
        )
    )
    out = io.BytesIO()
    export = writers.Export(consumer, SimpleNamespace(), parser, layout, print, nullcontext)
    try:
        result = writers.write_csv(export, out)
    except RinglogError as error:
        result = str(error)
    return result, out.getvalue(), parser.skipped


@given(SEEDS)
def test_csv_exports_are_the_same(seed):
    rng = random.Random(seed)
    shape = random_shape(rng)
    first = random_batches(rng, shape)
    passes = [first, first + random_batches(rng, shape)]
    skips = rng.random() < 0.5
    layout = writers.Layout(
        metadata=rng.random() < 0.3,
        raw=rng.random() < 0.1,
        schema=None,
        keep_formulas=rng.random() < 0.3,
        marks_deletions=False,
        selects_fields=False,
        path=None,
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(writers, "LIST_RECORDS", 4)
        found = csv_export(new_parser(True, skips), passes, layout)
        patch.setattr(writers, "LIST_RECORDS", 1)
        patch.setattr(CsvLines, "lines", lambda self, rows: b"".join(map(self.line, rows)))
        assert found == csv_export(new_parser(False, skips), passes, layout)


def test_a_column_guards_the_same_formulas_as_a_single_cell():
    starts = [*map(chr, [*range(0x100), *range(0x2000, 0x2060), 0x3000, *range(0xFEFF, 0xFF30)])]
    together = CsvLines()
    single = CsvLines()
    for start in starts:
        rows = [[f"{start}=1", parse_json(b"[NaN]")], ["plain", None]]
        assert together.lines(rows) == b"".join(map(single.line, rows))
    assert together.guarded == single.guarded > 0
