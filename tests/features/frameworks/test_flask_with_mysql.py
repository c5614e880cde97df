"""Handlers that inherit a transaction in MySQL, which cannot say whether that has writes."""

from types import SimpleNamespace

import pytest
import sqlalchemy as sa
from flask import Flask
from flask_sqlalchemy import SQLAlchemy

from ringlog.client import RejectRecord
from tests.features.frameworks.test_flask import run

pytestmark = pytest.mark.peers


@pytest.fixture
def shop(mariadb):
    app = Flask("shop")
    app.config["SQLALCHEMY_DATABASE_URI"] = mariadb.new_database()
    database = SQLAlchemy(app)

    class Item(database.Model):
        n = database.Column(database.Integer, primary_key=True, autoincrement=False)

    def stored():
        with database.engine.connect() as connection:
            return sorted(connection.scalars(sa.select(Item.n)))

    with app.app_context():
        database.create_all()
        yield SimpleNamespace(
            session=database.session, Item=Item, stored=stored, engine=database.engine
        )
        database.session.close()
        database.engine.dispose()


def test_a_rejected_records_writes_are_undone_after_a_read(broker, shop):
    items = []

    def handle(record):
        item = shop.Item(n=record.offset)
        shop.session.add(item)
        if record.offset in (2, 3):
            shop.session.delete(items[0])
            shop.session.flush()
            raise RejectRecord("the card was declined")
        shop.session.commit()
        items.append(item)
        assert items[0].n == 0  # this read begins the transaction that the next call inherits

    assert run(broker, handle, records=6) == [2, 3]
    assert shop.stored() == [0, 1, 4, 5]


def test_earlier_writes_on_a_raw_cursor_are_kept(broker, shop):
    def handle(record):
        if record.offset != 2:
            cursor = shop.session.connection().connection.cursor()
            cursor.execute("INSERT INTO item VALUES (%s)", [record.offset])
            return
        shop.session.add(shop.Item(n=record.offset))
        shop.session.flush()
        raise RejectRecord("the card was declined")

    assert run(broker, handle, records=4) == [2]
    shop.session.commit()
    assert shop.stored() == [0, 1, 3]


def insert_on_a_raw_cursor(shop, n):
    shop.session.connection().connection.cursor().execute("INSERT INTO item VALUES (%s)", [n])


def test_a_rejected_records_writes_on_a_raw_cursor_are_not_committed(broker, shop):
    def handle(record):
        insert_on_a_raw_cursor(shop, record.offset)
        if record.offset == 2:
            raise RejectRecord("the card was declined")
        shop.session.commit()
        shop.session.query(shop.Item).count()

    assert run(broker, handle, records=4) == [2]
    assert shop.stored() == [0, 1, 3]


def start_stream(shop):
    numbers = sa.text(" UNION ALL ".join(f"SELECT {n}" for n in range(100)))
    return shop.session.scalars(numbers, execution_options={"yield_per": 1})


def test_a_result_keeps_streaming_across_calls(broker, shop):
    streams = []
    seen = []

    def handle(record):
        if record.offset == 0:
            streams.append(start_stream(shop))
        seen.append(next(streams[0]))
        if record.offset == 2:
            raise RejectRecord("the card was declined")

    assert run(broker, handle, records=5) == [2]
    assert [*seen, *streams[0]] == list(range(100))


@pytest.mark.filterwarnings("ignore:Previous unbuffered result")
def test_a_rejected_records_writes_are_undone_after_an_abandoned_stream(broker, shop):
    streams = []

    def handle(record):
        shop.session.add(shop.Item(n=record.offset))
        shop.session.flush()
        if record.offset == 1:
            raise RejectRecord("the card was declined")
        shop.session.commit()
        if record.offset == 0:
            streams.append(start_stream(shop))

    assert run(broker, handle, records=3) == [1]
    assert shop.stored() == [0, 2]


@pytest.mark.filterwarnings("ignore:Previous unbuffered result")
def test_writes_that_a_stream_has_hidden_are_left_uncommitted(broker, shop, caplog):
    streams = []

    def handle(record):
        if record.offset == 0:
            streams.append(start_stream(shop))
            return
        insert_on_a_raw_cursor(shop, record.offset)
        raise RejectRecord("the card was declined")

    assert run(broker, handle, records=3) == [1, 2]
    assert shop.stored() == []
    assert caplog.text.count("was not rolled back") == 1


@pytest.mark.filterwarnings("ignore:Previous unbuffered result")
def test_a_failed_calls_own_stream_is_ended_by_a_statement_of_the_session(broker, shop, caplog):
    """With mysqlclient, the stream blocks any rollback until SQLAlchemy sees a statement fail."""
    streams = []
    statements = []

    def handle(record):
        shop.session.add(item := shop.Item(n=record.offset))
        shop.session.flush()
        if record.offset == 1:
            streams.append(start_stream(shop))
            sa.event.listen(
                shop.session.connection(),
                "before_cursor_execute",
                lambda _connection, _cursor, statement, *_: statements.append(statement),
            )
            raise RejectRecord("the card was declined")
        shop.session.commit()
        assert item.n == record.offset

    assert run(broker, handle, records=3) == [1]
    assert shop.stored() == [0, 2]
    assert len(statements) == 1
    assert "writes are lost" not in caplog.text


def test_a_failed_call_leaves_no_lock(broker, shop):
    def handle(record):
        if record.offset == 1:
            shop.session.execute(sa.delete(shop.Item))
            raise RejectRecord("the card was declined")
        shop.session.add(item := shop.Item(n=0))
        shop.session.commit()
        assert item.n == 0

    assert run(broker, handle, records=2) == [1]
    with shop.engine.begin() as other:
        assert other.scalars(sa.select(shop.Item.n).with_for_update(nowait=True)).all() == [0]


def test_a_retry_sees_the_row_that_it_has_waited_for(broker, shop):
    def handle(record):
        if record.offset == 1 and shop.session.get(shop.Item, 99) is None:
            with shop.engine.begin() as other:
                other.execute(sa.insert(shop.Item).prefix_with("IGNORE").values(n=99))
            raise LookupError("another service has not stored the row yet")
        shop.session.add(item := shop.Item(n=record.offset))
        shop.session.commit()
        assert item.n == record.offset

    assert run(broker, handle, records=2, max_attempts=3) == []
    assert shop.stored() == [0, 1, 99]
