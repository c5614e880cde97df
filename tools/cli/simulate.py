"""`ringlog simulate`: whole brokers under virtual time, with a hostile network, disk and clock.

Owns arguments and what is printed. The cluster is in `tools.simulator`.
"""

import sys
import time

import click

from ringlog.tools.cli.exits import Exit
from ringlog.tools.cli.output import counted
from ringlog.tools.simulator.cluster.options import TROUBLES
from ringlog.tools.simulator.cluster.runs import Result, run_seed, shrink


@click.command(name="simulate")
@click.option("--seed", type=click.IntRange(min=0), default=0, show_default=True, help="The run.")
@click.option(
    "--steps",
    type=click.IntRange(min=1),
    default=5_000,
    show_default=True,
    help="Events with trouble; then calm follows, in which everything has to come to rest.",
)
@click.option(
    "--count", type=click.IntRange(min=1), default=1, show_default=True, help="Seeds from there on."
)
@click.option("--twice", is_flag=True, help="Run each seed again and compare the checksums.")
@click.option("--trace", is_flag=True, help="Print each event and what it sends.")
@click.option(
    "--without",
    type=click.Choice(TROUBLES),
    multiple=True,
    help="Leave a kind of trouble out; the others stay as they are.",
)
@click.option("--shrink", "is_shrunk", is_flag=True, help="Make a run that fails smaller.")
@click.option("--quiet", is_flag=True, help="Print only what fails, and the sum.")
def command(
    *,
    seed: int,
    steps: int,
    count: int,
    twice: bool,
    trace: bool,
    without: tuple[str, ...],
    is_shrunk: bool,
    quiet: bool,
) -> int:
    """Run clusters that exist only here, and judge every event.

    Brokers and clients are the real ones; time, network, disks and registry are simulated, from
    a seed alone. What fails is repeated by the command that is printed. Exit code 0: nothing
    failed; 1: something did.

    Example: ringlog simulate --seed 7 --steps 20000 --twice
    """
    events, failed, started_s = 0, 0, time.process_time()
    for number in range(seed, seed + count):
        result = run_seed(number, steps, without, print if trace else None)
        events += result.events
        if twice and not result.failure:
            again = run_seed(number, steps, without)
            events += again.events
            if again.crc != result.crc or again.events != result.events:
                failed += 1
                print(f"seed {number}: NOT REPEATABLE: {result.crc:08x}, then {again.crc:08x}")
        if result.failure:
            failed += 1
            _report(shrink(result, _tell) if is_shrunk else result)
        elif not quiet:
            print(_line(result))
    seconds = max(1e-9, time.process_time() - started_s)
    print(
        f"{counted(count, 'seed')}, {counted(events, 'event')}, {events / seconds:.0f} events in a "
        f"second of processor time, {failed} failed"
    )
    return Exit.FAILED if failed else Exit.DONE


def _line(result: Result) -> str:
    messages = result.counts.get("message", 0)
    return (
        f"seed {result.seed}: {result.options.brokers} brokers, {result.events} events "
        f"({messages} messages), {result.simulated_ms / 1000:.1f} simulated seconds, "
        f"crc {result.crc:08x}"
    )


def _report(result: Result) -> None:
    print(_line(result))
    print(f"FAILED: {result.failure}")
    print(f"options: {result.options}")
    print(f"counts: {result.counts}")
    print(result.details)
    print(f"again: {result.command}")


def _tell(text: str) -> None:
    sys.stderr.write(f"{text}\n")
