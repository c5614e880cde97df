"""`ringlog bench outbox`: the speed, latency and cost of a relay.

The relay is a process of its own. A backlog is committed at once, and timed until the table is
empty. The baseline is a loop that only reads and deletes the same rows.
"""

import random
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from os import environ
from pathlib import Path
from statistics import median

import sqlalchemy as sa

from ringlog._outbox.relay import BATCH_ROWS
from ringlog._outbox.rows import new_row
from ringlog.client import Admin, Consumer, InvalidArgument
from ringlog.sqlalchemy import Outbox
from ringlog.sqlalchemy.tables import outbox_table
from ringlog.tools.bench.cluster_processes import running_process
from ringlog.tools.bench.outcome import Grid
from ringlog.tools.bench.peers.driver import TIMEOUT_S, invalid
from ringlog.tools.bench.process_usage import peak_rss_bytes, usage_of
from ringlog.tools.bench.workdir import working_directory
from ringlog.tools.launch.broker_process import BrokerProcess
from ringlog.tools.launch.signals import child_preexec_fn

SMALL_BACKLOG = 10_000
_VALUE = {"customer": "anna", "total": 1250, "note": "x" * 55}
_COLUMNS = {
    "rate": "Relay, rows/s",
    "bare_rate": "Bare loop, rows/s",
    "latency_ms": "Then commit to consumer, median ms",
    "idle_percent": "Idle, % of a core",
    "peak_mib": "Peak, MiB",
}


def measure(folder: Path | None, database_url: str | None, *, records: int, seconds: int) -> Grid:
    """Measure a small and a large backlog. The tables are created, and dropped afterwards."""
    with ExitStack() as stack:
        workdir = stack.enter_context(working_directory(folder, 1_000 * records))
        broker = stack.enter_context(running_process(BrokerProcess(workdir)))
        url = database_url or f"sqlite:///{workdir}/outbox.db"
        engine = sa.create_engine(url, poolclass=sa.NullPool)
        rows = {}
        for count in sorted({min(SMALL_BACKLOG, records), records}):
            rows[f"{count:,} rows"] = _Case(engine, broker.address, count).measure(seconds)
        if engine.dialect.name == "postgresql":
            count = max(1, records // 10)
            with engine.connect().execution_options(isolation_level="REPEATABLE READ") as slow:
                slow.exec_driver_sql("SELECT 1")  # its snapshot keeps every deleted row
                found = _Case(engine, broker.address, count).measure(seconds)
            rows[f"{count:,} beside a long transaction"] = found
    return Grid(f"An outbox in {engine.dialect.name}", _COLUMNS, rows)


class _Case:
    def __init__(self, engine: sa.Engine, address: str, count: int) -> None:
        self._engine = engine
        self._address = address
        self._count = count
        self._metadata = sa.MetaData()
        self._outbox = Outbox(self._metadata)
        self._table = outbox_table(self._metadata)
        self._topic = f"events-{time.time_ns()}"

    def measure(self, seconds: int) -> dict[str, float]:
        with self._tables():
            bare_rate = self._rate(self._read_and_delete)
        with Admin(self._address) as admin:
            admin.create_topic(self._topic, 6)
        with (
            self._tables(),
            self._relay() as pid,
            Consumer(bootstrap_servers=self._address) as reader,
        ):
            self._send()
            self._wait_until_empty()  # the relay is running
            rate = self._rate(self._wait_until_empty)
            if (stored := sum(1 for _ in reader.replay(self._topic)) - 1) != self._count:
                raise invalid(f"{stored:,} records were stored for {self._count:,} rows")
            reader.subscribe(self._topic)
            latency_ms = median(self._latency_ms(reader) for _ in range(round(10 * seconds)))
            before_s = usage_of(pid).cpu_s
            time.sleep(seconds)
            return {
                "rate": rate,
                "bare_rate": bare_rate,
                "latency_ms": latency_ms,
                "idle_percent": 100 * (usage_of(pid).cpu_s - before_s) / seconds,
                "peak_mib": peak_rss_bytes(pid) / 2**20,
            }

    @contextmanager
    def _tables(self) -> Iterator[None]:
        if any(map(sa.inspect(self._engine).has_table, self._metadata.tables)):
            raise InvalidArgument("this database has an outbox", hint="name an empty database")
        self._metadata.create_all(self._engine)
        try:
            yield
        finally:
            self._metadata.drop_all(self._engine)

    @contextmanager
    def _relay(self) -> Iterator[int]:
        with subprocess.Popen(
            [sys.executable, "-m", "ringlog", "outbox", "relay", "-b", self._address],
            env={**environ, "DATABASE_URL": self._engine.url.render_as_string(hide_password=False)},
            stderr=subprocess.DEVNULL,
            preexec_fn=child_preexec_fn(),  # noqa: PLW1509 it only ties the child to this process
        ) as relay:
            try:
                yield relay.pid
            finally:
                relay.kill()

    def _fill(self) -> None:
        """Commit the backlog. The database copies the first rows, which is quicker than sending."""
        filled = min(SMALL_BACKLOG, self._count)
        rows = [new_row(self._topic, _VALUE, str(n), None, "json") for n in range(filled)]
        names = list(rows[0])
        oldest = sa.select(*(self._table.c[name] for name in names)).order_by(self._table.c.id)
        with self._engine.begin() as connection:
            connection.execute(self._table.insert(), rows)
            while more := min(filled, self._count - filled):
                connection.execute(self._table.insert().from_select(names, oldest.limit(more)))
                filled += more

    def _rate(self, drain: Callable[[], None]) -> float:
        self._fill()
        began_s = time.perf_counter()
        drain()
        return self._count / (time.perf_counter() - began_s)

    def _read_and_delete(self) -> None:
        oldest = self._table.select().order_by(self._table.c.id).limit(BATCH_ROWS)
        with self._engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            while ids := [row.id for row in connection.execute(oldest)]:
                connection.execute(self._table.delete().where(self._table.c.id.in_(ids)))

    def _wait_until_empty(self) -> None:
        until_s = time.monotonic() + TIMEOUT_S + self._count / 1_000
        with self._engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            while connection.scalar(sa.func.max(self._table.c.id).select()) is not None:
                if time.monotonic() > until_s:
                    raise invalid("the relay did not empty the outbox")
                time.sleep(0.01)

    def _send(self) -> float:
        """Commit one row, and return the time just before the commit."""
        with self._engine.connect() as connection:
            self._outbox.send(connection, self._topic, _VALUE)
            began_s = time.perf_counter()
            connection.commit()
        return began_s

    def _latency_ms(self, reader: Consumer) -> float:
        time.sleep(random.SystemRandom().uniform(0, 0.1))  # at any point between two polls
        began_s = self._send()
        if not reader.poll(TIMEOUT_S):
            raise invalid("a row did not reach the consumer")
        return 1000 * (time.perf_counter() - began_s)
