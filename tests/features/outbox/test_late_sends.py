"""A send that comes after its idempotent handler's commit is stored, or raises."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import scoped_session

from ringlog.client import InvalidArgument, Record
from ringlog.idempotency import idempotent
from ringlog.sqlalchemy import AsyncOutbox, AsyncSQLAlchemyStore, Outbox, SQLAlchemyStore
from tests.features.outbox.shop import Account, Base

RECORD = Record(topic="orders")
REFUSAL = "transaction has ended.*sessions.begin"


def events(shop):
    return shop.sql("SELECT topic FROM ringlog_outbox")


@pytest.mark.parametrize("is_scoped", [False, True])
@pytest.mark.parametrize("way", ["late", "late after a read", "awaited", "begun", "own session"])
def test_a_task_of_the_handler(small_shop, way, is_scoped):
    engine = create_async_engine(small_shop.async_url)
    sessions = async_sessionmaker(engine)
    scoped = async_scoped_session(sessions, asyncio.current_task)
    store = AsyncSQLAlchemyStore(scoped if is_scoped else sessions, Base.metadata)
    outbox = AsyncOutbox(Base.metadata)
    has_returned = asyncio.Event()
    tasks = []

    async def announce(session):
        if way == "awaited":
            return await outbox.send(session, "billed", 1)
        await has_returned.wait()
        async with sessions() if way == "own session" else session as used:
            if way == "begun":
                await used.begin()
            elif way == "late after a read":
                await used.get(Account, 1)
            await outbox.send(used, "billed", 1)
            assert not way.startswith("late")
            return await used.commit()

    @idempotent(store, name="bill")
    async def bill(_record):
        tasks.append(asyncio.create_task(announce(store.session)))
        if way == "awaited":
            await tasks[0]

    async def main():
        try:
            assert await bill(RECORD)
            has_returned.set()
            await tasks[0]
        finally:
            await engine.dispose()

    if way.startswith("late"):
        with pytest.raises(InvalidArgument, match=REFUSAL):
            asyncio.run(main())
    else:
        asyncio.run(main())
    assert events(small_shop) == ([] if way.startswith("late") else ["billed"])


def test_a_thread_without_the_handlers_context(small_shop):
    store = SQLAlchemyStore(small_shop.sessions, Base.metadata)
    kept = []
    assert idempotent(store, name="bill")(lambda _: kept.append(store.session))(RECORD)
    with ThreadPoolExecutor() as pool, pytest.raises(InvalidArgument, match=REFUSAL):
        pool.submit(Outbox(Base.metadata).send, kept[0], "billed", 1).result()


def test_a_scoped_session_serves_the_caller_before_and_after_the_call(small_shop):
    scoped = scoped_session(small_shop.sessions)
    outbox = Outbox(Base.metadata)
    store = SQLAlchemyStore(scoped, Base.metadata)
    outbox.send(scoped, "before", 1)
    assert idempotent(store, name="bill")(lambda _: outbox.send(scoped, "during", 1))(RECORD)
    outbox.send(scoped, "after", 1)
    scoped.commit()
    scoped.remove()
    assert sorted(events(small_shop)) == ["after", "before", "during"]
