"""One command of `ringlog` without `main` around it: its result and its error come as they are."""

from collections.abc import Sequence

import click
from click.testing import CliRunner, Result

from ringlog.tools.cli import cli


def invoke(command: click.Command, arguments: Sequence[str]) -> Result:
    """With what it inherits from `ringlog`: click keeps the help option of its first call."""
    return CliRunner().invoke(command, arguments, standalone_mode=False, **cli.context_settings)
