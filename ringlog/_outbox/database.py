"""The relay's access to a database, in which every call has a deadline.

After a failover, an old connection may never answer again, and drivers have no common timeout. So
each connection has a thread of its own. When a call is late, its thread is left behind, and the
next call uses a new connection. A statement that takes effect later does no harm, because it can
only delete rows that are in the cluster already.
"""

import contextvars
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, NamedTuple, Protocol, cast

from ringlog.client.network.engine import monotonic_ms

DEADLINE_MS = 15_000
MAX_THREADS = 100
"""When this many calls have never returned, no further connection is opened."""

_CLOSE_S = 1
_KIND_LENGTH = 32
"""Statements that begin with the same characters share a deadline."""


class DatabaseFailed(Exception):
    """A statement failed, perhaps after it took effect. The next one uses a new connection."""


class Result(NamedTuple):
    """What a statement returned, and the driver's row count, which is negative if unknown."""

    rows: Sequence[Sequence[Any]]
    row_count: int


class Connection(Protocol):
    """A framework's connection, used by one thread. It connects at its first statement."""

    def execute(self, statement: str, parameters: Mapping[str, str]) -> Result:
        """Run and commit a statement, or raise `DatabaseFailed`. Parameters are written `:name`."""

    def has_table(self, name: str) -> bool:
        """Return True if the default schema has the table, or raise `DatabaseFailed`."""

    def close(self) -> None:
        """Give up the connection."""


class _Answer(NamedTuple):
    worker: _Worker
    value: object
    error: BaseException | None


class _Worker(threading.Thread):
    """Opens a connection, reports that to `connected`, and runs calls until it gets None."""

    def __init__(self, connection: Connection, connected: SimpleQueue[_Answer]) -> None:
        super().__init__(name="ringlog-database", daemon=True)
        self.connection = connection
        self.calls: SimpleQueue[Callable[[], object] | None] = SimpleQueue()
        self.answers: SimpleQueue[_Answer] = SimpleQueue()
        self._connected = connected
        self._variables = contextvars.copy_context()

    def run(self) -> None:
        self._connected.put(self._answer(partial(self.connection.execute, "SELECT 1", {})))
        while (call := self.calls.get()) is not None:
            self.answers.put(self._answer(call))
        self._answer(self.connection.close)

    def _answer(self, call: Callable[[], object]) -> _Answer:
        try:
            return _Answer(self, self._variables.run(call), None)
        except BaseException as error:  # noqa: BLE001 the caller's thread raises it
            return _Answer(self, None, error)

    def stop(self) -> None:
        self.calls.put(None)


class Database(ABC):
    """One thread makes the calls, which raise `DatabaseFailed`. Any thread may read attributes."""

    setup_hint: str
    """How to create the tables."""
    discard_command: str
    """The command that discards a row."""

    def __init__(self, dialect: str, schema: str | None) -> None:
        self.dialect = "mysql" if dialect == "mariadb" else dialect
        self.schema = schema
        """The schema of the tables, or None for the connection's default."""
        self.failures = 0
        self.busy_since_ms: int | None = None
        """When the running call began."""
        self.is_exhausted = False
        """True while `MAX_THREADS` keeps it from connecting."""
        self._worker: _Worker | None = None
        self._workers: list[_Worker] = []
        self._connected: SimpleQueue[_Answer] = SimpleQueue()
        self._deadlines_ms: dict[str, int] = {}

    @abstractmethod
    def _new_connection(self) -> Connection:
        """Return a connection that is not open yet. This must not block."""

    @abstractmethod
    def _on_timeout(self) -> None:
        """Keep later connections from sharing anything with the connection that is late."""

    def execute(self, statement: str, **parameters: str) -> Result:
        """Run and commit a statement whose parameters are written `:name`."""
        return self._call(statement[:_KIND_LENGTH], lambda one: one.execute(statement, parameters))

    def has_table(self, name: str) -> bool:
        """Return True if the connection's default schema has the table."""
        return self._call("has_table", lambda one: one.has_table(name))

    def close(self) -> None:
        """Close the connections, without waiting for calls that are late."""
        for worker in self._workers:
            worker.stop()
        if self._worker is not None:
            self._worker.join(_CLOSE_S)
        self._worker = None

    def _call[T](self, kind: str, call: Callable[[Connection], T]) -> T:
        self.busy_since_ms = monotonic_ms()
        try:
            self._worker = self._worker or self._connect()
            while not self._connected.empty():  # an attempt that was given up has ended
                self._connected.get().worker.stop()
            return cast("T", self._ask(self._worker, kind, call))
        except BaseException:
            self.failures += 1
            if self._worker is not None:
                self._worker.stop()
            self._worker = None
            raise
        finally:
            self.busy_since_ms = None

    def _connect(self) -> _Worker:
        """Return the first attempt that succeeds. It may be an earlier attempt that was slow."""
        self._workers = [one for one in self._workers if one.is_alive()]
        self.is_exhausted = len(self._workers) >= MAX_THREADS
        if self._connected.empty() and not self.is_exhausted:
            self._workers.append(_Worker(self._new_connection(), self._connected))
            self._workers[-1].start()
        answer = self._wait(self._connected, DEADLINE_MS)
        if answer.error is not None:
            answer.worker.stop()
            raise answer.error
        self.is_exhausted = False
        return answer.worker

    def _ask(self, worker: _Worker, kind: str, call: Callable[[Connection], object]) -> object:
        # A statement that is merely slow must finish some time, so its deadline doubles if it is
        # late. The deadline returns to normal as soon as the statement is quick again.
        deadline_ms = self._deadlines_ms.get(kind, DEADLINE_MS)
        self._deadlines_ms[kind] = 2 * deadline_ms
        began_ms = monotonic_ms()
        worker.calls.put(partial(call, worker.connection))
        answer = self._wait(worker.answers, deadline_ms)
        self._deadlines_ms[kind] = max(DEADLINE_MS, 2 * (monotonic_ms() - began_ms))
        if answer.error is not None:
            raise answer.error
        return answer.value

    def _wait(self, answers: SimpleQueue[_Answer], deadline_ms: int) -> _Answer:
        with suppress(Empty):
            return answers.get(timeout=deadline_ms / 1000)
        self._on_timeout()
        raise DatabaseFailed(f"no answer within {deadline_ms / 1000:g} s")
