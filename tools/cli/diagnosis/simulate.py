"""`ringlog simulate`: options and output of the simulations in `tools.simulator`."""

import sys
import time
from collections.abc import Callable
from typing import Any

import click

from ringlog.tools.cli.exits import Exit
from ringlog.tools.cli.output import counted
from ringlog.tools.simulator.cluster.options import FAULT_KINDS
from ringlog.tools.simulator.cluster.runs import Result, run_seed, shrink
from ringlog.tools.simulator.cluster.world import ClusterWorld
from ringlog.tools.simulator.scale import PARTITIONS_PER_BROKER, measure
from ringlog.tools.simulator.tiering.options import TIERING_FAULTS
from ringlog.tools.simulator.violation import Violation

PROGRESS_INTERVAL_S = 5


@click.command(name="simulate")
@click.option(
    "--seed", type=click.IntRange(min=0), default=0, show_default=True, help="First seed to run."
)
@click.option(
    "--steps",
    type=click.IntRange(min=1),
    default=5_000,
    show_default=True,
    help="Events to run with faults. The cluster must then recover without faults.",
)
@click.option(
    "--count",
    type=click.IntRange(min=1),
    default=1,
    show_default=True,
    help="Number of consecutive seeds.",
)
@click.option("--twice", is_flag=True, help="Run each seed twice to check determinism.")
@click.option("--trace", is_flag=True, help="Print each event and the messages that it sends.")
@click.option(
    "--without",
    type=click.Choice([*FAULT_KINDS, *TIERING_FAULTS]),
    multiple=True,
    help="Disable one kind of fault without changing the others. Repeatable.",
)
@click.option("--transactions", is_flag=True, help="Run transactional workers as the clients.")
@click.option("--tiered", is_flag=True, help="Use a tiered topic, and an object store that fails.")
@click.option(
    "--retention",
    is_flag=True,
    help="Use default retention with a slow group, an abandoned group and a filling disk.",
)
@click.option(
    "--overload",
    is_flag=True,
    help="Instead of random faults for --steps, run a slow broker through a spike and a backlog.",
)
@click.option("--shrink", "is_shrunk", is_flag=True, help="Minimize a failing run.")
@click.option("--quiet", is_flag=True, help="Print only failures and the summary.")
@click.option(
    "--scale",
    type=click.IntRange(3, 200),
    multiple=True,
    metavar="BROKERS",
    help="Instead of injecting faults, measure each broker's messages and CPU time in a cluster "
    "of this size, idle and while one broker fails. Repeatable.",
)
def command(  # noqa: PLR0913  one argument for each option
    *,
    seed: int,
    steps: int,
    count: int,
    twice: bool,
    trace: bool,
    without: tuple[str, ...],
    transactions: bool,
    tiered: bool,
    overload: bool,
    retention: bool,
    is_shrunk: bool,
    quiet: bool,
    scale: tuple[int, ...],
) -> int:
    """Run deterministic fault simulations.

    Runs the real broker and client code on a simulated clock, network, disks and registry, and
    checks invariants after every event. The seed determines the whole run, and each failure prints
    a command that reproduces it. Long runs print their progress to standard error.

    Exit codes: 0 all runs passed; 1 a run failed.

    Example: ringlog simulate --seed 7 --steps 20000 --twice
    """
    kinds: dict[str, Any] = {
        "transactions": transactions,
        "tiered": tiered,
        "overload": overload,
        "retention": retention,
    }
    _check_combination(**kinds, scale=scale, shrink=is_shrunk, without=without)
    if scale:
        return _measure(scale, seed)
    events, failed, started_s = 0, 0, time.process_time()
    progress = _progress_printer(seed, count, steps, is_silent=quiet or trace)
    for number in range(seed, seed + count):
        result = run_seed(
            number, steps, without, print if trace else None, progress=progress, **kinds
        )
        events += result.events
        if twice and not result.failure:
            again = run_seed(number, steps, without, progress=progress, **kinds)
            events += again.events
            if again.crc != result.crc or again.events != result.events:
                failed += 1
                print(f"seed {number}: NOT REPEATABLE: {result.crc:08x}, then {again.crc:08x}")
        if result.failure:
            failed += 1
            _report(shrink(result, _print_to_stderr) if is_shrunk else result)
        elif not quiet:
            print(_line(result))
    seconds = max(1e-9, time.process_time() - started_s)
    print(
        f"{counted(count, 'seed')}, {counted(events, 'event')}, {events / seconds:.0f} "
        f"events per CPU second, {failed} failed"
    )
    return Exit.FAILED if failed else Exit.DONE


def _check_combination(**options: object) -> None:
    if options["tiered"] and (options["transactions"] or options["scale"]):
        raise click.UsageError("--tiered cannot be combined with --transactions or --scale")
    for name, others in (
        ("overload", ["tiered", "transactions", "scale", "shrink", "without"]),
        ("retention", ["tiered", "transactions", "overload", "scale"]),
    ):
        if options[name] and any(options[other] for other in others):
            listed = ", ".join(f"--{other}" for other in others[:-1])
            raise click.UsageError(f"--{name} cannot be combined with {listed} or --{others[-1]}")


def _progress_printer(
    seed: int, count: int, steps: int, *, is_silent: bool
) -> Callable[[ClusterWorld], None]:
    shown_s = time.monotonic()

    def progress(world: ClusterWorld) -> None:
        nonlocal shown_s
        if not is_silent and time.monotonic() - shown_s >= PROGRESS_INTERVAL_S:
            shown_s = time.monotonic()
            phase = "recovering" if world.faults_ended else f"injecting faults until event {steps}"
            _print_to_stderr(
                f"seed {world.seed} ({world.seed - seed + 1} of {count}): "
                f"{world.events.event_count} events, "
                f"{world.events.now_us / 1e6:.1f} simulated seconds, {phase}"
            )

    return progress


def _measure(sizes: tuple[int, ...], seed: int) -> int:
    print(f"For each broker and simulated second, with {PARTITIONS_PER_BROKER} partitions each:")
    print("brokers  phase      messages     bytes  CPU ms  CPU ms of the busiest")
    for brokers in sizes:
        try:
            costs = measure(brokers, seed)
        except Violation as violation:
            print(f"{brokers:7}  FAILED: {violation}")
            return Exit.FAILED
        for phase, cost in costs.items():
            print(
                f"{brokers:7}  {phase:9} {cost.messages:9.1f} {cost.sent_bytes:9.0f} "
                f"{cost.cpu_ms:7.2f} {cost.max_cpu_ms:7.2f}",
                flush=True,
            )
    return Exit.DONE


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
    print(f"to reproduce: {result.command}")


def _print_to_stderr(text: str) -> None:
    sys.stderr.write(f"{text}\n")
