"""Finds the offsets that damage has taken from a topic's backup. This module does no I/O.

The packs of a topic cover each partition from its start to its end without holes, because offsets
that have no record are covered by empty batches. Whatever the intact extents leave out is therefore
exactly what the damaged ones held, even if nothing is left of their pack.
"""

from collections.abc import Sequence
from typing import NamedTuple

from ringlog.archive.formats import TopicBackup, time_of
from ringlog.archive.packs import Extent, Pack
from ringlog.storage.errors import DamagedState
from ringlog.storage.records.batch import read_header


class Missing(NamedTuple):
    """The offsets from `begin` up to `end`, which is not one of them."""

    topic: str
    partition: int
    begin: int
    end: int
    times: tuple[str, str] | None = None
    """The time range of the damaged extent that held them, if that is known."""

    def __str__(self) -> str:
        text = f"{self.topic}-{self.partition} lacks the offsets {self.begin} to {self.end - 1}"
        return f"{text}, from between {' and '.join(self.times)}" if self.times else text


class Coverage:
    """Follows the packs of one topic in order."""

    def __init__(self, saved: TopicBackup, name: str, restored: Sequence[int] = ()) -> None:
        """`restored` has the offset of each partition below which nothing is needed any more."""
        self.damage: list[DamagedState] = []
        self._name = name
        self._ends = saved.ends
        self._covered = [one.start for one in saved.done.partitions] if saved.done else []
        for number, offset in enumerate(restored):
            self._covered[number] = max(self._covered[number], offset)
        self._damaged_extents: list[Extent] = []

    def add(self, pack: Pack) -> list[Missing]:
        """Take the next pack, and return the ranges that are missing before its extents."""
        if pack.damage is not None:
            self.damage.append(pack.damage)
            self._damaged_extents += pack.damaged_extents
        found = []
        for extent, data in pack.parts:
            found += self._hole_before(extent.partition, read_header(data).base_offset)
            self._covered[extent.partition] = max(self._covered[extent.partition], extent.end)
        return found

    def finish(self) -> list[Missing]:
        """Return the ranges that are missing at the ends of the partitions."""
        return [one for n, end in enumerate(self._ends) for one in self._hole_before(n, end)]

    def _hole_before(self, partition: int, end: int) -> list[Missing]:
        begin = self._covered[partition]
        if begin >= end or not self.damage:
            return []
        times = None
        for one in self._damaged_extents:
            if one.partition == partition and one.begin <= begin and end <= one.end:
                times = _times_of(one)
        return [Missing(self._name, partition, begin, end, times)]


def _times_of(extent: Extent) -> tuple[str, str] | None:
    try:
        return (time_of(extent.first_ms), time_of(extent.last_ms)) if extent.first_ms >= 0 else None
    except ValueError, OverflowError, OSError:  # producers may choose any timestamp
        return None
