"""`ringlog bench`. The measurements are in `tools.bench`."""

from ringlog.tools.cli.bench import report, scenarios
from ringlog.tools.cli.bench.runner import command

__all__ = ["command", "report", "scenarios"]
