"""`manage.py ringlog_relay`, which runs the outbox's relay on a Django connection."""

from argparse import ArgumentParser
from typing import Any

from django import db

from ringlog._outbox.logs import log
from ringlog._outbox.relay import Relay
from ringlog.client.errors import InvalidArgument
from ringlog.django.database import DjangoDatabase, is_in_atomic_block
from ringlog.django.management.outbox_command import OutboxCommand
from ringlog.tools.cli.outbox.process import HELP, serve, show_log


class Command(OutboxCommand):
    """The counterpart of `ringlog outbox relay`."""

    help = "Deliver the rows of the outbox to ringlog, each exactly once."

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the options."""
        super().add_arguments(parser)
        add = parser.add_argument
        add("--name", help=HELP["name"])
        add("--redundant", action="store_true", help=HELP["redundant"])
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

    def run(self, database: DjangoDatabase, options: dict[str, Any]) -> None:
        """Run the relay."""
        connection = db.connections[database.alias]
        if is_in_atomic_block(connection):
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
        relay = Relay(
            database,
            options["name"],
            bootstrap_servers=options["bootstrap_servers"],
            standby_servers=options["standby_servers"],
            credentials=options["credentials"],
            redundant=options["redundant"],
        )
        serve(relay, options["metrics_listen"], until_end=options["until_end"])
