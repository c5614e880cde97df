"""`manage.py ringlog_relay`, which runs the outbox's relay on a Django connection."""

import re
from argparse import ArgumentParser
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from django import db
from django.core.management.base import BaseCommand, CommandError

from ringlog._outbox.relay import Relay, log
from ringlog._outbox.table import DatabaseFailed
from ringlog.client.errors import InvalidArgument, RinglogError
from ringlog.tools.cli.exits import exit_of, one_line
from ringlog.tools.cli.outbox.process import HELP, serve, show_log


class _DjangoDatabase:
    """See `ringlog._outbox.table.Database`."""

    setup_hint = "run: manage.py migrate"

    def __init__(self, alias: str) -> None:
        if alias not in db.connections:
            raise InvalidArgument(
                f"DATABASES has no alias {alias!r}", hint=f"use one of {list(db.connections)}"
            )
        self._connection = connection = db.connections[alias]
        self.is_mysql: bool = connection.vendor == "mysql"
        # As with `atomic(durable=True)`, the transaction of a TestCase does not count.
        if not all(getattr(one, "_from_testcase", False) for one in connection.atomic_blocks):
            raise InvalidArgument(
                "the relay would send rows that are not committed",
                hint="run it outside transaction.atomic",
            )
        mode = connection.settings_dict["OPTIONS"].get("transaction_mode") or "DEFERRED"
        if connection.vendor == "sqlite" and mode.upper() == "DEFERRED":
            log.warning(
                "while the relay writes, a transaction that reads before it writes fails with "
                '"database is locked". In DATABASES, set '
                '"OPTIONS": {"transaction_mode": "IMMEDIATE"}'
            )

    def execute(self, statement: str, **parameters: str) -> Sequence[Sequence[Any]]:
        if parameters:
            statement = re.sub(r":(\w+)", r"%(\1)s", statement)
        with self._connected(), self._connection.cursor() as cursor:
            cursor.execute(statement, parameters or None)
            rows: Sequence[Sequence[Any]] = cursor.fetchall() if cursor.description else ()
        return rows

    def has_table(self, name: str) -> bool:
        with self._connected():
            return name in self._connection.introspection.table_names()

    @contextmanager
    def _connected(self) -> Iterator[None]:
        connection = self._connection
        try:
            if not connection.get_autocommit() and not connection.in_atomic_block:
                connection.set_autocommit(True)
            yield
        except db.Error as error:
            with suppress(db.Error):
                connection.close()
            raise DatabaseFailed(str(error)) from error
        finally:
            connection.queries_log.clear()  # with DEBUG, it would keep 9,000 long statements


class Command(BaseCommand):
    """The counterpart of `ringlog outbox relay`."""

    help = "Deliver the rows of the outbox to ringlog, each exactly once."
    requires_system_checks = ()  # some need the database, which may be away

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the options."""
        add = parser.add_argument
        add("--database", default="default", help="Alias of the database. Default: default.")
        add("--name", help=HELP["name"])
        add("--until-end", action="store_true", help=HELP["until_end"])
        add("--metrics-listen", metavar="HOST:PORT", help=HELP["metrics_listen"])
        add("--standby-servers", metavar="HOST:PORT,...", help=HELP["standby_servers"])
        add(
            "-b",
            "--bootstrap-servers",
            metavar="HOST:PORT,...",
            help="Broker addresses. Default: $RINGLOG_BOOTSTRAP_SERVERS or 127.0.0.1:5555.",
        )
        add("--credentials", metavar="FILE", help="Key file. Default: $RINGLOG_CREDENTIALS.")

    def run_from_argv(self, argv: list[str]) -> None:
        """Log to standard error, which `call_command` must leave to its caller."""
        show_log()
        super().run_from_argv(argv)

    def handle(self, **options: Any) -> None:  # noqa: ANN401 argparse has converted them
        """Run the relay."""
        try:
            relay = Relay(
                _DjangoDatabase(options["database"]),
                options["name"],
                bootstrap_servers=options["bootstrap_servers"],
                standby_servers=options["standby_servers"],
                credentials=options["credentials"],
            )
            serve(relay, options["metrics_listen"], until_end=options["until_end"])
        except RinglogError as error:
            raise CommandError(one_line(error), returncode=int(exit_of(error))) from error
