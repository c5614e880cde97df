"""Runs the Raft simulator until 10,000 random seeds in a row have passed, which takes CPU hours.

    python -m tests.simulation.fresh_seeds

Each result is appended to a file, so the run continues after an interruption, and several processes
can share the work. A failure restarts the count, and so does a change to the log or to Raft. A seed
that has failed is tried first from then on.
"""

import hashlib
import logging
import os
import random
import sys
from pathlib import Path

from ringlog.tools.simulator.raft.world import run
from ringlog.tools.simulator.violation import Violation

ROOT = Path(__file__).resolve().parents[2]
SOURCES = ("replication/*.py", "storage/**/*.py", "broker/replicas/journal.py")
WANTED = 10_000
FAULT_MS = 60_000


def results_file():
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return cache / "ringlog" / "raft-seeds"


def source_digest():
    files = sorted(file for pattern in SOURCES for file in ROOT.glob(pattern))
    return hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()[:12]


def read_results(path, digest):
    """Return the seeds that this code has passed since the last failure, and all that failed."""
    passed, failed = set(), set()
    for code, seed, outcome in map(str.split, path.read_text().splitlines()):
        if outcome == "failed":
            passed.clear()
            failed.add(int(seed))
        elif code == digest:
            passed.add(int(seed))
    return passed, failed


def run_fresh_seeds(path, wanted=WANTED, fault_ms=FAULT_MS):
    """Return how many seeds this call ran, or raise Violation."""
    path.parent.mkdir(parents=True, exist_ok=True)
    digest, count = source_digest(), 0
    with path.open("a", buffering=1) as results:
        while True:
            passed, failed = read_results(path, digest)
            if len(passed - failed) >= wanted:
                return count
            seed = min(failed - passed, default=random.SystemRandom().randrange(10**9))
            try:
                run(seed, fault_ms)
            except Violation as error:
                results.write(f"{digest} {seed} failed\n")
                error.add_note(f"python -m ringlog.tools.simulator.long_run {seed} 1 {fault_ms}")
                raise
            results.write(f"{digest} {seed} passed\n")
            count += 1


if __name__ == "__main__":
    logging.disable()
    done = len(read_results(results_file(), source_digest())[0]) if results_file().exists() else 0
    sys.stderr.write(f"{done} of {WANTED} seeds have passed; see {results_file()}\n")
    run_fresh_seeds(results_file())
