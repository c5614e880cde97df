"""`ringlog bench`: how fast, beside a raw loop in the same run.

Owns arguments and what is printed. The methods are in `tools.bench`.
"""

import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar, cast

import click
import msgspec

from ringlog.tools.bench import batches as batches_bench
from ringlog.tools.bench import cluster as cluster_bench
from ringlog.tools.bench import consume as consume_bench
from ringlog.tools.bench import idle as idle_bench
from ringlog.tools.bench import ingest as ingest_bench
from ringlog.tools.bench import latency as latency_bench
from ringlog.tools.bench import load as load_bench
from ringlog.tools.bench import machine, plot
from ringlog.tools.bench import peers as peers_bench
from ringlog.tools.bench import produce as produce_bench
from ringlog.tools.bench import record_shapes as kinds_bench
from ringlog.tools.bench import replay as replay_bench
from ringlog.tools.bench import start as start_bench
from ringlog.tools.bench.cluster_processes import BROKERS
from ringlog.tools.bench.comparison import Comparison
from ringlog.tools.bench.plot import Chart
from ringlog.tools.bench.stats import Spread
from ringlog.tools.bench.watch import given_up_by
from ringlog.tools.cli.exits import exit_of, one_line
from ringlog.tools.cli.options import json_option
from ringlog.tools.cli.output import counted, print_json, print_table, say, show_steps
from ringlog.tools.launch.errors import ProcessFailed
from ringlog.tools.launch.signals import children_tied, end_at_once, is_interrupted

F = TypeVar("F", bound=Callable[..., Any])


def _with_caveat(_: click.Context, __: click.Parameter, folder: Path | None) -> Path | None:
    if caveat := machine.caveat(folder):
        say(f"warning: {caveat}")
    return folder


_data_dir = click.option(
    "--data-dir",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    callback=_with_caveat,
    help="Where the data of the run goes, and is removed after it. Default: the temporary folder.",
)

_value_bytes = click.option(
    "--value-bytes",
    type=click.IntRange(0, 1_000_000),  # one fits into a batch
    default=100,
    show_default=True,
    help="Size of each value.",
)
_batch_records = click.option(
    "--batch-records",
    type=click.IntRange(1, 65_536),
    default=1024,
    show_default=True,
    help="Records per batch.",
)
_runs = click.option(
    "--runs",
    type=click.IntRange(min=1),
    default=5,
    show_default=True,
    help="Runs of each side, in turns; medians count.",
)
_replication_factor = click.option(
    "--replication-factor",
    type=click.IntRange(1, BROKERS),
    default=BROKERS,
    show_default=True,
    help="Replicas of each partition.",
)


def _records(default: int) -> Callable[[F], F]:
    return click.option(
        "--records",
        type=click.IntRange(min=1),
        default=default,
        show_default=True,
        help="Records per run; those that are sent are rounded to whole batches.",
    )


def _png_path(_: click.Context, __: click.Parameter, path: Path | None) -> Path | None:
    """Refuse at once, not after minutes."""
    if path is None:
        return None
    if not plot.is_installed():
        raise click.BadParameter(f"plotext and matplotlib are not installed: {plot.INSTALL}")
    if not path.exists() and not os.access(path.parent, os.W_OK | os.X_OK):
        raise click.BadParameter(f"no file can be made in the folder {path.parent}")
    return path


_png = click.option(
    "--png",
    type=click.Path(dir_okay=False, writable=True, path_type=Path),
    callback=_png_path,
    help="Draw it into this file too.",
)


def _sizes(function: F) -> F:
    """The options of all that compare rates."""
    for option in (json_option, _data_dir, _runs, _value_bytes):
        function = cast("F", option(function))
    return function


@click.group(name="bench")
def command() -> None:
    """Measure beside a raw loop, in turns; quote the ratios, machines differ.

    The raw loop is a bare program that moves the same records over the same kind of socket and
    through the same file system, without topics, retries or recovery: what this machine can do.
    A column such as `group / this` is the rate of the first row divided by that of each row: below
    1 the first is slower. `by processor time` is that ratio for records per second of processor
    time, of all processes of a row together; other work on the machine disturbs it less.
    """
    show_steps("ringlog.tools.bench")
    click.get_current_context().with_resource(given_up_by(_give_up))
    click.get_current_context().with_resource(children_tied())


def _give_up(failure: ProcessFailed) -> None:
    if not is_interrupted():  # terminals and `timeout` send their signal to children, too
        end_at_once(lambda: say(f"ringlog: {one_line(failure)}"), code=exit_of(failure))


@command.command()
@_records(1_000_000)
@_batch_records
@_sizes
def produce(data_dir: Path | None, *, as_json: bool, **sizes: int) -> None:
    """BatchProducer, deliveries kept, flushed before ack, beside asyncio and the raw loop."""
    _show(produce_bench.measure(data_dir, **sizes), as_json=as_json)


@command.command()
@_records(1_000_000)
@_batch_records
@_sizes
def consume(data_dir: Path | None, *, as_json: bool, **sizes: int) -> None:
    """A group that acknowledges each record, beside readers without a group and the raw loop."""
    _show(consume_bench.measure(data_dir, **sizes), as_json=as_json)


@command.command()
@_records(1_000_000)
@_batch_records
@_sizes
def replay(data_dir: Path | None, *, as_json: bool, **sizes: int) -> None:
    """A cold log through the broker, beside reading and decoding its files in one process."""
    _show(replay_bench.measure(data_dir, **sizes), as_json=as_json)


@command.command()
@_records(1_000_000)
@_batch_records
@_replication_factor
@_sizes
def cluster(data_dir: Path | None, *, as_json: bool, **sizes: int) -> None:
    """Three brokers, flushed on a majority before ack, beside the raw loop of as many processes.

    Starts ZooKeeper and the brokers, and ends them.
    """
    _show(cluster_bench.measure(data_dir, **sizes), as_json=as_json)


@command.command()
@click.option(
    "--batches",
    type=click.IntRange(min=1),
    default=5000,
    show_default=True,
    help="Batches per run.",
)
@click.option(
    "--batch-bytes",
    type=click.IntRange(1, 1 << 20),
    default=64 << 10,
    show_default=True,
    help="About how large each batch is.",
)
@click.option("--flush/--no-flush", default=False, help="Flush before each ack, on both sides.")
@_sizes
def ingest(data_dir: Path | None, *, flush: bool, as_json: bool, **sizes: int) -> None:
    """Ready batches into a broker, beside the same through the raw loop."""
    _show(ingest_bench.measure(data_dir, flush=flush, **sizes), as_json=as_json)


@command.command()
@_records(200_000)
@_sizes
def kinds(data_dir: Path | None, *, as_json: bool, **sizes: int) -> None:
    """Mixed lengths, text, keys and headers, written and read beside bare values."""
    found = kinds_bench.measure(data_dir, **sizes)
    if as_json:
        print_json({**_machine(), **msgspec.to_builtins(found)})
        return
    for one in found.values():
        _print_comparison(one)


@command.command()
@_records(200_000)
@_sizes
def peers(data_dir: Path | None, *, as_json: bool, **sizes: int) -> None:
    """Redis Streams and NATS JetStream, flushed before they answer, in turns with ringlog."""
    absent = peers_bench.missing()
    for name, lacks in absent.items():
        say(f"{name} is left out: {lacks}")
    figures = peers_bench.measure(data_dir, **sizes)
    if as_json:
        print_json({**_machine(), **msgspec.to_builtins(figures), "missing": absent})
        return
    _print_comparison(figures.produce)
    _print_comparison(figures.consume)


@command.command()
@_records(1_000_000)
@_sizes
@_png
def batches(data_dir: Path | None, png: Path | None, *, as_json: bool, **sizes: int) -> None:
    """Throughput against the size of batches, beside the raw loop, as a picture."""
    found = batches_bench.measure(data_dir, **sizes)
    if as_json:
        rows = {size: msgspec.to_builtins(one) for size, one in found.items()}
        print_json({**_machine(), "batch_records": rows})
    else:
        for one in found.values():
            _print_comparison(one)
    _draw(batches_bench.chart(found), png, as_json=as_json)


@command.command()
@click.option(
    "--seconds",
    type=click.IntRange(min=1),
    default=3,
    show_default=True,
    help="How long each side sends at each rate, each time.",
)
@_sizes
@_png
def load(data_dir: Path | None, png: Path | None, *, as_json: bool, **sizes: int) -> None:
    """Latency percentiles against load, beside the raw loop, as a picture."""
    found = load_bench.measure(data_dir, **sizes)
    if as_json:
        print_json({**_machine(), "rates": msgspec.to_builtins(found)})
    else:
        print_table(
            ("records/s", "side", "reached", *(f"{name}, ms" for name in load_bench.SHARES)),
            [
                (
                    f"{row.rate:,}",
                    row.side,
                    f"{row.reached:,.0f}",
                    *(f"{one.median:.2f}" for one in row.latency.values()),
                )
                for row in found
            ],
            title=machine.at_load(
                "From the moment a record was due to its ack, medians of the runs"
            ),
        )
    _draw(load_bench.chart(found), png, as_json=as_json)


@command.command()
@click.option(
    "--blocks",
    type=click.IntRange(min=1),
    default=10,
    show_default=True,
    help="Blocks of each side, in turns.",
)
@_data_dir
@json_option
def latency(blocks: int, data_dir: Path | None, *, as_json: bool) -> None:
    """A lone send().result(), flushed, beside a raw round trip plus fdatasync."""
    figures = latency_bench.measure(data_dir, blocks=blocks)
    if as_json:
        print_json({**_machine(), **msgspec.to_builtins(figures)})
        return
    print_table(
        ("", "lowest", "median", "highest"),
        [
            ("ringlog p50, us", *_whole(figures.p50)),
            ("ringlog p99, us", *_whole(figures.p99)),
            ("raw round trip p50, us", *_whole(figures.round_trip_p50)),
            ("fdatasync p50, us", *_whole(figures.fdatasync_p50)),
            ("ratio of p50 to the sum", *(f"{value:.2f}" for value in figures.ratio)),
        ],
        title=machine.at_load(
            f"{figures.records} lone records, {counted(blocks, 'block')} of {latency_bench.BLOCK}"
        ),
    )


@command.command()
@click.option(
    "--partitions",
    type=click.IntRange(1, 100_000),
    default=1000,
    show_default=True,
    help="Partitions of the topic.",
)
@_replication_factor
@click.option(
    "--seconds",
    type=click.IntRange(min=1),
    default=30,
    show_default=True,
    help="How long to look.",
)
@_data_dir
@json_option
def idle(
    partitions: int,
    replication_factor: int,
    seconds: int,
    data_dir: Path | None,
    *,
    as_json: bool,
) -> None:
    """Processor time and memory of three brokers that hold many partitions and do nothing.

    Starts ZooKeeper and the brokers, and ends them.
    """
    figures = idle_bench.measure(
        data_dir, partitions=partitions, replication_factor=replication_factor, seconds=seconds
    )
    if as_json:
        print_json({**_machine(), **msgspec.to_builtins(figures)})
        return
    print_table(
        ("broker", "of a core", "resident memory"),
        [
            (row.broker_id, f"{row.core_percent:.1f} %", f"{row.rss_bytes / 2**20:,.0f} MiB")
            for row in figures.brokers
        ],
        title=machine.at_load(
            f"{figures.partitions:,} partitions with replication factor "
            f"{figures.replication_factor}, made in {figures.made_s:.1f} s, then left alone; "
            f"{figures.seconds:.0f} s"
        ),
    )


@command.command()
@click.option(
    "--partitions",
    type=click.IntRange(1, 100_000),
    default=100,
    show_default=True,
    help="Partitions of the topic.",
)
@click.option(
    "--megabytes",
    type=click.IntRange(min=1),
    default=10_000,
    show_default=True,
    help="Size of all values together, at least one record in each partition.",
)
@click.option(
    "--value-bytes",
    type=click.IntRange(1, 1_000_000),
    default=1000,
    show_default=True,
    help="Size of each value.",
)
@click.option(
    "--runs",
    type=click.IntRange(min=1),
    default=3,
    show_default=True,
    help="Starts after a stop and after a kill, in turns; medians count.",
)
@click.option("--cold", is_flag=True, help="Drop the data from the page cache before each start.")
@_data_dir
@json_option
def start(
    partitions: int,
    megabytes: int,
    value_bytes: int,
    runs: int,
    data_dir: Path | None,
    *,
    cold: bool,
    as_json: bool,
) -> None:
    """How soon a broker with much data serves again, after a clean stop and after kill -9."""
    figures = start_bench.measure(
        data_dir,
        partitions=partitions,
        megabytes=megabytes,
        value_bytes=value_bytes,
        runs=runs,
        cold=cold,
    )
    if as_json:
        print_json({**_machine(), **msgspec.to_builtins(figures)})
        return
    print_table(
        ("", "lowest", "median", "highest"),
        [
            ("start after a clean stop, s", *_hundredths(figures.after_stop)),
            ("of it processor time", *_hundredths(figures.after_stop_cpu)),
            ("start after kill -9, s", *_hundredths(figures.after_kill)),
            ("of it processor time", *_hundredths(figures.after_kill_cpu)),
            ("clean stop, s", *_hundredths(figures.stopped)),
        ],
        title=machine.at_load(
            f"{figures.data_bytes / 1e9:.2f} GB in {figures.partitions:,} partitions, page cache "
            f"{'cold' if figures.cold else 'warm'}; created in {figures.made_s:.1f} s, filled in "
            f"{figures.filled_s:.1f} s; {figures.filled_rss_bytes / 2**20:,.0f} MiB resident and "
            f"{figures.filled_files} files open when "
            f"filled, {figures.started_rss_bytes / 2**20:,.0f} MiB when started"
        ),
    )


def _show(figures: Comparison, *, as_json: bool) -> None:
    if as_json:
        print_json({**_machine(), **msgspec.to_builtins(figures)})
    else:
        _print_comparison(figures)


def _print_comparison(figures: Comparison) -> None:
    first = figures.sides[0].name
    print_table(
        ("records/s", "lowest", "median", "highest", f"{first} / this", "by processor time"),
        [
            (
                side.name,
                *_whole(side.rates),
                "{1:.2f} ({0:.2f} to {2:.2f})".format(*side.ratio),
                f"{side.cpu_ratio:.2f}",
            )
            for side in figures.sides
        ],
        title=f"{counted(figures.runs, 'run')} of {figures.records:,} records "
        f"of {figures.value_bytes} bytes, "
        f"{figures.what}; load average {figures.load_average:.1f}",
    )
    for name, settings in figures.settings.items():
        say(f"{name}: {settings}")
    say(
        f"{first} / this: the first row's rate divided by this row's, median (lowest to highest); "
        "by processor time: the same for each second of processor time"
    )
    if any(side.name == "raw loop" for side in figures.sides):
        say("raw loop: a bare program that moves the same records, what this machine can do")


def _draw(chart: Chart, png: Path | None, *, as_json: bool) -> None:
    """Into the file that was asked for, and here for people."""
    if not plot.is_installed():
        say(f"no picture without plotext and matplotlib: {plot.INSTALL}")
        return
    if not as_json:
        sys.stdout.write(plot.as_text(chart) + "\n")
    if png is not None:
        plot.write_png(chart, png)
        say(f"drawn into {png}")


def _whole(values: Spread) -> tuple[str, ...]:
    return tuple(f"{value:,.0f}" for value in values)


def _hundredths(values: Spread) -> tuple[str, ...]:
    return tuple(f"{value:,.2f}" for value in values)


def _machine() -> dict[str, object]:
    return machine.facts(click.get_current_context().params["data_dir"])
