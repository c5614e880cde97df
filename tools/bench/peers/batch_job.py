"""The batch function that `ringlog bench peers` runs in `ringlog worker`, and in Kafka's loop.

A worker prints the fields of its `BatchTally` when it exits.
"""

import atexit
import sys
import time
from typing import Any


class BatchTally:
    """Adds up a field of all values, and times the calls from the first to the last."""

    def __init__(self) -> None:
        self.count = 0
        self.total = 0
        self.seconds = 0.0
        self._began_s = 0.0

    def add(self, values: list[dict[str, Any]]) -> None:
        """Handle one batch."""
        self._began_s = self._began_s or time.perf_counter()
        self.total += sum([value["id"] for value in values])
        self.count += len(values)
        self.seconds = time.perf_counter() - self._began_s


_tally = BatchTally()


def add(values: list[dict[str, Any]]) -> None:
    """Handle one batch of a worker."""
    if not _tally.count:
        atexit.register(_print_tally)
    _tally.add(values)


def _print_tally() -> None:
    sys.stdout.write(f"{_tally.count} {_tally.total} {_tally.seconds}\n")
