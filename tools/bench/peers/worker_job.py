"""The functions that `ringlog bench peers` runs in `ringlog worker`, and in Kafka's loop.

A worker gets a method of `tally`, and prints the tally's fields when it exits.
"""

import atexit
import dataclasses
import os
import sys
import time
from typing import Any

EXPECTED_VARIABLE = "BENCH_RECORDS"
"""The environment variable that tells a worker's function which call is the last."""


@dataclasses.dataclass
class Event:
    """An event of `records.as_events`."""

    id: int
    host: str
    level: str
    took: float
    ok: bool
    tags: list[str]
    line: str


class CallTally:
    """Adds up a field of all values, and times the calls from the first to the last."""

    def __init__(self, expected: int) -> None:
        self.left = expected
        self.total = 0
        self.seconds = 0.0
        self._began_s = 0.0

    def add_dict(self, value: dict[str, Any]) -> None:
        """Handle one dict."""
        self._began_s = self._began_s or time.perf_counter()
        self.total += value["id"]
        self.left -= 1
        if not self.left:
            self._finish()

    def add_dataclass(self, value: Event) -> None:
        """Handle one dataclass."""
        self._began_s = self._began_s or time.perf_counter()
        self.total += value.id
        self.left -= 1
        if not self.left:
            self._finish()

    def add_dicts(self, values: list[dict[str, Any]]) -> None:
        """Handle a batch of dicts."""
        self._began_s = self._began_s or time.perf_counter()
        self.total += sum([value["id"] for value in values])
        self.left -= len(values)
        if not self.left:
            self._finish()

    def add_dataclasses(self, values: list[Event]) -> None:
        """Handle a batch of dataclasses."""
        self._began_s = self._began_s or time.perf_counter()
        self.total += sum([value.id for value in values])
        self.left -= len(values)
        if not self.left:
            self._finish()

    def _finish(self) -> None:
        self.seconds = time.perf_counter() - self._began_s


if EXPECTED_VARIABLE in os.environ:
    tally = CallTally(int(os.environ[EXPECTED_VARIABLE]))
    atexit.register(lambda: sys.stdout.write(f"{tally.left} {tally.total} {tally.seconds}\n"))
