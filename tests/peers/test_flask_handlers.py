"""Handlers inside their caller's Flask context. Run with `tools/test peers`."""

import threading

import pytest

from tests.fixtures.clients import consumer_of, make_topic
from tests.fixtures.waiting import WAIT_TIMEOUT_S

pytestmark = pytest.mark.peers


def test_one_threads_rollback_keeps_anothers_row(broker, tmp_path):
    from flask import Flask
    from flask_sqlalchemy import SQLAlchemy

    app = Flask("shop")
    app.config["SQLALCHEMY_DATABASE_URI"] = f"sqlite:///{tmp_path}/shop.db"
    database, together = SQLAlchemy(app), threading.Barrier(2, timeout=WAIT_TIMEOUT_S)

    class Order(database.Model):
        id = database.Column(database.Integer, primary_key=True)

    def handle(record):
        if record.offset == 1:
            database.session.add(Order(id=1))
        together.wait()
        if record.offset == 0:
            database.session.rollback()
        together.wait()
        if record.offset == 1:
            database.session.commit()

    make_topic(broker.address, "t", records=2)
    with app.app_context(), consumer_of(broker.address, "t", group_id="g") as consumer:
        database.create_all()
        consumer.run(handle, 2, until_end=True)
        stored = database.session.query(Order).count()
        database.session.close()
        database.engine.dispose()
    assert stored == 1


def test_a_single_thread_has_the_callers_globals(broker):
    from flask import Flask, g

    make_topic(broker.address, "t", records=1)
    seen = []
    with Flask("shop").app_context(), consumer_of(broker.address, "t", group_id="g") as consumer:
        g.tenant = "north"
        consumer.run(lambda _: seen.append(g.get("tenant")), until_end=True)
    assert seen == ["north"]
