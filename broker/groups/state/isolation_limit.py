"""Limits how long the search for a poison record withholds records from a shared group's member.

A member needs empty hands to take an isolation batch, and gets nothing else until it has finished
the batch. Either may take hours, and so may a long series of batches. Therefore:

- Once a member has been kept waiting for `LIMIT_MS`, its leases become *overdue*. It keeps them,
  but is served as if it had none. `poison_isolation` says what a crash then costs.
- Once a member has had only batches for `LIMIT_MS`, ordinary records go first for as long.

Only a new request makes leases overdue, because it shows that the member has survived them so far.
A waiting request may be that of a member whose crash has not been noticed yet.

Times are monotonic ms. Nothing is persisted, so the limits start again at a new coordinator.
"""

from collections.abc import Collection
from dataclasses import dataclass

LIMIT_MS = 5_000


@dataclass
class _Times:
    waits_until_ms: int | None = None
    batches_until_ms: int | None = None
    break_until_ms: int = 0


class IsolationLimit:
    """Tracks for each member how long isolation has held it up."""

    def __init__(self) -> None:
        self._members: dict[str, _Times] = {}

    def prune(self, members: Collection[str]) -> None:
        """Drop the state of departed members once there are more entries than members."""
        if len(self._members) > len(members):
            self._members = {name: one for name, one in self._members.items() if name in members}

    def start_wait(self, member_id: str, now_ms: int) -> int:
        """Note that a member is held up, unless it already was. Return when that must end."""
        times = self._members.setdefault(member_id, _Times())
        if times.waits_until_ms is None:
            times.waits_until_ms = now_ms + LIMIT_MS
        return times.waits_until_ms

    def end_wait(self, member_id: str) -> None:
        """Note that a member is not held up."""
        if (times := self._members.get(member_id)) is not None:
            times.waits_until_ms = None

    def note_batch(self, member_id: str, now_ms: int) -> None:
        """Note that a member got an isolation batch."""
        times = self._members.setdefault(member_id, _Times())
        times.waits_until_ms = now_ms + LIMIT_MS
        times.break_until_ms = 0
        if times.batches_until_ms is None:
            times.batches_until_ms = now_ms + LIMIT_MS

    def takes_break(self, member_id: str, now_ms: int) -> bool:
        """Start a break if one is due, and return True while ordinary records go first."""
        if (times := self._members.get(member_id)) is None:
            return False
        if times.batches_until_ms is not None and now_ms >= times.batches_until_ms:
            times.batches_until_ms = None
            times.break_until_ms = now_ms + LIMIT_MS
        return now_ms < times.break_until_ms
