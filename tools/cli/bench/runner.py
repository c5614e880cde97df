"""The command group, which runs a scenario and prints its outcome."""

import sys
from collections.abc import Callable
from pathlib import Path

import click
import msgspec

from ringlog._extras import install_command
from ringlog.tools.bench import machine, plot
from ringlog.tools.bench.outcome import Outcome
from ringlog.tools.bench.plot import Chart
from ringlog.tools.bench.watch import abort_handler
from ringlog.tools.cli.bench import options as shared
from ringlog.tools.cli.bench.options import Option
from ringlog.tools.cli.exits import exit_of, one_line
from ringlog.tools.cli.options import json_option
from ringlog.tools.cli.output import print_json, print_table, say, show_info_messages
from ringlog.tools.launch.errors import ProcessFailed
from ringlog.tools.launch.signals import children_tied, force_exit, is_interrupted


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


def scenario(name: str, *options: Option) -> Callable[[Callable[..., Outcome]], click.Command]:
    """Add the command `name`, which calls the decorated function and prints its outcome.

    The function takes the data directory and the values of `options`. Its docstring is the help.
    """

    def add(measure: Callable[..., Outcome]) -> click.Command:
        def run(data_dir: Path | None, png: Path | None = None, **values: object) -> None:
            as_json = values.pop("as_json")
            outcome = measure(data_dir, **values)
            if as_json:
                print_json({**machine.facts(data_dir), **msgspec.to_builtins(outcome.figures)})
            else:
                _print(outcome)
            if png is not None and outcome.chart is not None:
                if isinstance(outcome.chart, Chart):
                    plot.write_png(outcome.chart, png)
                else:
                    plot.write_bars(outcome.chart, png)
                say(f"saved the chart to {png}")

        shared.data_dir(json_option(run))
        for option in reversed(options):
            option(run)
        return command.command(name, help=measure.__doc__)(run)

    return add


def _print(outcome: Outcome) -> None:
    for title, columns, rows in outcome.tables:
        print_table(columns, rows, title)
    for note in outcome.notes:
        say(note)
    if not isinstance(outcome.chart, Chart):
        sys.stdout.writelines(f"\n{plot.bars_as_text(bars)}\n" for bars in outcome.chart or ())
    elif plot.is_installed():
        sys.stdout.write(plot.as_text(outcome.chart) + "\n")
    else:
        say(f"charts need plotext and matplotlib: {install_command('bench')}")
