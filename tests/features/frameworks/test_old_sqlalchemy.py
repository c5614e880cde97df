"""Handlers in Flask-SQLAlchemy 2.5, whose releases of SQLAlchemy have other sessions."""

import subprocess
import sys

import pytest

from tests.fixtures.clients import make_topic
from tests.fixtures.processes import environment

pytestmark = pytest.mark.peers

PROGRAM = """
import sys
sys.path.insert(0, sys.argv[1])
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from ringlog.client import Consumer, RejectRecord

app = Flask("shop")
app.config["SQLALCHEMY_DATABASE_URI"] = f"sqlite:///{sys.argv[1]}/shop.db"
db = SQLAlchemy(app)

class Item(db.Model):
    n = db.Column(db.Integer, primary_key=True)

def commit_each(record):
    db.session.add(Item(n=record.offset))
    db.session.flush()
    if record.offset == 2:
        raise RejectRecord("declined")
    db.session.commit()
    Item.query.count()

def commit_in_the_last_call(record):
    if record.offset == 2:
        raise RejectRecord("declined")
    db.session.add(Item(n=record.offset))
    db.session.flush()
    if record.offset == 4:
        db.session.commit()

for handle in (commit_each, commit_in_the_last_call):
    with app.app_context():
        db.drop_all()
        db.create_all()
        with Consumer("t", bootstrap_servers=sys.argv[2], group_id=handle.__name__) as consumer:
            consumer.run(handle, until_end=True)
        print(sorted(item.n for item in Item.query))
"""


@pytest.mark.parametrize("version", ["1.3.24", "1.4.54"])
def test_only_the_failed_calls_row_is_undone(broker, tmp_path, version):
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", "--target"]
    packages = [f"sqlalchemy=={version}", "flask-sqlalchemy==2.5.1", "flask==2.2.5", "werkzeug<3"]
    subprocess.run([*install, tmp_path, *packages], check=True)
    make_topic(broker.address, "t", records=5)
    command = [sys.executable, "-c", PROGRAM, tmp_path, broker.address]
    printed = subprocess.check_output(command, env=environment(), text=True)
    assert printed.splitlines() == ["[0, 1, 3, 4]"] * 2
