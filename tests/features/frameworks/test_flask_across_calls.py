"""What a program keeps on its session's connection from one call to the next."""

from types import SimpleNamespace

import pytest
import sqlalchemy as sa
from flask import Flask
from flask_sqlalchemy import SQLAlchemy

from ringlog.client import RejectRecord
from tests.features.frameworks.test_flask import run
from tests.fixtures.waiting import until

MYSQL = pytest.param("pymysql", marks=pytest.mark.peers)
each_database = pytest.mark.parametrize("driver", ["sqlite", "psycopg", MYSQL])


@pytest.fixture
def shop(driver, request, tmp_path):
    app = Flask("shop")
    if driver == "sqlite":
        url = f"sqlite:///{tmp_path}/shop.db"
    elif driver.startswith("psycopg"):
        url = request.getfixturevalue("postgres").new_database().replace("://", f"+{driver}://")
    else:
        url = request.getfixturevalue("mariadb").new_database()
    app.config["SQLALCHEMY_DATABASE_URI"] = url
    database = SQLAlchemy(app)
    session = database.session

    def stored():
        with database.engine.connect() as connection:
            return sorted(connection.scalars(sa.text("SELECT n FROM item")))

    with app.app_context():
        session.execute(sa.text("CREATE TABLE item (n int)"))
        session.commit()
        yield SimpleNamespace(
            session=session,
            engine=database.engine,
            stored=stored,
            raw=lambda statement: session.connection().connection.cursor().execute(statement),
            insert=lambda n: session.execute(sa.text(f"INSERT INTO item VALUES ({n})")),
        )
        session.close()
        database.engine.dispose()


@each_database
@pytest.mark.parametrize("is_raw", [True, False])
def test_the_programs_savepoint_outlasts_calls(broker, shop, is_raw):
    def handle(record):
        shop.raw(f"INSERT INTO item VALUES ({record.offset})")
        if record.offset == 1 and is_raw:
            shop.raw("SAVEPOINT batch")
        elif record.offset == 1:
            shop.session.begin_nested()
        elif record.offset == 4 and is_raw:
            shop.raw("RELEASE SAVEPOINT batch")
        elif record.offset == 4:
            shop.session().get_nested_transaction().commit()

    assert run(broker, handle, 6) == []
    shop.session.commit()
    assert shop.stored() == list(range(6))


@each_database
@pytest.mark.parametrize("verb", ["RELEASE", "ROLLBACK TO"])
def test_a_call_that_ends_an_older_savepoint_and_fails_loses_no_row(broker, shop, verb):
    def handle(record):
        if record.offset == 2:
            shop.raw(f"{verb} SAVEPOINT batch")
            raise RejectRecord("the card was declined")
        shop.raw(f"INSERT INTO item VALUES ({record.offset})")
        if record.offset == 1:
            shop.raw("SAVEPOINT batch")

    assert run(broker, handle, 4) == [2]
    shop.session.commit()
    assert shop.stored() == [0, 1, 3]


@pytest.mark.parametrize("driver", ["psycopg", pytest.param("psycopg2", marks=pytest.mark.peers)])
def test_a_savepoint_from_before_the_first_write_outlasts_a_failed_call(broker, shop, caplog):
    def handle(record):
        if record.offset == 0:
            shop.raw("SAVEPOINT batch")
            return
        shop.raw(f"INSERT INTO item VALUES ({record.offset})")
        if record.offset == 1:
            raise RejectRecord("the card was declined")
        if record.offset == 3:
            shop.raw("RELEASE SAVEPOINT batch")

    assert run(broker, handle, 5) == [1]
    shop.session.commit()
    assert shop.stored() == [1, 2, 3, 4]
    assert "a failed call was not rolled back" in caplog.text


@pytest.mark.parametrize("driver", ["psycopg"])
@pytest.mark.parametrize("way", ["released", "session"])
def test_a_failed_calls_own_savepoint_is_rolled_back(broker, shop, way):
    def handle(record):
        shop.raw("SAVEPOINT own")
        if way == "released":
            shop.raw(f"INSERT INTO item VALUES ({record.offset})")
            shop.raw("RELEASE SAVEPOINT own")
        else:
            shop.insert(record.offset)
        if record.offset == 1:
            raise RejectRecord("the card was declined")
        shop.session.commit()
        shop.session.execute(sa.text("SELECT 1"))

    assert run(broker, handle, 3) == [1]
    assert shop.stored() == [0, 2]


@each_database
def test_a_write_after_the_drivers_commit_is_undone(broker, shop):
    def handle(record):
        if record.offset == 2:
            shop.session.connection().connection.commit()
            shop.insert(2)
            raise RejectRecord("the card was declined")
        shop.raw(f"INSERT INTO item VALUES ({record.offset})")

    assert run(broker, handle, 4) == [2]
    shop.session.commit()
    assert shop.stored() == [0, 1, 3]


@each_database
def test_a_dry_run_that_writes_with_returning_stores_nothing(broker, shop):
    def handle(record):
        if record.offset == 2:
            raise RejectRecord("the card was declined")
        insert = f"/* a */ INSERT INTO item /* b */ SELECT {record.offset} RETURNING n"
        shop.session.execute(sa.text(insert)).all()

    assert run(broker, handle, 4) == [2]
    shop.session.rollback()
    assert shop.stored() == []


@pytest.mark.parametrize("driver", [pytest.param("psycopg2", marks=pytest.mark.peers), MYSQL])
@pytest.mark.parametrize("first", ["SELECT 1", "DELETE FROM item WHERE n < 0"])
def test_the_handler_gets_the_error_of_a_connection_that_died_idle(broker, shop, driver, first):
    own_id, kill, find = {
        "psycopg2": (
            "SELECT pg_backend_pid()",
            "SELECT pg_terminate_backend({})",
            "SELECT 1 FROM pg_stat_activity WHERE pid = {}",
        ),
        "pymysql": (
            "SELECT connection_id()",
            "KILL {}",
            "SELECT 1 FROM information_schema.processlist WHERE id = {}",
        ),
    }[driver]
    errors = []

    def handle(record):
        try:
            shop.session.execute(sa.text(first))
        except sa.exc.OperationalError as error:
            errors.append((record.offset, error.connection_invalidated))
            shop.session.rollback()
        shop.insert(record.offset)
        shop.session.commit()
        number = shop.session.scalar(sa.text(own_id))
        if record.offset == 1:
            with shop.engine.connect().execution_options(isolation_level="AUTOCOMMIT") as other:
                other.exec_driver_sql(kill.format(number))
                until(lambda: not other.exec_driver_sql(find.format(number)).all())

    assert run(broker, handle, 4) == []
    assert shop.stored() == [0, 1, 2, 3]
    assert errors == [(2, True)]
