"""`manage.py ringlog_outbox_status`."""

from argparse import ArgumentParser
from contextlib import redirect_stderr, redirect_stdout
from typing import Any

from ringlog.django.database import DjangoDatabase
from ringlog.django.management.outbox_command import OutboxCommand
from ringlog.tools.cli.outbox.backlog import show_status


class Command(OutboxCommand):
    """The counterpart of `ringlog outbox status`."""

    help = "Show each topic's waiting rows, and the age of its oldest row."

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the options."""
        super().add_arguments(parser)
        parser.add_argument("--json", action="store_true", help="Print JSON.")

    def run(self, database: DjangoDatabase, options: dict[str, Any]) -> None:
        """Print to the streams that `call_command` was given."""
        with redirect_stdout(self.stdout), redirect_stderr(self.stderr):
            show_status(database, as_json=options["json"])
