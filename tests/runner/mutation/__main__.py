"""Mutate randomly chosen source lines, one at a time, and report which mutations survive.

    python -m tests.runner.mutation --seed 1 --lines 40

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

from tests.runner.mutation.checks import CheckResult, Checks, Outcome, rewrite
from tests.runner.mutation.mutations import Mutation, mutations_of, sample, source_files
from tests.runner.mutation.nearness import Nearness, Order

ROOT = Path(__file__).resolve().parents[3]
CORES = len(os.sched_getaffinity(0))
BASELINE_S = 1800.0


def _results(checks: Checks, order: Order, deadline_s: float) -> Iterator[CheckResult]:
    yield checks.types(deadline_s)
    yield checks.tests(order.own, 1, deadline_s)
    yield checks.confirmed(checks.tests(order.near, CORES, deadline_s), deadline_s)
    yield checks.simulations(deadline_s)
    yield checks.confirmed(checks.tests(order.rest, CORES, deadline_s), deadline_s)


def _run_checks(checks: Checks, order: Order, limit_s: float) -> CheckResult:
    """Run the checks and return the first failure. The result is PASSED only if all pass."""
    result = CheckResult(Outcome.PASSED)
    for check_result in _results(checks, order, time.monotonic() + limit_s):
        if check_result.outcome is Outcome.FAILED:
            return check_result
        if result.outcome is Outcome.PASSED:
            result = check_result
        if check_result.outcome is Outcome.TIMED_OUT:
            break
    return result


def _try_each(drawn: Sequence[Mutation], scratch: Path, limit_s: float) -> Iterator[Outcome]:
    copy = scratch / "copy"
    hidden = shutil.ignore_patterns(".venv", "__pycache__", ".*_cache", "build", "*.egg-info")
    shutil.copytree(ROOT, copy, symlinks=True, ignore=hidden)
    checks, nearness = Checks(copy, scratch), Nearness(copy)
    began_s = time.monotonic()
    outcome, detail = _run_checks(checks, Order([], [], nearness.files), BASELINE_S)
    if outcome is not Outcome.PASSED:
        raise click.ClickException(f"unmodified source: {outcome.value}: {detail}")
    click.echo(f"unmodified source: all passed after {time.monotonic() - began_s:.0f} s")
    seconds = dict(checks.seconds)
    for broken in drawn:
        path = copy / broken.path
        source = path.read_bytes()
        rewrite(path, broken.apply(source))
        began_s = time.monotonic()
        outcome, detail = _run_checks(checks, nearness.order(broken.path, seconds), limit_s)
        rewrite(path, source)
        word = "detected" if outcome is Outcome.FAILED else f"SURVIVED ({outcome.value})"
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
        each
        for path in source_files(ROOT)
        for each in mutations_of(path, (ROOT / path).read_bytes())
    ]
    drawn = sample(found, lines, seed)
    if is_listed:
        for each in drawn:
            click.echo(each.describe((ROOT / each.path).read_bytes()))
        return
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch:
        counts = Counter(_try_each(drawn, Path(scratch).resolve(), limit_s))
    red = counts.pop(Outcome.FAILED, 0)
    others = "".join(f"; {outcome.value}: {count}" for outcome, count in counts.items())
    click.echo(f"seed {seed}: {red} of {lines} detected{others}")


if __name__ == "__main__":
    main()
