"""A new object's event has its generated columns, and no row that the flush has let it load."""

import asyncio
import copy
import dataclasses
import json
from types import SimpleNamespace
from unittest import mock

import pytest
import sqlalchemy as sa
import sqlmodel
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Mapped, mapped_column, relationship
from sqlmodel.ext.asyncio.session import AsyncSession as ModelSession

from ringlog.client import InvalidArgument, JsonSerializer, SerializationFailed
from ringlog.sqlalchemy import AsyncOutbox, Outbox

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
                orders: Mapped[list["Order"]] = relationship(init=False, back_populates="user")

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


def loaded_fields(order):
    return json.dumps({name: one for name, one in vars(order).items() if name[0] != "_"})


ORDER = {"id": 1, "user_id": 1, "state": "new", "user": None}


@pytest.mark.parametrize("serializer", ["json", JsonSerializer(), all_fields])
@pytest.mark.parametrize("lazy", ["select", "joined", "selectin", "raise"])
@pytest.mark.parametrize("has_list", [False, True])
def test_related_row_is_not_published(open_shop, serializer, lazy, has_list):
    shop = open_shop(has_list=has_list, lazy=lazy)
    order = add_order(shop)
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
    assert shop.event_of(user)["orders"] == []
    assert user.orders == [order]


def test_subquery_and_deferred_column_load_nothing(open_shop):
    shop = open_shop()
    users = shop.User.__table__
    query = sa.select(users.c.password_hash).where(users.c.id == shop.Order.user_id)
    shop.Order.hash = orm.column_property(query.scalar_subquery())
    shop.Order.note = mapped_column(sa.String, deferred=True, deferred_raiseload=True)
    shop.session.execute(sa.text("ALTER TABLE orders ADD note VARCHAR"))
    order = add_order(shop)
    assert shop.event_of(order, value_serializer=loaded_fields) == {
        "id": 1,
        "user_id": 1,
        "state": "new",
    }
    assert order.hash == SECRET
    event = shop.event_of([add_order(shop)], value_serializer=state_hash_and_note)
    assert event == ["new", None, None]


def test_subclass_has_the_generated_columns_of_both_tables(open_shop):
    shop = open_shop()

    class Gift(shop.Order):
        __tablename__ = "gifts"
        id: Mapped[int] = mapped_column(sa.ForeignKey("orders.id"), primary_key=True, init=False)
        paper: Mapped[str] = mapped_column(server_default="red", init=False, deferred=True)

    Gift.__table__.create(shop.session.connection())
    shop.session.add(gift := Gift(user_id=1))
    assert shop.event_of([gift]) == [ORDER | {"paper": "red"}]


def state_hash_and_note(orders):
    return json.dumps([orders[0].state, orders[0].hash, orders[0].note])


def test_row_that_a_flush_listener_attaches_is_not_published(open_shop):
    shop = open_shop()
    user = shop.session.get(shop.User, 1)
    order = add_order(shop)
    sa.event.listen(shop.session, "before_flush", lambda *_: setattr(order, "user", user))
    assert shop.event_of(order) == ORDER
    assert vars(order)["user"] is user


@pytest.mark.parametrize("how", ["assigned", "flushed", "load_on_pending"])
def test_row_that_the_application_asks_for_is_published(open_shop, how):
    shop = open_shop(load_on_pending=how == "load_on_pending")
    user = shop.session.get(shop.User, 1)
    order = add_order(shop)
    if how == "assigned":
        order.user = user
    if how == "flushed":
        shop.session.flush()
    assert shop.event_of(order)["user"] == {"id": 1, "password_hash": SECRET}


def test_new_rows_that_a_stored_object_loads_are_ordinary_rows(open_shop):
    def owners(value):
        return json.dumps([order.user and order.user.id for order in value["user"].orders])

    shop = open_shop(has_list=True)
    user = shop.session.get(shop.User, 1)
    _order = add_order(shop)
    assert shop.event_of({"user": user}, value_serializer=owners) == [1]


def test_serializer_that_fails_without_the_related_row_gets_it(open_shop, caplog):
    shop = open_shop()
    for _ in range(2):
        assert shop.event_of(add_order(shop), value_serializer=lambda one: b"%d" % one.user.id) == 1
    (warning,) = caplog.messages
    assert "call session.flush() before send" in warning

    # A second call would miss the orders that the first has taken.
    orders = iter([add_order(shop), add_order(shop)])
    with pytest.raises(SerializationFailed):
        shop.event_of(orders, value_serializer=lambda rest: str([one.user.id for one in rest]))


@pytest.mark.parametrize("wrap", [lambda one: {"ids": [one]}, lambda one: SimpleNamespace(ids=one)])
def test_a_used_iterator_inside_the_value_gives_no_shortened_event(open_shop, wrap):
    def serialize(value):
        return json.dumps(value, default=lambda one: getattr(one, "__dict__", None) or list(one))

    shop = open_shop()
    orders = [add_order(shop), add_order(shop)]
    with pytest.raises(SerializationFailed):
        shop.event_of(wrap(one.user.id for one in orders), value_serializer=serialize)


def test_an_empty_relationship_is_reported_once(open_shop, caplog):
    shop = open_shop()
    shop.event_of(add_order(shop), value_serializer=lambda one: b"%d" % one.id)
    assert caplog.messages == []
    for _ in range(2):
        assert shop.event_of(add_order(shop))["user"] is None
    (warning,) = caplog.messages
    assert "has an empty relationship" in warning


def test_an_expression_of_the_objects_own_columns_is_published(open_shop):
    shop = open_shop()
    shop.Order.twice = orm.column_property(shop.Order.user_id * 2)
    assert shop.event_of(add_order(shop), value_serializer=lambda one: b"%d" % one.twice) == 2
    assert shop.event_of([add_order(shop)], value_serializer=lambda new: str(new[0].twice)) == 2


def test_a_copied_state_has_none_of_ringlogs_loaders(open_shop):
    """A serializer that pickles the object copies its state in the same way."""

    def loaders(order):
        state = copy.deepcopy(sa.inspect(order).__getstate__()["callables"])
        return json.dumps([type(state).__name__, *state])

    shop = open_shop()
    assert shop.event_of(add_order(shop), value_serializer=loaders) == ["dict"]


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
        buyer: Buyer = sqlmodel.Relationship()

    def with_buyer(one):
        return json.dumps(one.model_dump() | {"buyer": one.buyer and one.buyer.model_dump()})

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
                await outbox.send(given, "orders", purchase, value_serializer=with_buyer)
            for wrong in (sessions, session.sync_session):
                with pytest.raises(InvalidArgument, match="not an AsyncSession"):
                    await outbox.send(wrong, "orders", "never committed")
            events = (await session.exec(EVENTS)).scalars().all()
        await engine.dispose()
        return list(map(json.loads, events))

    assert asyncio.run(send()) == [{"id": one, "buyer_id": 1, "buyer": None} for one in (1, 2)]
