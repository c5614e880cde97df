"""Running seeds: once, twice, and smaller while they fail in the same way.

Owns what a run comes to and the command that repeats it. Must not know what happens in it.

Invariants:
    RN1 Whatever a run fails with becomes a `Result`; its first word names the invariant.
    RN2 A shrunk run fails with the same invariant.
"""

import gc
import traceback
from collections.abc import Callable, Iterable

import msgspec

from ringlog.tools.simulator.cluster.options import Options
from ringlog.tools.simulator.cluster.world import ClusterWorld
from ringlog.tools.simulator.raft.violation import Broken


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """What a run came to."""

    seed: int
    steps: int
    without: tuple[str, ...]
    options: Options
    events: int
    simulated_ms: int
    crc: int
    counts: dict[str, int]
    failure: str = ""
    """Why it failed, the invariant first; empty: it did not."""
    details: str = ""
    """Where in the program."""

    @property
    def invariant(self) -> str:
        """What failed, in a word."""
        return self.failure.split(" ", 1)[0]

    @property
    def command(self) -> str:
        """The command that repeats it."""
        left_out = "".join(f" --without {kind}" for kind in self.without)
        return f"ringlog simulate --seed {self.seed} --steps {self.steps}{left_out}"


def run_seed(
    seed: int,
    steps: int,
    without: Iterable[str] = (),
    trace: Callable[[str], None] | None = None,
) -> Result:
    """Run one seed."""
    left_out = tuple(sorted(set(without)))
    world = ClusterWorld(seed, without=left_out, trace=trace)
    failure = details = ""
    was_enabled = gc.isenabled()
    # What a run makes dies with it: looking for it meanwhile costs a tenth of the time.
    gc.disable()
    try:
        world.run(steps)
    except Broken as broken:
        failure = str(broken)
        details = "".join(traceback.format_exception(broken.__cause__ or broken)[-8:])
    # Whatever else comes out of a run fails it too.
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
        events=world.events.ran,
        simulated_ms=world.events.now_us // 1000,
        crc=world.events.crc,
        counts=world.summary(),
        failure=failure,
        details=details,
    )


def shrink(result: Result, tell: Callable[[str], None]) -> Result:
    """Leave kinds of trouble out, and end earlier, while the same invariant fails."""
    best = result

    def attempt(steps: int, without: tuple[str, ...]) -> bool:
        nonlocal best
        again = run_seed(best.seed, steps, without)
        fails = again.invariant == result.invariant
        tell(f"{'fails' if fails else 'passes'}: {again.command}")
        if fails:
            best = again
        return fails

    for kind in result.options.troubles:
        attempt(best.steps, (*best.without, kind))
    if best.events < best.steps:
        attempt(best.events, best.without)  # nothing behind the failure matters
    low, high = 0, min(best.steps, best.events)
    while high - low > max(10, high // 50):
        middle = (low + high) // 2
        if attempt(middle, best.without):
            high = min(middle, best.events)
        else:
            low = middle
    return best
