"""The outbox's database in a Django project, and the relay's connections to it."""

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from typing import Any

from django import db
from django.apps import apps
from django.conf import settings

from ringlog._outbox.database import Connection, Database, DatabaseFailed, Result
from ringlog._outbox.sql import check_schema
from ringlog.client.errors import InvalidArgument
from ringlog.client.network.engine import monotonic_ms

SETTING = "RINGLOG_OUTBOX_DATABASE"
FROM_SETTING = ""
"""The default of `using`, which stands for the alias in the setting."""


def outbox_alias(given: str | None = None) -> str:
    """Return the alias that was given, or else that of the setting."""
    if given:
        return given
    return str(getattr(settings, SETTING, None) or db.DEFAULT_DB_ALIAS)


def routed_elsewhere() -> list[str]:
    """Return the other databases to which routers send writes, unless the setting is given."""
    aliases = set()
    if db.router.routers and not getattr(settings, SETTING, None):
        for model in apps.get_models():
            with suppress(Exception):  # a router may work only during a request
                aliases.add(str(db.router.db_for_write(model)))
    return sorted(aliases - {db.DEFAULT_DB_ALIAS})


def is_in_atomic_block(connection: Any) -> bool:  # noqa: ANN401 Django has no types
    """As with `atomic(durable=True)`, the transaction of a TestCase does not count."""
    return not all(getattr(one, "_from_testcase", False) for one in connection.atomic_blocks)


def has_transaction(connection: Any) -> bool:  # noqa: ANN401 Django has no types
    """Return True in an `atomic` block, or if autocommit is off."""
    if connection.in_atomic_block:
        return is_in_atomic_block(connection)
    return connection.connection is not None and not connection.autocommit


class _Connection:
    """See `ringlog._outbox.database.Connection`."""

    def __init__(self, wrapper: Any) -> None:  # noqa: ANN401 Django has no types
        self.is_borrowed = False
        """True if the command's caller goes on using the connection."""
        self._wrapper = wrapper
        wrapper.inc_thread_sharing()

    def execute(self, statement: str, parameters: Mapping[str, str]) -> Result:
        if parameters:
            statement = re.sub(r":(\w+)", r"%(\1)s", statement)
        with self._connected(), self._wrapper.cursor() as cursor:
            cursor.execute(statement, parameters or None)
            return Result(cursor.fetchall() if cursor.description else (), cursor.rowcount)

    def has_table(self, name: str) -> bool:
        with self._connected():
            return name in self._wrapper.introspection.table_names()

    def close(self) -> None:
        try:
            if not self.is_borrowed:
                self._wrapper.close()
        finally:
            self._wrapper.dec_thread_sharing()

    @contextmanager
    def _connected(self) -> Iterator[None]:
        wrapper = self._wrapper
        try:
            if wrapper.connection is None:
                # Receivers of `connection_created` may look the connection up on this thread.
                db.connections[wrapper.alias] = wrapper
            if not wrapper.get_autocommit() and not wrapper.in_atomic_block:
                wrapper.set_autocommit(True)
            yield
        except db.Error as error:
            with suppress(db.Error):
                wrapper.close()
            raise DatabaseFailed(str(error)) from error
        finally:
            wrapper.queries_log.clear()  # with DEBUG, it would keep 9,000 long statements


class DjangoDatabase(Database):
    """Uses the caller's own connection, which may have a test's rows or a tenant's schema."""

    setup_hint = "run: manage.py migrate"
    discard_command = "manage.py ringlog_outbox_discard"

    def __init__(self, alias: str | None, schema: str | None, *, has_deadline: bool) -> None:
        """Without a deadline, statements run on the caller's thread."""
        self._has_deadline = has_deadline
        self.alias = outbox_alias(alias)
        if self.alias not in db.connections:
            raise InvalidArgument(
                f"DATABASES has no alias {self.alias!r}", hint=f"use one of {list(db.connections)}"
            )
        if self.alias != outbox_alias():
            self.discard_command += f" --database {self.alias}"
        super().__init__(db.connections[self.alias].vendor, check_schema(schema))
        self._borrowed: _Connection | None = None
        self._has_timed_out = False

    def _call[T](self, kind: str, call: Callable[[Connection], T]) -> T:
        if self._has_deadline:
            return super()._call(kind, call)
        self.busy_since_ms = monotonic_ms()
        try:
            with closing(self._new_connection()) as connection:
                return call(connection)
        except DatabaseFailed:
            self.failures += 1
            raise
        finally:
            self.busy_since_ms = None

    def _new_connection(self) -> _Connection:
        wrapper = db.connections[self.alias]
        if self._has_timed_out:
            fresh = wrapper.copy()
            fresh.settings_dict["OPTIONS"].pop("pool", None)  # its connections may be silent too
            return _Connection(fresh)
        self._borrowed = _Connection(wrapper)
        self._borrowed.is_borrowed = True
        return self._borrowed

    def _on_timeout(self) -> None:
        self._has_timed_out = True
        if self._borrowed is not None:
            # The late thread keeps the caller's connection. Even closing it could block the caller.
            self._borrowed.is_borrowed = False
            self._borrowed = None
            db.connections[self.alias] = db.connections[self.alias].copy()
