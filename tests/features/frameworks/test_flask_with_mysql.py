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
        yield SimpleNamespace(session=database.session, Item=Item, stored=stored)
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
