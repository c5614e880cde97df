"""Runs the sequence of one seed.

As a command: `python -m tests.property.combined.sequence FIRST_SEED COUNT [standby | backup]`.
"""

import logging
import sys
import tempfile
import traceback
from contextlib import contextmanager
from pathlib import Path
from random import Random

from tests.property.combined import backup, open_transactions, standby, steps
from tests.property.combined.system import System

LENGTH = 9
_IN_MEMORY = "/dev/shm" if Path("/dev/shm").is_dir() else None


@contextmanager
def _single_run(folder, rng):
    system = System(folder)
    try:
        yield steps.Run(system, rng)
    finally:
        system.stop()


_VARIANTS = {
    "": (steps, _single_run),
    "standby": (standby, standby.pair_run),
    "backup": (backup, backup.backup_run),
}


def run_sequence(seed, variant=""):
    """Run one sequence. An error gets a note with the seed and the steps so far."""
    rng = Random(seed)
    kind, start = _VARIANTS[variant]
    drawn = rng.choices(list(kind.STEPS), list(kind.STEPS.values()), k=LENGTH)
    with (
        tempfile.TemporaryDirectory(prefix="ringlog-", dir=_IN_MEMORY) as folder,
        start(Path(folder), rng) as run,
    ):
        try:
            for step in (steps.create_topic, steps.produce, *drawn, kind.finish):
                open_transactions.take_step(run, step)
        except BaseException as error:
            command = f"python -m {__spec__.name} {seed} 1 {variant}"
            error.add_note("\n  ".join([command, *run.notes]))
            raise


def main(first_seed, count, variant=""):
    """Run sequences, print each failure, and return the number of failures."""
    failures = 0
    for seed in range(first_seed, first_seed + count):
        try:
            run_sequence(seed, variant)
        except Exception:  # noqa: BLE001  the other seeds still run
            traceback.print_exc(limit=-3)
            failures += 1
    print(f"{failures} of {count} sequences failed")  # noqa: T201  a command
    return failures


if __name__ == "__main__":
    logging.disable()
    sys.exit(bool(main(*map(int, sys.argv[1:3]), *sys.argv[3:])))
