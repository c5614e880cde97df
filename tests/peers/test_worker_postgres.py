"""Workers and batches on a real PostgreSQL that restarts. Run with `tools/test peers`."""

import os
import re
import subprocess
import sys

import pytest

from ringlog.client import Admin, BatchProducer
from tests.features.worker.test_worker import Shop, logged
from tests.fixtures.clients import make_topic
from tests.fixtures.paths import ROOT
from tests.fixtures.waiting import until

pytestmark = pytest.mark.peers

FUNCTIONS = """
import asyncpg, psycopg, sqlalchemy

engine = sqlalchemy.create_engine(URL.replace("postgresql", "postgresql+psycopg2"))

async def open_pool():
    global database
    async with asyncpg.create_pool(URL, min_size=2) as database:
        yield

async def open_connection():
    global database
    database = await asyncpg.connect(URL)
    yield
    await database.close()

def with_psycopg(number: int):
    note("started", number)
    with psycopg.connect(URL) as connection:
        note("done", *connection.execute(f"SELECT {number}").fetchone())

def with_sqlalchemy(number: int):
    note("started", number)
    with engine.connect() as connection:
        note("done", connection.exec_driver_sql(f"SELECT {number}").scalar())

async def with_asyncpg(number: int):
    note("started", number)
    note("done", await database.fetchval(f"SELECT {number}"))
"""


@pytest.mark.parametrize(
    ("arguments", "jobs"),
    [
        (["with_psycopg"], 1),
        (["with_sqlalchemy", "--concurrency", "2"], 50),
        (["with_asyncpg", "--lifespan", "shop:open_pool"], 1),
        (["with_asyncpg", "--lifespan", "shop:open_connection"], 1),
    ],
)
def test_restart_costs_no_dead_letter(tmp_path, broker, postgres, arguments, jobs):
    url = postgres.new_database()
    shop = Shop(tmp_path, broker.address)
    with (tmp_path / "shop.py").open("a") as module:
        module.write(f"URL = {url!r}\n{FUNCTIONS}")
    shop.send(0)
    with shop.worker(*arguments) as process, BatchProducer(shop.address) as producer:
        until(lambda: shop.lines("done"))
        postgres.stop()
        for number in range(jobs):
            producer.send(shop.name, b"%d" % (number + 1))
        if "shop:open_connection" in arguments:  # a pool reconnects, so it is not reopened
            logged(process, "cannot open the lifespan")
        else:
            until(lambda: len(shop.lines("started")) > 3)
        postgres.start()
        until(lambda: len(set(shop.lines("done"))) == jobs + 1)
    assert shop.dead_letters() == 0


def test_the_guide_loads_every_good_row_through_a_restart(tmp_path, broker, postgres):
    import psycopg

    url = postgres.new_database()

    def query(text):
        with psycopg.connect(url) as database:
            cursor = database.execute(text)
            return cursor.description and [row[0] for row in cursor]

    query("CREATE TABLE orders (id int PRIMARY KEY, total int CHECK (total >= 0))")
    make_topic(broker.address, "orders", partitions=3)
    numbers = range(20_000)
    bad = numbers[617::1000]
    with BatchProducer(broker.address, value_serializer="json") as producer:
        for number in numbers:
            producer.send(
                "orders", {"id": number, "total": -1 if number in bad else 5}, str(number)
            )
    guide = (ROOT / "docs/guides/scaling.md").read_text()
    program = re.search(r"# load_orders\.py\n(.*?)```", guide, re.DOTALL)[1]
    variables = os.environ | {"DATABASE_URL": url, "RINGLOG_BOOTSTRAP_SERVERS": broker.address}
    log = tmp_path / "log"
    with log.open("w") as file:
        process = subprocess.Popen([sys.executable, "-c", program], env=variables, stderr=file)
    try:
        until(lambda: query("SELECT id FROM orders LIMIT 1"))
        postgres.stop()
        until(lambda: "has slowed down" in log.read_text())
        postgres.start()
        assert process.wait(600) == 0
    finally:
        process.kill()
        process.wait()
    assert set(query("SELECT id FROM orders")) == set(numbers) - set(bad)
    with Admin(broker.address) as admin:
        letters = admin.list_dead_letters("orders", "loader")
    assert sorted(int(one.record.key) for one in letters) == list(bad)


def test_the_guides_worker_replaces_its_dead_connection(tmp_path, broker, postgres):
    import psycopg

    url = postgres.new_database()

    def query(text):
        with psycopg.connect(url) as database:
            cursor = database.execute(text)
            return cursor.description and [row[0] for row in cursor]

    query("CREATE TABLE rides (id int PRIMARY KEY)")
    shop = Shop(tmp_path, broker.address)
    guide = (ROOT / "docs/guides/workers.md").read_text()
    program = re.search(r"# rides\.py\n(.*?)```", guide, re.DOTALL)[1]
    (tmp_path / "shop.py").write_text(f"{program}\nos.environ['DATABASE_URL'] = {url!r}\n")
    shop.send(0)
    options = ("--lifespan", "shop:lifespan")
    with shop.worker("store", *options) as process, BatchProducer(shop.address) as producer:
        until(lambda: query("SELECT id FROM rides"))
        postgres.stop()
        for number in range(1, 20):
            producer.send(shop.name, b"%d" % number)
        logged(process, "cannot open the lifespan")
        postgres.start()
        until(lambda: len(query("SELECT id FROM rides")) == 20)
    assert shop.dead_letters() == 0
