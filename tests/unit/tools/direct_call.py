"""Invoke a `ringlog` subcommand without `main`, to get its raw result or exception."""

from collections.abc import Sequence

import click
from click.testing import CliRunner, Result

from ringlog.tools.cli import cli


def invoke(command: click.Command, arguments: Sequence[str]) -> Result:
    """Invoke a subcommand with the context settings that it would inherit from `ringlog`.

    This matters because click caches a command's help option on its first invocation.
    """
    return CliRunner().invoke(command, arguments, standalone_mode=False, **cli.context_settings)
