"""`ringlog outbox status` and `discard`, and the option `--engine`."""

import json

import pytest

from tests.features.outbox.shop import values
from tests.fixtures.processes import environment, ringlog

pytestmark = pytest.mark.cluster

APPLICATION = """
import os, sqlite3
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

path = os.environ["SHOP"]
engine = sa.create_engine(
    "sqlite://", creator=lambda: sqlite3.connect(path, check_same_thread=False)
)
sa.event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))

def in_loop():
    return create_async_engine(f"sqlite+aiosqlite:///{path}")
"""


def outbox(shop, *arguments):
    return ringlog("outbox", *arguments, "--database-url", shop.url)


def test_status_shows_each_topic(small_shop):
    assert outbox(small_shop, "status").stdout == b"no row waits in this outbox\n"
    small_shop.send("orders", 1, 2)
    small_shop.send("invoices", 1)
    small_shop.sql("UPDATE ringlog_outbox SET created_ms = created_ms - 600000 WHERE id = 1")
    shown = outbox(small_shop, "status")
    (line,) = (one for one in shown.stdout.decode().splitlines() if "orders" in one)
    assert line.replace("│", " ").split() == ["orders", "2", "1", "10", "min"]
    assert b"no relay has run" in shown.stderr
    assert small_shop.sql("SELECT name FROM ringlog_outbox_identity") == []


def test_discard_prints_the_row_that_status_names(shop):
    shop.send("orders", b"\xff", b"next", key="anna", headers={"a": "b"}, value_serializer=None)
    (topic,) = json.loads(outbox(shop, "status", "--json").stdout)["topics"]
    assert (topic["topic"], topic["rows"]) == ("orders", 2)
    assert 0 <= topic["oldest_age_ms"] < 60_000
    row = json.loads(outbox(shop, "discard", str(topic["oldest_id"]), "--json").stdout)
    assert (row["topic"], row["key"], row["value_base64"]) == ("orders", "anna", "/w==")
    assert json.loads(row["headers"]) == [["a", "Yg=="]]
    assert shop.sql("SELECT id FROM ringlog_outbox") == [topic["oldest_id"] + 1]


def test_discard_escapes_the_row_and_fails_for_a_missing_row(small_shop):
    small_shop.send("orders", "\x1b[2J", value_serializer=None)
    assert b"value: \\x1b[2J\n" in outbox(small_shop, "discard", "1").stdout
    again = outbox(small_shop, "discard", "1")
    assert (again.returncode, again.stdout) == (3, b"")
    assert b"has no row 1" in again.stderr


def test_database_that_cannot_be_opened_is_an_error(tmp_path):
    result = ringlog("outbox", "status", "--database-url", f"sqlite:///{tmp_path}/no/shop.db")
    assert result.returncode == 1
    assert b"unable to open database file" in result.stderr


@pytest.fixture
def relay_with(small_shop, local, tmp_path):
    (tmp_path / "application.py").write_text(APPLICATION)
    path = small_shop.engine.url.database
    shell = environment(PYTHONPATH=str(tmp_path), SHOP=path, DATABASE_URL="unused://")
    words = ("outbox", "relay", "--until-end", "-b", local.address, "--engine")
    return lambda target: ringlog(*words, target, shell=shell)


@pytest.mark.parametrize("name", ["engine", "in_loop"])
def test_relay_uses_the_engine_of_the_application(relay_with, small_shop, local, name):
    small_shop.send("orders", 1)
    result = relay_with(f"application:{name}")
    assert result.returncode == 0, result.stderr
    assert (values(local), small_shop.waiting()) == (["1"], [])


def test_wrong_engine_is_explained(relay_with):
    for target, message in {
        "application:path": b"is a str, not an Engine",
        "application:missing": b"has no 'missing'",
        "postgresql://anna:secret@127.0.0.1:9/shop": b"MODULE:NAME",
    }.items():
        result = relay_with(target)
        assert result.returncode == 2
        assert message in result.stderr
        assert b"secret" not in result.stderr
