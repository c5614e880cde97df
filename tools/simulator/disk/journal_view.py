"""Reads and corrupts the flushed journal of a simulated disk, without making a disk call."""

import random

from ringlog.storage.journal.format import JOURNAL_NAME
from ringlog.storage.journal.replay import needed_entries
from ringlog.storage.journal.scan import FoundEntry, scan_copy, scan_journal
from ringlog.storage.segments.segment import read_whole, segment_name
from ringlog.storage.state.durable_marks import DURABLE_MARKS_NAME, DurableMarks
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import SimulatedDisk


def durable_entries(disk: SimulatedDisk, partition: str) -> list[FoundEntry]:
    """Return the journal entries of a partition that would be replayed after a power cut."""
    journal = disk.durable_bytes(JOURNAL_NAME)
    if journal is None:
        return []
    scan, marks = scan_copy(journal, disk.durable_bytes(DURABLE_MARKS_NAME) or b"", JOURNAL_NAME)
    own = (found for found in scan.entries if found.entry.directory == partition)
    return [found for entries in needed_entries(own, marks).values() for found in entries]


def flip_journaled(disk: SimulatedDisk, partition: str, rng: random.Random) -> bool:
    """Flip a bit in batches that only the journal has. Return False if there are none."""
    durable = [found for found in durable_entries(disk, partition) if found.is_confirmed]
    if not durable:
        return False
    found = rng.choice(durable)
    entry = found.entry
    # After a kill, the unflushed marks and segments count too.
    root = disk.image(rng, CrashMode.KILL).directory()
    marks = DurableMarks.open(root)
    scan = scan_journal(root, marks)
    segment = read_whole(root.subdirectory(partition), segment_name(entry.segment_base))
    if scan is None or found not in needed_entries(scan.entries, marks).get(entry.key, ()):
        return False
    if found.batches is None or segment is None or len(segment) > entry.position:
        return False
    at = rng.randrange(entry.size_bytes)
    flipped = found.batches[at] ^ (1 << rng.randrange(8))
    disk.damage(JOURNAL_NAME, found.journal_position + at, bytes([flipped]))
    return True
