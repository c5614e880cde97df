"""A SQLAlchemy application with an outbox, and relay processes for it."""

import re
import subprocess
import sys
from contextlib import closing, contextmanager

import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

from ringlog._outbox.relay import Relay
from ringlog.sqlalchemy import Outbox, SQLAlchemyStore
from ringlog.sqlalchemy.database import UrlDatabase
from tests.features.metrics.scraping import get
from tests.fixtures.processes import environment
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

IMPATIENT = (
    "from ringlog._outbox import standby;"
    "standby.LOOK_MS = 100; standby.HEARTBEAT_MS = 100; standby.PERIOD_MS = 1500;"
    "from ringlog.tools.cli import main; main()"
)
"""A `ringlog` whose waiting relay takes over sooner."""


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "account"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    version: Mapped[int] = mapped_column(default=0)


outbox = Outbox(Base.metadata)


class Shop:
    """A database with the application's tables."""

    def __init__(self, url):
        self.url = url.replace("postgresql://", "postgresql+psycopg://")
        self.engine = sa.create_engine(self.url, pool_pre_ping=True)
        self.sessions = sessionmaker(self.engine)
        self.store = SQLAlchemyStore(self.sessions, Base.metadata)
        Base.metadata.create_all(self.engine)

    def close(self):
        self.engine.dispose()

    @property
    def async_url(self):
        return self.url.replace("+psycopg", "+asyncpg").replace("sqlite:", "sqlite+aiosqlite:")

    def send(self, topic, *values, **options):
        with self.engine.begin() as connection:
            for value in values:
                outbox.send(connection, topic, value, **options)

    def sql(self, statement):
        """Run a statement, and return the first column of its rows."""
        with self.engine.begin() as connection:
            result = connection.execute(sa.text(statement))
            return result.scalars().all() if result.returns_rows else None

    def waiting(self):
        """Return the topic of each row in the outbox."""
        return self.sql("SELECT topic FROM ringlog_outbox ORDER BY id")

    def drain(self, address, name="shop", url=None, schema=None, **options):
        with closing(UrlDatabase(url or self.url, schema)) as database:
            Relay(database, name, bootstrap_servers=address, **options).run(until_end=True)


class Process(subprocess.Popen):
    """A Python program whose output goes to a file."""

    def __init__(self, log_path, arguments, **variables):
        self._log_path = log_path
        with log_path.open("wb") as log:
            command = [sys.executable, *arguments]
            super().__init__(command, stdout=log, stderr=log, env=environment(**variables))

    @property
    def log(self):
        return self._log_path.read_text()

    def wait_for_log(self, text, count=1):
        until(lambda: self.log.count(text) >= count, lambda: f"{text!r} in:\n{self.log}")

    def exit_code(self):
        return self.wait(WAIT_TIMEOUT_S)

    def __exit__(self, *_):
        self.kill()
        self.wait()


@contextmanager
def relay_process(log_path, shop, address, *options, program=("-m", "ringlog")):
    arguments = [*program, "outbox", "relay", "-b", address, *options]
    with Process(log_path, arguments, DATABASE_URL=shop.url) as process:
        yield process


def values(broker, topic="orders"):
    return [record.value.decode() for record in broker.records(topic)]


def metrics_address(relay):
    relay.wait_for_log("serving metrics")
    return re.search(r"http://(\S+)/metrics", relay.log)[1]


def metric(address, name):
    text = get(address, "/metrics")[1]
    return float(re.search(rf"^ringlog_outbox_{re.escape(name)} (\S+)", text, re.MULTILINE)[1])
