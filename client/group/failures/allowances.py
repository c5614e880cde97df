"""Count the failures since a consumer's last success, and limit their dead letters."""

import enum
import sys
from typing import NamedTuple

import msgspec

MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS
DAY_MS = 24 * HOUR_MS
JOB_HOUR_MS = 5 * MINUTE_MS
JOB_MS = 30_000
"""The limit for each of a job's other times."""


class Kind(enum.Enum):
    """The kinds of error that have an allowance."""

    OUTAGE = enum.auto()
    OTHER = enum.auto()
    INVALID_REQUEST = enum.auto()
    BAD_DATA = enum.auto()


class Allowance(NamedTuple):
    """How many dead letters are allowed while nothing succeeds, from when, and how often."""

    letters: int
    from_ms: int
    every_ms: int


ALLOWANCES = {
    Kind.OUTAGE: Allowance(10, HOUR_MS, HOUR_MS),
    Kind.OTHER: Allowance(100, 5 * MINUTE_MS, 10 * MINUTE_MS),
    Kind.INVALID_REQUEST: Allowance(1_000, 30_000, 10 * MINUTE_MS),
    Kind.BAD_DATA: Allowance(1_000, 0, 10 * MINUTE_MS),
}


def allowances_for(max_pause_ms: int | None, *, is_job: bool) -> dict[Kind, Allowance]:
    """Return the table with the times of a job, and those that `max_pause_ms` sets."""
    table = {}
    for kind, (letters, from_ms, every_ms) in ALLOWANCES.items():
        one = Allowance(letters, from_ms, every_ms)
        if is_job:
            job_ms = JOB_HOUR_MS if kind is Kind.OUTAGE else min(from_ms, JOB_MS)
            one = Allowance(letters, job_ms, JOB_MS)
        if max_pause_ms is not None and kind in {Kind.OUTAGE, Kind.OTHER}:
            one = Allowance(letters if is_job else sys.maxsize, max_pause_ms, one.every_ms)
        elif max_pause_ms is not None:
            one = one._replace(from_ms=min(one.from_ms, max_pause_ms))
        table[kind] = one
    return table


class Streak(msgspec.Struct):
    """The failures since the last success."""

    since_ms: int
    last_ms: int
    records: int = 0
    """How many records count as having failed in this streak."""
    dead: int = 0
    """How many of them are dead letters."""
    tested: int = 0
    """The value of `dead` at the latest record that had its whole backoff."""
    grants: int = 0
    """How many allowances an operator has granted."""
    used: dict[Kind, tuple[int, int]] = msgspec.field(default_factory=dict)
    """The number of each kind's latest allowance, and its dead letters. None carries over."""

    def number(self, allowance: Allowance, now_ms: int, last: int = sys.maxsize) -> int:
        """Return the number of the current allowance, from 0, or -1 before the first.

        Time alone grants none beyond `last`.
        """
        periods = (now_ms - self.since_ms - allowance.from_ms) // allowance.every_ms
        return min(max(-1, periods), last) + self.grants

    def left(self, kind: Kind, allowance: Allowance, number: int) -> int:
        """Return how many more dead letters the allowance with this number permits."""
        if number < 0:
            return 0
        latest, letters = self.used.get(kind, (number, 0))
        return allowance.letters - letters if latest == number else allowance.letters

    def add_dead_letter(self, kind: Kind, number: int) -> None:
        """Count a dead letter against the allowance with this number."""
        latest, letters = self.used.get(kind, (number, 0))
        self.used[kind] = number, letters + 1 if latest == number else 1
        self.dead += 1
