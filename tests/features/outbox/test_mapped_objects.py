"""A mapped object's event has its columns, and no row that the program has not asked for."""

import asyncio
import dataclasses
import json
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pydantic
import pytest
import sqlalchemy as sa
import sqlmodel
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Mapped, mapped_column, relationship
from sqlmodel.ext.asyncio.session import AsyncSession as ModelSession

from ringlog.client import BatchProducer, InvalidArgument, JsonSerializer, SerializationFailed
from ringlog.envelope import Envelope
from ringlog.pubsub.codec import Codec
from ringlog.sqlalchemy import AsyncOutbox, Outbox
from ringlog.testing import LocalBroker

SECRET = "pbkdf2$secret"
EVENTS = sa.text("SELECT record_value FROM ringlog_outbox ORDER BY id")


@pytest.fixture
def open_shop():
    """Returns a function that maps dataclasses, and opens a database with one user."""
    sessions = []

    def start(*, has_list=False, **options):
        class Base(orm.MappedAsDataclass, orm.DeclarativeBase):
            pass

        class User(Base):
            __tablename__ = "users"
            id: Mapped[int] = mapped_column(primary_key=True)
            password_hash: Mapped[str]
            if has_list:
                orders: Mapped[list[Order]] = relationship(init=False, back_populates="user")

        class Order(Base):
            __tablename__ = "orders"
            __mapper_args__ = {"eager_defaults": False}  # noqa: RUF012 as without RETURNING
            id: Mapped[int] = mapped_column(primary_key=True, init=False)
            user_id: Mapped[int] = mapped_column(sa.ForeignKey("users.id"))
            state: Mapped[str] = mapped_column(server_default="new", init=False)
            user: Mapped[User] = relationship(
                init=False, back_populates="orders" if has_list else None, **options
            )

        outbox = Outbox(Base.metadata)
        session = orm.Session(sa.create_engine("sqlite://"))
        sessions.append(session)
        Base.metadata.create_all(session.connection())
        session.add(User(1, SECRET))
        session.commit()

        def event_of(value, **named):
            outbox.send(session, "orders", value, **named)
            return json.loads(session.scalars(EVENTS).all()[-1])

        return SimpleNamespace(User=User, Order=Order, session=session, event_of=event_of)

    yield start
    for session in sessions:
        session.close()
        session.bind.dispose()


def add_order(shop):
    shop.session.add(order := shop.Order(user_id=1))
    return order


def all_fields(order):
    return json.dumps(dataclasses.asdict(order))


ORDER = {"id": 1, "user_id": 1, "state": "new"}


@pytest.mark.parametrize("serializer", ["json", JsonSerializer()])
@pytest.mark.parametrize("lazy", ["select", "joined", "selectin", "raise"])
@pytest.mark.parametrize("has_list", [False, True])
@pytest.mark.parametrize("is_stored", [False, True])
def test_related_row_is_not_published(open_shop, serializer, lazy, has_list, is_stored):
    shop = open_shop(has_list=has_list, lazy=lazy)
    order = add_order(shop)
    if is_stored:
        shop.session.commit()
    assert shop.event_of(order, value_serializer=serializer) == ORDER
    assert not shop.session.dirty
    if lazy != "raise":
        assert order.user.password_hash == SECRET


def test_objects_inside_another_value(open_shop):
    @dataclasses.dataclass
    class Placed:
        orders: list

    shop = open_shop()
    value = {"placed": Placed([add_order(shop), add_order(shop)])}
    assert shop.event_of(value) == {"placed": {"orders": [ORDER, ORDER | {"id": 2}]}}


def test_new_parent_loads_no_children(open_shop):
    shop = open_shop(has_list=True)
    shop.session.add_all([user := shop.User(2, ""), order := shop.Order(user_id=2)])
    assert shop.event_of(user) == {"id": 2, "password_hash": ""}
    assert user.orders == [order]


@pytest.mark.parametrize("is_stored", [False, True])
def test_function_gets_only_the_related_rows_that_the_program_has_loaded(open_shop, is_stored):
    shop = open_shop()
    order = add_order(shop)
    if is_stored:
        shop.session.commit()
    with pytest.raises(SerializationFailed, match=r"related rows of Order\.user"):
        shop.event_of(order, value_serializer=all_fields)
    assert shop.session.scalars(EVENTS).all() == []
    assert order.user.id == 1
    assert shop.event_of(order, value_serializer=all_fields)["user"]["id"] == 1


def test_plain_class_is_sent_as_its_columns_without_a_subquery(open_shop):
    class Plain:
        pass

    shop = open_shop()
    orders, users = shop.Order.__table__, shop.User.__table__
    query = sa.select(users.c.password_hash).where(users.c.id == orders.c.user_id)
    properties = {"hash": orm.column_property(query.scalar_subquery())}
    orm.registry().map_imperatively(Plain, orders, properties=properties)
    add_order(shop)
    assert shop.event_of(shop.session.query(Plain).one()) == ORDER


def test_deleted_object_is_sent_with_its_columns(open_shop):
    shop = open_shop()
    order = add_order(shop)
    shop.session.commit()
    shop.session.delete(order)
    assert shop.event_of(order) == ORDER


def test_subclass_has_the_generated_columns_of_both_tables(open_shop):
    shop = open_shop()

    class Gift(shop.Order):
        __tablename__ = "gifts"
        id: Mapped[int] = mapped_column(sa.ForeignKey("orders.id"), primary_key=True, init=False)
        paper: Mapped[str] = mapped_column(server_default="red", init=False, deferred=True)

    Gift.__table__.create(shop.session.connection())
    shop.session.add(gift := Gift(user_id=1))
    assert shop.event_of([gift]) == [ORDER | {"paper": "red"}]


def test_an_expression_of_the_objects_own_columns_is_published(open_shop):
    shop = open_shop()
    shop.Order.twice = orm.column_property(shop.Order.user_id * 2)
    assert shop.event_of(add_order(shop), value_serializer=lambda one: b"%d" % one.twice) == 2
    assert shop.event_of([add_order(shop)], value_serializer=lambda new: str(new[0].twice)) == 2


@pytest.mark.parametrize("make", [mock.Mock, mock.MagicMock])
def test_a_users_test_may_mock_the_session(make):
    session = make(spec=orm.Session)
    Outbox(sa.MetaData()).send(session, "orders", {"id": 1})
    assert session.execute.call_args.args[1]["record_value"] == b'{"id":1}'


def test_failed_serializer_leaves_the_object_usable(open_shop):
    shop = open_shop()
    order = add_order(shop)
    with pytest.raises(SerializationFailed):
        shop.event_of(order, value_serializer=lambda _: 1 / 0)
    assert order.user.id == 1


def test_sqlmodel_in_its_own_async_session():
    class Base(sqlmodel.SQLModel, registry=orm.registry()):
        pass

    class Buyer(Base, table=True):
        id: int = sqlmodel.Field(primary_key=True)
        password_hash: str

    class Purchase(Base, table=True):
        id: int | None = sqlmodel.Field(default=None, primary_key=True)
        buyer_id: int = sqlmodel.Field(foreign_key="buyer.id")
        pin: str = sqlmodel.Field(default="1234", exclude=True)
        buyer: Buyer = sqlmodel.Relationship()

    outbox = AsyncOutbox(Base.metadata)

    async def send():
        engine = create_async_engine("sqlite+aiosqlite://")
        sessions = async_sessionmaker(engine, class_=ModelSession)
        scoped = async_scoped_session(sessions, asyncio.current_task)
        async with scoped() as session:
            await (await session.connection()).run_sync(Base.metadata.create_all)
            session.add(Buyer(id=1, password_hash=SECRET))
            for given in (session, scoped):
                session.add(purchase := Purchase(buyer_id=1))
                await outbox.send(given, "orders", purchase)
            for wrong in (sessions, session.sync_session):
                with pytest.raises(InvalidArgument, match="not an AsyncSession"):
                    await outbox.send(wrong, "orders", "never committed")
            events = (await session.exec(EVENTS)).scalars().all()
        await engine.dispose()
        return list(map(json.loads, events))

    assert asyncio.run(send()) == [{"id": one, "buyer_id": 1} for one in (1, 2)]


@dataclasses.dataclass
class Holder:
    item: Any


class Model(pydantic.BaseModel, extra="allow"):
    item: Any = None
    parent: Any = pydantic.Field(None, exclude=True)


def in_own_parent(order):
    model = Model(item=order)
    model.parent = model
    return model


@pytest.mark.parametrize("has_list", [False, True])
@pytest.mark.parametrize(
    ("wrap", "expected"),
    [
        (lambda order: order, ORDER),
        (lambda order: {"items": [order]}, {"items": [ORDER]}),
        (Holder, {"item": ORDER}),
        (lambda order: Model(item=order), {"item": ORDER}),
        (lambda order: Model(more=order), {"item": None, "more": ORDER}),
        (in_own_parent, {"item": ORDER}),
    ],
)
def test_json_has_no_related_row_outside_the_outbox(open_shop, has_list, wrap, expected):
    shop = open_shop(has_list=has_list)
    value = wrap(order := add_order(shop))
    shop.session.commit()
    serialize, codec = JsonSerializer(), Codec(dict)
    for _ in range(2):  # a class that has been checked takes a faster path
        assert json.loads(serialize(value)) == expected
        assert json.loads(codec.encode({"value": value})) == {"value": expected}
    assert "user" in sa.inspect(order).unloaded


@pytest.mark.cluster
def test_a_producer_sends_no_related_row(open_shop):
    shop = open_shop()
    order = add_order(shop)
    shop.session.commit()
    with LocalBroker() as broker, BatchProducer(value_serializer="json") as producer:
        broker.create_topic("orders")
        for _ in range(2):
            producer.send_and_wait("orders", order, timeout=30)
        broker.produce("orders", Envelope(source="shop", type="placed", payload=order))
        assert [json.loads(one.value) for one in broker.records("orders")] == [ORDER] * 3


def test_only_the_outbox_takes_a_mapped_object_without_fields():
    class Base(orm.DeclarativeBase):
        pass

    class User(Base):
        __tablename__ = "users"
        password_hash: Mapped[str] = mapped_column(primary_key=True)

    with pytest.raises(TypeError, match="User is not JSON serializable"):
        JsonSerializer()(Holder(User(password_hash=SECRET)))
