"""Mutate randomly chosen source lines, one at a time, and report which mutations survive.

    python -m tests.mutation --seed 1 --lines 40

A mutation is detected if the type check, the unit tests, the property tests or 100 short
simulations fail within the time limit. Otherwise it has survived. Cluster tests are not run.

Only a copy of the repository is mutated. All checks must first pass in the unmodified copy.
"""

import os
import shutil
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

import click

from tests.mutation.breaks import Break, breaks_of, draw, source_files
from tests.mutation.checks import Checks, Outcome, Verdict, rewrite
from tests.mutation.nearness import Nearness, Order

ROOT = Path(__file__).resolve().parents[2]
CORES = len(os.sched_getaffinity(0))
BASELINE_S = 1800.0


def _verdicts(checks: Checks, order: Order, deadline_s: float) -> Iterator[Verdict]:
    yield checks.types(deadline_s)
    yield checks.tests(order.own, 1, deadline_s)
    yield checks.confirmed(checks.tests(order.near, CORES, deadline_s), deadline_s)
    yield checks.simulations(deadline_s)
    yield checks.confirmed(checks.tests(order.rest, CORES, deadline_s), deadline_s)


def _judge(checks: Checks, order: Order, limit_s: float) -> Verdict:
    """Run the checks and return the first failure. The result is PASSED only if all pass."""
    result = Verdict(Outcome.PASSED)
    for verdict in _verdicts(checks, order, time.monotonic() + limit_s):
        if verdict.outcome is Outcome.RED:
            return verdict
        if result.outcome is Outcome.PASSED:
            result = verdict
        if verdict.outcome is Outcome.TIME_OVER:
            break
    return result


def _try_each(drawn: Sequence[Break], scratch: Path, limit_s: float) -> Iterator[Outcome]:
    copy = scratch / "copy"
    hidden = shutil.ignore_patterns(".venv", "__pycache__", ".*_cache", "build", "*.egg-info")
    shutil.copytree(ROOT, copy, symlinks=True, ignore=hidden)
    checks, nearness = Checks(copy, scratch), Nearness(copy)
    began_s = time.monotonic()
    outcome, detail = _judge(checks, Order([], [], nearness.files), BASELINE_S)
    if outcome is not Outcome.PASSED:
        raise click.ClickException(f"unmodified source: {outcome.value}: {detail}")
    click.echo(f"unmodified source: all passed after {time.monotonic() - began_s:.0f} s")
    seconds = dict(checks.seconds)
    for broken in drawn:
        path = copy / broken.path
        source = path.read_bytes()
        rewrite(path, broken.apply(source))
        began_s = time.monotonic()
        outcome, detail = _judge(checks, nearness.order(broken.path, seconds), limit_s)
        rewrite(path, source)
        word = "detected" if outcome is Outcome.RED else f"SURVIVED ({outcome.value})"
        click.echo(f"{word} after {time.monotonic() - began_s:.0f} s: {broken.describe(source)}")
        if detail:
            click.echo(f"    {detail}")
        yield outcome


@click.command()
@click.option("--seed", type=int, required=True, help="Seed for choosing the lines.")
@click.option("--lines", type=click.IntRange(min=1), default=40, show_default=True)
@click.option(
    "--limit",
    "limit_s",
    type=float,
    default=180.0,
    show_default=True,
    help="Seconds allowed per line.",
)
@click.option("--list", "is_listed", is_flag=True, help="Only list the chosen mutations.")
def main(*, seed: int, lines: int, limit_s: float, is_listed: bool) -> None:
    """Mutate source lines one at a time, and list the mutations that no test detects."""
    found = [
        each for path in source_files(ROOT) for each in breaks_of(path, (ROOT / path).read_bytes())
    ]
    drawn = draw(found, lines, seed)
    if is_listed:
        for each in drawn:
            click.echo(each.describe((ROOT / each.path).read_bytes()))
        return
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch:
        counts = Counter(_try_each(drawn, Path(scratch).resolve(), limit_s))
    red = counts.pop(Outcome.RED, 0)
    others = "".join(f"; {outcome.value}: {count}" for outcome, count in counts.items())
    click.echo(f"seed {seed}: {red} of {lines} detected{others}")


if __name__ == "__main__":
    main()
