"""Fitting the journal of a file copy to segments that were copied before it.

A program that copies a running broker takes the files in any order. If a partition ran a write job
after its segment was copied, its later entries would leave a hole in that segment.
"""

from contextlib import closing, suppress

from ringlog.storage.errors import AccessRefused, FileMissing, ReadFailed
from ringlog.storage.fs.interface import Directory
from ringlog.storage.journal.format import Entry
from ringlog.storage.segments.segment import segment_name
from ringlog.storage.state.durable_marks import Mark
from ringlog.storage.types import Offset


def count_before_hole(directory: Directory, entries: list[Entry]) -> int:
    """Return how many of a partition's entries continue its segments."""
    ends: dict[Offset, int] = {}
    for count, entry in enumerate(entries):
        base = entry.segment_base
        if base not in ends:
            ends[base] = _segment_bytes(directory, base)
        if entry.position > ends[base]:
            return count
        ends[base] = max(ends[base], entry.position + entry.size_bytes)
    return len(entries)


def bytes_past_mark(directory: Directory, mark: Mark) -> int:
    """Return how much longer the mark's segment is than the mark says. Negative means damage."""
    return _segment_bytes(directory, mark.segment_base) - mark.position_bytes


def _segment_bytes(directory: Directory, base: Offset) -> int:
    """Return a segment's size, or -1 if it cannot be opened."""
    name = segment_name(base)
    with suppress(AccessRefused, FileMissing, ReadFailed), closing(directory.open(name)) as file:
        return file.size_bytes()
    return -1
