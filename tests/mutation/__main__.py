"""Break lines one at a time and see whether the tests turn red.

    python -m tests.mutation --seed 1 --lines 40

Owns the copy of the repository, the order of the checks and the report. What can be broken is in
`breaks`. No cluster tests run: a line counts as noticed when types, unit tests, property tests or
100 short simulations fail within the time. A line not noticed in time has survived.

Invariants:
1. The repository itself is never changed: a copy is broken.
2. All checks pass to their end in that copy first, or nothing is said.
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
    """The first check that is red; passed only when each one has."""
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
        raise click.ClickException(f"without any change: {outcome.value}: {detail}")
    click.echo(f"without any change: all passed after {time.monotonic() - began_s:.0f} s")
    seconds = dict(checks.seconds)
    for broken in drawn:
        path = copy / broken.path
        source = path.read_bytes()
        rewrite(path, broken.apply(source))
        began_s = time.monotonic()
        outcome, detail = _judge(checks, nearness.order(broken.path, seconds), limit_s)
        rewrite(path, source)
        word = "red" if outcome is Outcome.RED else f"SURVIVED ({outcome.value})"
        click.echo(f"{word} after {time.monotonic() - began_s:.0f} s: {broken.describe(source)}")
        if detail:
            click.echo(f"    {detail}")
        yield outcome


@click.command()
@click.option("--seed", type=int, required=True, help="Draws the lines.")
@click.option("--lines", type=click.IntRange(min=1), default=40, show_default=True)
@click.option("--limit", "limit_s", type=float, default=180.0, show_default=True, help="s per line")
@click.option("--list", "is_listed", is_flag=True, help="Only print the lines drawn.")
def main(*, seed: int, lines: int, limit_s: float, is_listed: bool) -> None:
    """Break lines of the product one at a time, and list those that no test notices."""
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
    click.echo(f"seed {seed}: {red} of {lines} noticed{others}")


if __name__ == "__main__":
    main()
