"""`ringlog bench`: options and output of the benchmarks, which are in `tools.bench`."""

import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar, cast

import click
import msgspec

from ringlog.client.runtime.units import DURATION, SIZE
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
from ringlog.tools.bench import queue as queue_bench
from ringlog.tools.bench import record_shapes as kinds_bench
from ringlog.tools.bench import replay as replay_bench
from ringlog.tools.bench import start as start_bench
from ringlog.tools.bench.cluster_processes import BROKERS
from ringlog.tools.bench.comparison import Comparison
from ringlog.tools.bench.plot import Chart
from ringlog.tools.bench.stats import Spread
from ringlog.tools.bench.watch import abort_handler
from ringlog.tools.cli.exits import exit_of, one_line
from ringlog.tools.cli.options import Amount, json_option
from ringlog.tools.cli.output import counted, print_json, print_table, say, show_info_messages
from ringlog.tools.launch.errors import ProcessFailed
from ringlog.tools.launch.signals import children_tied, force_exit, is_interrupted

F = TypeVar("F", bound=Callable[..., Any])


def _warn_about_data_dir(_: click.Context, __: click.Parameter, folder: Path | None) -> Path | None:
    if caveat := machine.caveat(folder):
        say(f"warning: {caveat}")
    return folder


_data_dir = click.option(
    "--data-dir",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    callback=_warn_about_data_dir,
    help="Directory for temporary data. Default: the system's temp directory.",
)

_value_bytes = click.option(
    "--value-bytes",
    type=Amount(SIZE, "B", click.IntRange(0, 1_000_000)),  # a value must fit in one batch
    default=100,
    show_default=True,
    help="Bytes per value.",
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
    help="Runs to take the median of.",
)
_replication_factor = click.option(
    "--replication-factor",
    type=click.IntRange(1, BROKERS),
    default=BROKERS,
    show_default=True,
    help="Replicas per partition.",
)


def _records(default: int) -> Callable[[F], F]:
    return click.option(
        "--records",
        type=click.IntRange(min=1),
        default=default,
        show_default=True,
        help="Records per run, rounded to whole batches when producing.",
    )


def _png_path(_: click.Context, __: click.Parameter, path: Path | None) -> Path | None:
    """Validate `--png` before the benchmark spends minutes running."""
    if path is None:
        return None
    if not plot.is_installed():
        raise click.BadParameter(f"plotext and matplotlib are not installed: {plot.INSTALL}")
    if not path.exists() and not os.access(path.parent, os.W_OK | os.X_OK):
        raise click.BadParameter(f"cannot create a file in the directory {path.parent}")
    return path


_png = click.option(
    "--png",
    type=click.Path(dir_okay=False, writable=True, path_type=Path),
    callback=_png_path,
    help="Also save the chart to this file.",
)


def _comparison_options(function: F) -> F:
    """Add the options shared by the benchmarks that compare rates."""
    for option in (json_option, _data_dir, _runs, _value_bytes):
        function = cast("F", option(function))
    return function


@click.group(name="bench")
def command() -> None:
    """Measure throughput, latency and resource use.

    Most benchmarks run in alternation with a "raw loop": a minimal program that moves the same
    records over the same kind of socket and file system, without topics, retries or recovery.
    Compare ratios, because absolute rates depend on the machine.

    A column such as `group / this` divides the first row's rate by each row's rate, so a value
    below 1 means that the first row is slower. `by CPU time` is the same ratio for records per CPU
    second of all processes, which depends less on other load.
    """
    show_info_messages("ringlog.tools.bench")
    click.get_current_context().with_resource(abort_handler(_abort))
    click.get_current_context().with_resource(children_tied())


def _abort(failure: ProcessFailed) -> None:
    if not is_interrupted():  # terminals and `timeout` send their signal to child processes too
        force_exit(lambda: say(f"ringlog: {one_line(failure)}"), code=exit_of(failure))


@command.command()
@_records(1_000_000)
@_batch_records
@_comparison_options
def produce(data_dir: Path | None, *, as_json: bool, **sizes: int) -> None:
    """Measure producer throughput, blocking and asyncio.

    Records are flushed before they are acknowledged, and the producer keeps every `Delivery`.
    """
    _show(produce_bench.measure(data_dir, **sizes), as_json=as_json)


@command.command()
@_records(1_000_000)
@_batch_records
@_comparison_options
def consume(data_dir: Path | None, *, as_json: bool, **sizes: int) -> None:
    """Measure consumer throughput, with and without a group.

    Group members acknowledge each record individually.
    """
    _show(consume_bench.measure(data_dir, **sizes), as_json=as_json)


@command.command()
@_records(1_000_000)
@_batch_records
@_comparison_options
def replay(data_dir: Path | None, *, as_json: bool, **sizes: int) -> None:
    """Measure how fast an uncached log is replayed.

    The baseline reads and decodes the segment files directly.
    """
    _show(replay_bench.measure(data_dir, **sizes), as_json=as_json)


@command.command()
@_records(1_000_000)
@_batch_records
@_replication_factor
@_comparison_options
def cluster(data_dir: Path | None, *, as_json: bool, **sizes: int) -> None:
    """Measure producer throughput on a three-broker cluster.

    Starts its own ZooKeeper and brokers. Records are flushed on a majority before they are
    acknowledged. The raw loop is replicated too.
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
    type=Amount(SIZE, "B", click.IntRange(1, 1 << 20)),
    default=64 << 10,
    show_default=True,
    help="Approximate bytes per batch.",
)
@click.option(
    "--flush/--no-flush", default=False, help="Flush before each ack, in the raw loop too."
)
@_comparison_options
def ingest(data_dir: Path | None, *, flush: bool, as_json: bool, **sizes: int) -> None:
    """Measure how fast a broker accepts pre-encoded batches."""
    _show(ingest_bench.measure(data_dir, flush=flush, **sizes), as_json=as_json)


@command.command()
@click.option(
    "--batches",
    type=click.IntRange(min=1),
    default=2000,
    show_default=True,
    help="Batches per run.",
)
@_batch_records
@_comparison_options
def metrics(data_dir: Path | None, *, as_json: bool, **sizes: int) -> None:
    """Measure what --metrics-listen costs in produce throughput.

    Two brokers take turns accepting pre-encoded batches. One of them is scraped every second.
    """
    _show(ingest_bench.measure_metrics(data_dir, **sizes), as_json=as_json)


@command.command()
@_records(200_000)
@_comparison_options
def kinds(data_dir: Path | None, *, as_json: bool, **sizes: int) -> None:
    """Measure throughput with mixed lengths, text, keys and headers."""
    found = kinds_bench.measure(data_dir, **sizes)
    if as_json:
        print_json({**_machine(), **msgspec.to_builtins(found)})
        return
    for one in found.values():
        _print_comparison(one)


@command.command()
@_records(200_000)
@_comparison_options
def peers(data_dir: Path | None, *, as_json: bool, **sizes: int) -> None:
    """Compare throughput with Redis Streams and NATS JetStream.

    All three flush records before acknowledging them.
    """
    absent = peers_bench.missing()
    for name, lacks in absent.items():
        say(f"skipping {name}: {lacks}")
    figures = peers_bench.measure(data_dir, **sizes)
    if as_json:
        print_json({**_machine(), **msgspec.to_builtins(figures), "missing": absent})
        return
    _print_comparison(figures.produce)
    _print_comparison(figures.consume)


@command.command()
@_records(20_000)
@_comparison_options
def queue(data_dir: Path | None, *, as_json: bool, **sizes: int) -> None:
    """Compare the queue API's put and get with Pulsing's.

    ringlog flushes the records to disk, and Pulsing keeps them in memory.
    """
    if not queue_bench.has_pulsing():
        say("skipping Pulsing: it is not installed (pip install pulsing)")
    found = queue_bench.measure(data_dir, **sizes)
    if as_json:
        print_json({**_machine(), **msgspec.to_builtins(found)})
        return
    for one in found.values():
        _print_comparison(one)


@command.command()
@_records(1_000_000)
@_comparison_options
@_png
def batches(data_dir: Path | None, png: Path | None, *, as_json: bool, **sizes: int) -> None:
    """Chart throughput against batch size."""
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
    type=Amount(DURATION, "s", click.IntRange(min=1)),
    default=3,
    show_default=True,
    help="Duration of each run at each rate.",
)
@_comparison_options
@_png
def load(data_dir: Path | None, png: Path | None, *, as_json: bool, **sizes: int) -> None:
    """Chart latency percentiles against load."""
    found = load_bench.measure(data_dir, **sizes)
    if as_json:
        print_json({**_machine(), "rates": msgspec.to_builtins(found)})
    else:
        print_table(
            (
                "records/s",
                "sender",
                "achieved",
                *(f"{name}, ms" for name in load_bench.PERCENTILES),
            ),
            [
                (
                    f"{row.rate:,}",
                    row.side,
                    f"{row.reached:,.0f}",
                    *(f"{one.median:.2f}" for one in row.latency.values()),
                )
                for row in found
            ],
            title=machine.with_load_average(
                "Latency from scheduled send to ack, median of all runs"
            ),
        )
    _draw(load_bench.chart(found), png, as_json=as_json)


@command.command()
@click.option(
    "--blocks",
    type=click.IntRange(min=1),
    default=10,
    show_default=True,
    help="Blocks of records to measure.",
)
@_data_dir
@json_option
def latency(blocks: int, data_dir: Path | None, *, as_json: bool) -> None:
    """Measure the latency of a single send().result().

    The baseline is a raw round trip plus one fdatasync.
    """
    figures = latency_bench.measure(data_dir, blocks=blocks)
    if as_json:
        print_json({**_machine(), **msgspec.to_builtins(figures)})
        return
    print_table(
        ("", "lowest", "median", "highest"),
        [
            ("ringlog p50, us", *_format_integers(figures.p50)),
            ("ringlog p99, us", *_format_integers(figures.p99)),
            ("raw round trip p50, us", *_format_integers(figures.round_trip_p50)),
            ("fdatasync p50, us", *_format_integers(figures.fdatasync_p50)),
            ("p50 / (round trip + fdatasync)", *(f"{value:.2f}" for value in figures.ratio)),
        ],
        title=machine.with_load_average(
            f"{figures.records} single records, {counted(blocks, 'block')} of {latency_bench.BLOCK}"
        ),
    )


@command.command()
@click.option(
    "--partitions",
    type=click.IntRange(1, 100_000),
    default=1000,
    show_default=True,
    help="Number of partitions.",
)
@_replication_factor
@click.option(
    "--seconds",
    type=Amount(DURATION, "s", click.IntRange(min=1)),
    default=30,
    show_default=True,
    help="Duration of the measurement.",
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
    """Measure the CPU and memory use of three idle brokers.

    Starts its own ZooKeeper and brokers.
    """
    figures = idle_bench.measure(
        data_dir, partitions=partitions, replication_factor=replication_factor, seconds=seconds
    )
    if as_json:
        print_json({**_machine(), **msgspec.to_builtins(figures)})
        return
    print_table(
        ("broker", "CPU (one core)", "resident memory"),
        [
            (row.broker_id, f"{row.core_percent:.1f} %", f"{row.rss_bytes / 2**20:,.0f} MiB")
            for row in figures.brokers
        ],
        title=machine.with_load_average(
            f"{figures.partitions:,} partitions with replication factor "
            f"{figures.replication_factor}, created in {figures.made_s:.1f} s, then "
            f"idle for {figures.seconds:.0f} s"
        ),
    )


@command.command()
@click.option(
    "--partitions",
    type=click.IntRange(1, 100_000),
    default=100,
    show_default=True,
    help="Number of partitions.",
)
@click.option(
    "--megabytes",
    type=Amount(SIZE, "MB", click.IntRange(min=1)),
    default=10_000,
    show_default=True,
    help="Total size of all values. Each partition gets at least one record.",
)
@click.option(
    "--value-bytes",
    type=Amount(SIZE, "B", click.IntRange(1, 1_000_000)),
    default=1000,
    show_default=True,
    help="Bytes per value.",
)
@click.option(
    "--runs",
    type=click.IntRange(min=1),
    default=3,
    show_default=True,
    help="Restarts of each kind to take the median of.",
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
    """Measure broker start-up time after a clean stop and kill -9."""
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
            ("start after a clean stop, s", *_format_decimals(figures.after_stop)),
            ("of which CPU time", *_format_decimals(figures.after_stop_cpu)),
            ("start after kill -9, s", *_format_decimals(figures.after_kill)),
            ("of which CPU time", *_format_decimals(figures.after_kill_cpu)),
            ("clean stop, s", *_format_decimals(figures.stopped)),
        ],
        title=machine.with_load_average(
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
        ("records/s", "lowest", "median", "highest", f"{first} / this", "by CPU time"),
        [
            (
                side.name,
                *_format_integers(side.rates),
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
        f"{first} / this: the first row's rate divided by this row's, median (lowest to "
        "highest); by CPU time: the same ratio for records per CPU second"
    )
    if any(side.name == "raw loop" for side in figures.sides):
        say("raw loop: a minimal program that moves the same records, as a baseline")


def _draw(chart: Chart, png: Path | None, *, as_json: bool) -> None:
    """Print the chart unless the output is JSON, and save it to `png` if given."""
    if not plot.is_installed():
        say(f"charts need plotext and matplotlib: {plot.INSTALL}")
        return
    if not as_json:
        sys.stdout.write(plot.as_text(chart) + "\n")
    if png is not None:
        plot.write_png(chart, png)
        say(f"saved the chart to {png}")


def _format_integers(values: Spread) -> tuple[str, ...]:
    return tuple(f"{value:,.0f}" for value in values)


def _format_decimals(values: Spread) -> tuple[str, ...]:
    return tuple(f"{value:,.2f}" for value in values)


def _machine() -> dict[str, object]:
    return machine.facts(click.get_current_context().params["data_dir"])
