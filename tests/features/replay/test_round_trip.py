"""A Parquet file that is produced and then exported has the same rows, as DuckDB judges."""

import math
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal

import duckdb
import pyarrow as pa
import pytest
from pyarrow import parquet

MOMENT = datetime(2024, 7, 4, 1, 2, 3, 4000, tzinfo=UTC)
INFERRED = {
    "small": pa.array([1, -2, None], pa.int16()),
    "large": pa.array([2**64 - 1, 0, None], pa.uint64()),
    "double": [0.1 + 0.2, math.nan, None],
    "tiny": [5e-324, 1e300, -math.inf],
    "text": ["é\n", "", None],
    "day": [date(2024, 2, 29), date(1, 1, 1), None],
    "utc": [MOMENT, MOMENT.replace(microsecond=0), None],
    "nanoseconds": pa.array([1_700_000_000_123_456_789, 0, None], pa.timestamp("ns")),
    "nested": [{"a": [1, None], "b": True}, {"a": [], "b": None}, None],
    "category": pa.array(["a", "a", None]).dictionary_encode(),
}
GIVEN = {
    "single": pa.array([0.1, math.inf, None], pa.float32()),
    "decimal": [Decimal("12.50"), Decimal("-1234567890123456789.01"), None],
    "bytes": [b"\xff\x00", b"", None],
    "zoned": pa.array([MOMENT, MOMENT, None], pa.timestamp("ms", "Europe/Berlin")),
    "time": [time(1, 2, 3, 4), time(0), None],
    "duration": [timedelta(days=-2, microseconds=5), timedelta(0), None],
    "map": pa.array([[(1, "a")], [], None], pa.map_(pa.int32(), pa.string())),
    "long_list": pa.array([["a"], [], None], pa.large_list(pa.large_string())),
}


@pytest.mark.parametrize("has_schema", [False, True])
def test_the_rows_come_back(site, has_schema):
    original = site.folder / "original.parquet"
    parquet.write_table(pa.table(INFERRED | GIVEN if has_schema else INFERRED), original)
    site.admin.create_topic("t", 2)
    site.run("produce", "t", "--file", original)
    copy = site.export("copy.parquet", *(["--schema", original] if has_schema else []))
    query = "select count(*) from (from read_parquet(?) except all from read_parquet(?))"
    with duckdb.connect() as database:
        for files in ((original, copy), (copy, original)):
            assert database.execute(query, list(map(str, files))).fetchall() == [(0,)]
    if has_schema:
        assert parquet.read_schema(copy) == parquet.read_schema(original)
