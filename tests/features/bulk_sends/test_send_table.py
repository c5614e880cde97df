"""`send_table` stores each row of any library's table once, and exactly."""

import asyncio
import subprocess
import sys
from datetime import UTC, datetime
from decimal import Decimal

import pyarrow as pa
import pytest

from ringlog.client import AsyncBatchProducer, BatchProducer, InvalidArgument
from ringlog.client.tracing import AsyncTracedProducer, TracedProducer
from ringlog.testing import LocalCluster
from tests.fixtures.waiting import until

NOON = datetime(2024, 7, 1, 12, tzinfo=UTC)
ROWS = [
    {"id": 2**63 - 1, "price": "12.50", "at": "2024-07-01T14:00:00+02:00", "kind": "a"},
    {"id": None, "price": None, "at": None, "kind": None},
]


def from_pyarrow():
    return pa.table(
        {
            "id": [2**63 - 1, None],
            "price": [Decimal("12.50"), None],
            "at": pa.array([NOON, None], pa.timestamp("us", "Europe/Berlin")),
            "kind": pa.array(["a", None]).dictionary_encode(),
        }
    )


def from_pandas():
    import pandas as pd

    return from_pyarrow().to_pandas(types_mapper={pa.int64(): pd.Int64Dtype()}.get).set_axis([7, 7])


def from_polars():
    import polars as pl

    return pl.from_arrow(from_pyarrow())


def from_duckdb():
    import duckdb

    database = duckdb.connect(config={"autoinstall_known_extensions": False})
    database.sql("SET TimeZone = 'Europe/Berlin'")
    return database.from_arrow(from_pyarrow())


@pytest.mark.parametrize("make", [from_pyarrow, from_pandas, from_polars, from_duckdb])
def test_rows_arrive_exactly(stored, make):
    with BatchProducer() as producer:
        assert producer.send_table("t", make(), key="id", timestamp="at").result() == 2
        with pytest.raises(InvalidArgument, match="use send_table"):
            producer.send_many("t", make())
    first, second = sorted(stored(value_deserializer="json"), key=lambda one: one.timestamp)
    assert [first.value, second.value] == ROWS
    assert (first.key, second.key) == (b"9223372036854775807", None)
    assert first.timestamp == NOON.timestamp() * 1000


@pytest.mark.parametrize(
    ("kind", "settings", "key"),
    [
        (BatchProducer, {"value_serializer": "json"}, b"k"),
        (BatchProducer, {"value_serializer": repr, "key_serializer": "json"}, b'"k"'),
        (TracedProducer, {"value_serializer": "json"}, b"k"),
        (AsyncBatchProducer, {"value_serializer": "json"}, b"k"),
        (AsyncTracedProducer, {"value_serializer": "json"}, b"k"),
    ],
)
def test_rows_keep_their_order_and_are_serialized_once(stored, monkeypatch, kind, settings, key):
    table = pa.table({"n": range(5000), "key": ["k"] * 5000})
    monkeypatch.setattr("ringlog.client.producer.tables.SLICE_ROWS", 999)

    async def send():
        async with kind(**settings) as producer:
            await producer.send_table("t", table, "key")

    if issubclass(kind, AsyncBatchProducer):
        asyncio.run(send())
    else:
        with kind(**settings) as producer:
            producer.send_table("t", table, "key")
    records = stored(value_deserializer="json")
    assert [one.value for one in records] == table.to_pylist()
    assert {one.key for one in records} == {key}


@pytest.mark.parametrize("ids", [range(10, 40, 10), [10, 20, 31]])
def test_a_named_pandas_index_is_a_column(stored, monkeypatch, ids):
    import pandas as pd

    monkeypatch.setattr("ringlog.client.producer.tables.SLICE_ROWS", 2)
    with BatchProducer() as producer:
        producer.send_table("t", pd.DataFrame({"k": "k"}, pd.Index(ids, name="id")), key="k")
    values = [one.value for one in stored(value_deserializer="json")]
    assert values == [{"k": "k", "id": one} for one in ids]


def test_a_missing_value_in_pandas_changes_no_other_key_or_time(stored):
    import pandas as pd

    noon_ms = int(NOON.timestamp() * 1000)
    frame = pd.DataFrame({"id": [42, None], "ms": [noon_ms, None], "time": [NOON, None]})
    with BatchProducer() as producer:
        producer.send_table("t", frame, key="id", timestamp="ms")
        producer.send_many("t", ["a", "b"], ["42", None], timestamps=frame["time"])
    found = [(one.key, one.timestamp == noon_ms) for one in stored()]
    assert sorted(found, key=str) == [(None, False)] * 2 + [(b"42", True)] * 2


def test_transactions(stored):
    async def send():
        async with AsyncBatchProducer(transactional_id="b") as other, other.transaction() as tx:
            await tx.send_table("t", from_duckdb())

    with BatchProducer(transactional_id="a") as producer, producer.transaction() as tx:
        tx.send_table("t", from_pyarrow())
    asyncio.run(send())
    until(lambda: len(stored()) == 4)


def test_mistakes_send_nothing(stored):
    with BatchProducer() as producer:
        for arguments, message in [
            ((ROWS,), "stream interface"),
            ((pa.chunked_array([[1]]),), "cannot read"),
            ((from_pyarrow(), "ID"), "the columns are id, price"),
            ((from_pyarrow(), None, "price"), "timestamp column"),
            ((from_duckdb().select("md5_number(kind) AS hash"),), "'hash' holds UHUGEINT"),
            ((from_duckdb().select("['12:00:00+02'::TIMETZ]"),), "cast it to VARCHAR"),
        ]:
            with pytest.raises(InvalidArgument, match=message):
                producer.send_table("t", *arguments)
    assert not stored()


def test_a_refused_query_can_be_cast_and_sent_again(stored):
    rows = from_duckdb().select("7::BIGNUM AS n")
    with BatchProducer() as producer:
        with pytest.raises(InvalidArgument, match="column 'n'") as _holds_the_reader:
            producer.send_table("t", rows)
        assert producer.send_table("t", rows.select("n::VARCHAR")).result() == 2


def test_missing_pyarrow_is_explained():
    program = (
        "import sys; sys.modules['pyarrow'] = None; from ringlog.client import BatchProducer; "
        "BatchProducer('127.0.0.1:1').send_table('t', None)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=False)
    assert f"tables need pyarrow; run: {sys.executable} -m pip install" in done.stderr.decode()


@pytest.mark.cluster
def test_each_row_is_stored_once_when_a_leader_is_killed():
    table = pa.table({"n": range(60_000)})

    def batches():
        for number, batch in enumerate(table.to_batches(10_000)):
            if number == 3:
                cluster.kill(leader)
            yield batch

    with LocalCluster() as cluster, BatchProducer(cluster.address) as producer:
        cluster.create_topic("t", partitions=3)
        leader = cluster.leader("t")
        reader = pa.RecordBatchReader.from_batches(table.schema, batches())
        assert producer.send_table("t", reader, key="n").result() == len(table)
        assert sorted(int(one.key) for one in cluster.records("t")) == list(range(len(table)))
