"""The default name of an idempotent handler belongs to the first group that uses it."""

import pytest
from sqlalchemy import NullPool
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from ringlog.client import Record, UnusableSetUp
from ringlog.idempotency import MemoryStore, SQLiteStore, idempotent
from ringlog.sqlalchemy import AsyncSQLAlchemyStore
from ringlog.testing import run_worker
from tests.features.outbox.shop import Base

pytestmark = pytest.mark.cluster

ORDERS = [Record(value=number, timestamp=1_700_000_000_000) for number in range(3)]
handled = []


def handle(order: int):
    handled.append(order)


async def handle_in_loop(order: int):
    handled.append(order)


def run(handler, group):
    handled.clear()
    assert run_worker(handler, ORDERS, group=group, concurrency=3).dead_letters == []
    return sorted(handled)


def assert_one_group(store):
    assert run(idempotent(store)(handle), "invoices") == [0, 1, 2]
    assert run(idempotent(store)(handle), "invoices") == []
    second = idempotent(store)(handle)
    default = f"{__name__}.handle"
    with pytest.raises(UnusableSetUp, match=f"(?s)name='shipments'.*name='{default}'"):
        run(second, "shipments")
    assert run(idempotent(store, name="shipments")(handle), "shipments") == [0, 1, 2]
    assert run(idempotent(store, name=default)(handle), "renamed") == []
    second.forget()
    assert run(second, "shipments") == [0, 1, 2]


def test_in_memory():
    assert_one_group(MemoryStore())


def test_in_sqlite(tmp_path):
    with SQLiteStore(tmp_path / "ids.db") as store:
        assert_one_group(store)


def test_in_the_applications_database(shop):
    assert_one_group(shop.store)


@pytest.mark.parametrize("database_url", ["sqlite", "postgresql"], indirect=True)
def test_in_an_async_store(shop):
    engine = create_async_engine(shop.async_url, poolclass=NullPool)  # each run has its own loop
    store = AsyncSQLAlchemyStore(async_sessionmaker(engine), Base.metadata)
    assert run(idempotent(store)(handle_in_loop), "invoices") == [0, 1, 2]
    assert run(idempotent(store)(handle_in_loop), "invoices") == []
    with pytest.raises(UnusableSetUp, match="name='shipments'"):
        run(idempotent(store)(handle_in_loop), "shipments")
