"""The options that several scenarios share."""

import os
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

import click

from ringlog._extras import install_command
from ringlog.client.runtime.units import DURATION, SIZE
from ringlog.tools.bench import machine, plot
from ringlog.tools.bench.cluster_processes import BROKERS
from ringlog.tools.cli.options import Amount
from ringlog.tools.cli.output import say
from ringlog.tools.launch.repeated_options import LastOne

Option = Callable[[Callable[..., None]], Callable[..., None]]


def _warn_about_data_dir(_: click.Context, __: click.Parameter, folder: Path | None) -> Path | None:
    if caveat := machine.caveat(folder):
        say(f"warning: {caveat}")
    return folder


data_dir = click.option(
    "--data-dir",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    callback=_warn_about_data_dir,
    help="Directory for temporary data. Default: the system's temp directory.",
)


def option(name: str, default: int, kind: click.ParamType[Any], text: str) -> Option:
    """Return an option that shows its default."""
    return click.option(name, type=kind, default=default, show_default=True, help=text)


def count(name: str, default: int, text: str, most: int | None = None) -> Option:
    """Return an option for a positive number."""
    return option(name, default, click.IntRange(1, most), text)


def chosen(text: str, known: Collection[str], noun: str, option: str) -> list[str]:
    """Return the names in an option's comma-separated list, and refuse unknown ones."""
    names = list(dict.fromkeys(name.strip() for name in text.split(",") if name.strip()))
    if unknown := [name for name in names if name not in known]:
        problem = f"unknown {noun} {unknown[0]!r}. Valid names: {', '.join(known)}."
        raise click.BadParameter(problem, param_hint=option)
    return names


def records(default: int) -> Option:
    """Return `--records`."""
    return count("--records", default, "Records per run, rounded to whole batches when producing.")


def partitions(default: int, most: int) -> Option:
    """Return `--partitions`."""
    return count("--partitions", default, "Number of partitions.", most)


def seconds(default: int, text: str = "Duration of the measurement.") -> Option:
    """Return `--seconds`."""
    return option("--seconds", default, Amount(DURATION, "s", click.IntRange(min=1)), text)


def size(name: str, default: int, least: int, most: int, text: str) -> Option:
    """Return an option for a size."""
    return option(name, default, Amount(SIZE, "B", click.IntRange(least, most)), text)


value_bytes = size("--value-bytes", 100, 0, 1_000_000, "Bytes per value.")  # fits in one batch
batch_records = count("--batch-records", 1024, "Records per batch.", 65_536)
runs = count("--runs", 5, "Runs to take the median of.")
replication_factor = count("--replication-factor", BROKERS, "Replicas per partition.", BROKERS)
warm_up = option(
    "--warm-up",
    20,
    Amount(DURATION, "s", click.IntRange(min=0)),
    "Each Kafka first works for this long, and then until its CPU time per request stops falling, "
    "for up to 12 times as long. 0 skips that.",
)
program = click.option(
    "--program",
    type=click.Path(exists=True, dir_okay=False, executable=True, path_type=Path),
    help="The `ringlog` program of another installation, whose broker is measured instead.",
)
RATES = (value_bytes, runs)
logs = click.option(
    "--logs",
    cls=LastOne,
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Take the values from the *.log files in this directory. Default: generated log lines.",
)


def _png_path(_: click.Context, __: click.Parameter, path: Path | None) -> Path | None:
    """Validate `--png` before the benchmark spends minutes running."""
    if path is None:
        return None
    if not plot.is_installed():
        raise click.BadParameter(
            f"plotext and matplotlib are not installed: {install_command('bench')}"
        )
    if not path.exists() and not os.access(path.parent, os.W_OK | os.X_OK):
        raise click.BadParameter(f"cannot create a file in the directory {path.parent}")
    return path


png = click.option(
    "--png",
    type=click.Path(dir_okay=False, writable=True, path_type=Path),
    callback=_png_path,
    help="Also save the chart to this file.",
)
