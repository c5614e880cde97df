"""`manage.py ringlog_outbox_discard`."""

from argparse import ArgumentParser
from contextlib import redirect_stderr, redirect_stdout
from typing import Any

from ringlog.django.database import DjangoDatabase
from ringlog.django.management.outbox_command import OutboxCommand
from ringlog.tools.cli.outbox.backlog import discard_row


class Command(OutboxCommand):
    """The counterpart of `ringlog outbox discard`."""

    help = "Print a row of the outbox, and then delete it."

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the options."""
        super().add_arguments(parser)
        parser.add_argument("row_id", type=int, metavar="ID", help="The id of the row.")
        parser.add_argument("--json", action="store_true", help="Print JSON.")

    def run(self, database: DjangoDatabase, options: dict[str, Any]) -> None:
        """Print to the streams that `call_command` was given."""
        with redirect_stdout(self.stdout), redirect_stderr(self.stderr):
            discard_row(database, options["row_id"], as_json=options["json"])
