"""How far a replica has compacted its log. This is stored in `start-state`.

The leader chooses `target` and `horizon`, and each replica rewrites its own segments. Replicas with
the same `clean` and `purged` offsets hold the same records, although their files may differ.

- purged <= horizon <= clean <= target. All four may exceed the log end while a replica is filled.
- The leader raises `horizon` only to an offset that every member has reported as `clean`. No member
  then holds a value that a tombstone below the horizon has deleted.

See "Compacted logs" in docs/internals/replication.md.
"""

from itertools import pairwise
from typing import Final

import msgspec
from msgspec.structs import replace

from ringlog.storage.types import Offset

MAX_TOMBSTONE_TIMES: Final = 64


class CompactionState(msgspec.Struct, frozen=True):
    """The compaction progress of one replica."""

    target: Offset = Offset(0)
    """The offset up to which the log is to be compacted. All records below it are committed."""
    clean: Offset = Offset(0)
    """The offset below which the log holds at most one record for each key."""
    horizon: Offset = Offset(0)
    """The offset below which tombstones may be missing."""
    purged: Offset = Offset(0)
    """The offset below which this replica has removed all tombstones."""
    tombstone_times: tuple[tuple[Offset, int], ...] = ()
    """(offset, time in ms) of each pass that found new tombstones below that offset, in order."""
    undecodable: tuple[Offset, Offset] | None = None
    """The range from the first to the last batch that the latest pass could not decode."""

    @classmethod
    def for_copy(cls, horizon: Offset) -> CompactionState:
        """Return the state of an empty replica that is filled by a leader with this horizon."""
        return cls(target=horizon, clean=horizon, horizon=horizon)

    @property
    def is_due(self) -> bool:
        """True if the replica has records or tombstones to remove."""
        return self.clean < self.target or self.purged < self.horizon

    def advanced(self, target: Offset, horizon: Offset) -> CompactionState:
        """Return the state with a raised target, and a raised horizon if the log is that clean."""
        horizon = horizon if self.horizon < horizon <= self.clean else self.horizon
        return replace(self, target=max(self.target, target), horizon=horizon)

    def after_pass(
        self,
        clean: Offset,
        purged: Offset,
        *,
        found_tombstones: bool,
        undecodable: tuple[Offset, Offset] | None,
        now_ms: int,
    ) -> CompactionState:
        """Return the state after a pass that compacted up to `clean`."""
        times = [one for one in self.tombstone_times if one[0] > self.horizon]
        if found_tombstones:
            times.append((clean, now_ms))
        if len(times) > MAX_TOMBSTONE_TIMES:
            # The tombstones of the dropped entry expire with the next one, so never too early.
            times.remove(min(pairwise(times), key=lambda pair: pair[1][1] - pair[0][1])[0])
        return replace(
            self, clean=clean, purged=purged, tombstone_times=tuple(times), undecodable=undecodable
        )

    def cancelled(self) -> CompactionState:
        """Return the state without the compaction that is due. A running pass then ends."""
        return replace(self, target=self.clean)

    def expired_below(self, time_ms: int, limit: Offset) -> Offset:
        """Return the horizon, at most `limit`, that covers tombstones compacted by `time_ms`."""
        horizon = self.horizon
        for offset, compacted_ms in self.tombstone_times:
            if offset > self.horizon:
                if compacted_ms > time_ms or offset > limit:
                    break
                horizon = offset
        return horizon

    def can_repair(self, other_clean: int, offset: int) -> bool:
        """Return True if a replica that is compacted up to `other_clean` may copy from `offset`.

        It must not get records that it has removed, nor miss tombstones that it has not applied.
        """
        has_removed_enough = other_clean <= max(self.clean, offset)
        return has_removed_enough and self.horizon <= max(other_clean, offset)

    def capped(self, end: Offset) -> CompactionState:
        """Return the state with no offset above `end`, for a log that has lost its newer part."""
        return CompactionState(
            min(self.target, end),
            min(self.clean, end),
            min(self.horizon, end),
            min(self.purged, end),
            tuple((min(offset, end), time_ms) for offset, time_ms in self.tombstone_times),
            self.undecodable,
        )
