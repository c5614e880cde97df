"""Runs a cluster simulation for one seed, and shrinks runs that fail.

Every failure, including an exception in the simulator itself, is returned as a `Result`.
"""

import gc
import traceback
from collections.abc import Callable, Iterable

import msgspec

from ringlog.tools.simulator.cluster.options import Options
from ringlog.tools.simulator.cluster.world import ClusterWorld
from ringlog.tools.simulator.overload import OverloadWorld
from ringlog.tools.simulator.retention import RetentionWorld
from ringlog.tools.simulator.tiering.world import TieredWorld
from ringlog.tools.simulator.transactions.world import TransactionWorld
from ringlog.tools.simulator.violation import Violation


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of one run."""

    seed: int
    steps: int
    without: tuple[str, ...]
    options: Options
    events: int
    simulated_ms: int
    crc: int
    counts: dict[str, int]
    transactions: bool = False
    tiered: bool = False
    overload: bool = False
    retention: bool = False
    failure: str = ""
    """The failure message, starting with the invariant's identifier. Empty if the run passed."""
    details: str = ""
    """The end of the failure's traceback."""

    @property
    def invariant(self) -> str:
        """The identifier of the violated invariant, or "" if the run passed."""
        return self.failure.split(" ", 1)[0]

    @property
    def command(self) -> str:
        """The command line that reproduces this run."""
        left_out = "".join(f" --without {kind}" for kind in self.without)
        flags = left_out + " --transactions" * self.transactions + " --tiered" * self.tiered
        flags += " --overload" * self.overload + " --retention" * self.retention
        return f"ringlog simulate --seed {self.seed} --steps {self.steps}{flags}"


def run_seed(
    seed: int,
    steps: int,
    without: Iterable[str] = (),
    trace: Callable[[str], None] | None = None,
    progress: Callable[[ClusterWorld], None] = lambda _world: None,
    *,
    transactions: bool = False,
    tiered: bool = False,
    overload: bool = False,
    retention: bool = False,
) -> Result:
    """Simulate one seed for `steps` events, with the fault kinds in `without` disabled."""
    left_out = tuple(sorted(set(without)))
    kind: Callable[..., ClusterWorld] = TransactionWorld if transactions else ClusterWorld
    if overload:
        kind = OverloadWorld
    elif retention:
        kind = RetentionWorld
    world = (TieredWorld if tiered else kind)(seed, without=left_out, trace=trace)
    world.events.on_progress = lambda: progress(world)
    failure = details = ""
    was_enabled = gc.isenabled()
    # A run's objects are freed when it ends. Collecting earlier would cost 10% of the run time.
    gc.disable()
    try:
        world.run(steps)
    except Violation as violation:
        failure = str(violation)
        details = "".join(traceback.format_exception(violation.__cause__ or violation)[-8:])
    # Any other exception also fails the run.
    except Exception as error:  # noqa: BLE001
        failure = f"SIMULATOR {error!r}"
        details = "".join(traceback.format_exception(error)[-8:])
    finally:
        if was_enabled:
            gc.enable()
    return Result(
        seed=seed,
        steps=steps,
        without=left_out,
        options=world.options,
        events=world.events.event_count,
        simulated_ms=world.events.now_us // 1000,
        crc=world.events.crc,
        counts=world.summary(),
        transactions=transactions,
        tiered=tiered,
        overload=overload,
        retention=retention,
        failure=failure,
        details=details,
    )


def shrink(result: Result, log: Callable[[str], None]) -> Result:
    """Return a run with fewer fault kinds and steps that violates the same invariant."""
    best = result

    def attempt(steps: int, without: tuple[str, ...]) -> bool:
        nonlocal best
        again = run_seed(
            best.seed,
            steps,
            without,
            transactions=result.transactions,
            tiered=result.tiered,
            retention=result.retention,
        )
        fails = again.invariant == result.invariant
        log(f"{'fails' if fails else 'passes'}: {again.command}")
        if fails:
            best = again
        return fails

    for kind in result.options.troubles:
        attempt(best.steps, (*best.without, kind))
    if best.events < best.steps:
        attempt(best.events, best.without)  # steps after the failure do not matter
    low, high = 0, min(best.steps, best.events)
    while high - low > max(10, high // 50):
        middle = (low + high) // 2
        if attempt(middle, best.without):
            high = min(middle, best.events)
        else:
            low = middle
    return best
