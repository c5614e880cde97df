"""What the outbox's management commands share."""

from argparse import ArgumentParser
from contextlib import closing
from typing import Any

from django.core.management.base import BaseCommand, CommandError

from ringlog.client.errors import RinglogError
from ringlog.django.database import SETTING, DjangoDatabase
from ringlog.tools.cli.exits import exit_of, one_line
from ringlog.tools.cli.outbox.process import HELP


class OutboxCommand(BaseCommand):
    """Opens the outbox's database, and reports errors as `ringlog` does."""

    requires_system_checks = ()  # some need the database, which may be away
    _is_from_shell = False

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the options that choose the outbox."""
        add = parser.add_argument
        add("--database", help=f"Alias of the database. Default: {SETTING}, or default.")
        add("--schema", help=HELP["schema"])

    def run_from_argv(self, argv: list[str]) -> None:
        """Note that no program of the application has called the command."""
        self._is_from_shell = True
        super().run_from_argv(argv)

    def handle(self, **options: Any) -> None:  # noqa: ANN401 argparse has converted them
        """Run the command."""
        # A deadline needs another thread, but a caller may keep its tenant in a `threading.local`.
        has_deadline = self._is_from_shell or bool(options.get("redundant"))
        alias = options["database"]
        try:
            database = DjangoDatabase(alias, options["schema"], has_deadline=has_deadline)
            with closing(database):
                self.run(database, options)
        except RinglogError as error:
            raise CommandError(one_line(error), returncode=int(exit_of(error))) from error

    def run(self, database: DjangoDatabase, options: dict[str, Any]) -> None:
        """Do the command's work."""
        raise NotImplementedError
