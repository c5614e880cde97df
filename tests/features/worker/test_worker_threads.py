"""What a worker's function gets from its lifespan, although it runs on another thread."""

import sqlite3
from contextlib import closing

import pytest

from tests.fixtures.clients import consumer_of, make_topic, read
from tests.fixtures.processes import environment, ringlog

MODULE = """
import decimal, signal, sqlite3

def lifespan():
    global database
    signal.signal(signal.SIGUSR1, print)  # only the main thread can
    decimal.getcontext().prec = 2
    database = sqlite3.connect(f"{__file__}.db")
    database.execute("CREATE TABLE shares (share)")
    yield
    database.close()

def book(total: int):
    with database:
        database.execute("INSERT INTO shares VALUES (?)", [str(decimal.Decimal(1) / total)])
"""


@pytest.fixture
def work(broker, tmp_path):
    make_topic(broker.address, "t", records=4)
    (tmp_path / "books.py").write_text(MODULE)
    words = ["worker", "books:book", "--topic=t", "--group=g", "--lifespan=books:lifespan"]
    words += ["--until-end", "--max-attempts=1", "-b", broker.address]
    return lambda *more: ringlog(*words, *more, shell=environment(PYTHONPATH=str(tmp_path)))


def test_one_call_at_a_time_can_use_sqlite_and_the_context(work, broker, tmp_path):
    done = work()
    assert done.returncode == 0, done.stderr
    with closing(sqlite3.connect(tmp_path / "books.py.db")) as database:
        assert database.execute("SELECT * FROM shares").fetchall() == [("1",), ("0.5",), ("0.33",)]
    with consumer_of(broker.address) as consumer:
        (letter,) = consumer.replay("t.g.dlq")  # the division by zero
    for text in (done.stderr.decode(), str(letter.headers)):
        assert (text.count('File "'), text.count("in book")) == (1, 1)


def test_overlapping_calls_stop_with_the_remedy(work, broker):
    done = work("--concurrency=2")
    assert done.returncode != 0
    assert b"open the connection in the handler" in done.stderr
    assert b"acknowledged none" not in done.stderr
    with consumer_of(broker.address, "t", group_id="g") as consumer:
        assert [one.attempt for one in read(consumer, 4)] == [1] * 4
