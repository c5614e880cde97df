"""Runs the Raft simulator on a range of seeds and prints the combined statistics.

    python -m ringlog.tools.simulator.long_run FIRST COUNT MS

Exits with status 1 at the first seed that violates an invariant.
"""

import sys
import time
from collections import Counter

from ringlog.tools.simulator.raft.world import run
from ringlog.tools.simulator.violation import Violation

REPORT_EVERY = 20


def main(first: int, count: int, ms: int) -> int:
    """Run `count` seeds from `first`, each with `ms` of faults, and return the exit status."""
    counts: Counter[str] = Counter()
    profiles: Counter[str] = Counter()
    events = messages = 0
    began_s = time.process_time()
    for seed in range(first, first + count):
        try:
            report = run(seed, ms)
        except Violation as error:
            print(f"seed {seed}, {ms} ms: {error}", flush=True)
            return 1
        counts.update(report.counts)
        profiles[report.profile] += 1
        events, messages = events + report.events, messages + report.messages
        if (seed - first + 1) % REPORT_EVERY == 0 or seed == first + count - 1:
            took_s = time.process_time() - began_s
            print(
                f"seeds {first} to {seed}: {events:,} events, {messages / events:.0%} messages, "
                f"{events / took_s:,.0f} events/s of processor time",
                flush=True,
            )
    print(dict(profiles.most_common()))
    print(dict(sorted(counts.items())))
    return 0


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:4])))
