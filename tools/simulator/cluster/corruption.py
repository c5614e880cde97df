"""Flips bits in the flushed data of a partition on a simulated disk.

Only bytes below a flushed durable mark, or before the last frame of the journal, are changed, so
recovery must treat the result as corruption and not as a torn tail.
In `raft-state`, only the first of the two copies is changed.
"""

import random

from ringlog.storage.errors import StorageError
from ringlog.storage.journal.format import JOURNAL_NAME
from ringlog.storage.segments.segment import segment_base
from ringlog.storage.state.durable_marks import DurableMarks, Mark
from ringlog.storage.state.partition_identity import load_partition_identity
from ringlog.storage.state.raft_log import RAFT_LOG_NAME
from ringlog.storage.state.raft_state import RAFT_STATE_NAME
from ringlog.tools.simulator.disk.crash_images import (
    CrashMode,
    SimulatedDirectoryNode,
    SimulatedFileNode,
)
from ringlog.tools.simulator.disk.files import SimulatedDisk
from ringlog.tools.simulator.disk.journal_view import flip_journaled

_FIRST_ENTRY_BYTES = 30


def flip(disk: SimulatedDisk, partition: str, rng: random.Random) -> str:
    """Flip a random bit in a partition's files. Return the file name, or "" if none qualifies."""
    mark = _mark(disk, partition)
    root = disk.root
    if mark is None or not isinstance(root, SimulatedDirectoryNode):
        return ""
    directory = root.durable.get(partition)
    if not isinstance(directory, SimulatedDirectoryNode) or directory is not root.entries.get(
        partition
    ):
        return ""
    if JOURNAL_NAME in root.durable and rng.random() < 0.5 and flip_journaled(disk, partition, rng):
        return JOURNAL_NAME
    places = _targets(directory, mark)
    if not places:
        return ""
    name, size_bytes = rng.choice(places)
    position = rng.randrange(size_bytes)
    node = directory.durable[name]
    assert isinstance(node, SimulatedFileNode)
    byte = node.durable[position] ^ (1 << rng.randrange(8))
    disk.damage(f"{partition}/{name}", position, bytes([byte]))
    return name


def _targets(directory: SimulatedDirectoryNode, mark: Mark) -> list[tuple[str, int]]:
    """Return the files that may be corrupted, each with the length of its eligible prefix."""
    places: list[tuple[str, int]] = []
    for name, node in sorted(directory.durable.items()):
        if not isinstance(node, SimulatedFileNode) or directory.entries.get(name) is not node:
            continue
        size_bytes, base = len(node.durable), segment_base(name)
        if base is not None:
            if base > mark.segment_base:
                continue
            if base == mark.segment_base:
                size_bytes = min(size_bytes, mark.position_bytes)
        elif name == RAFT_LOG_NAME:
            size_bytes = min(size_bytes, _FIRST_ENTRY_BYTES) if mark.position.own else 0
        elif name == RAFT_STATE_NAME:
            size_bytes //= 2
        else:
            continue
        if size_bytes > 0:
            places.append((name, size_bytes))
    return places


def _mark(disk: SimulatedDisk, partition: str) -> Mark | None:
    """Return the partition's durable mark that is certain to survive a power cut."""
    image = disk.image(random.Random(0), CrashMode.LOSE_ALL)  # noqa: S311  LOSE_ALL does not use it
    try:
        root = image.directory()
        identity = load_partition_identity(root.subdirectory(partition))
        return DurableMarks.open(root).get(identity.mark_key)
    except StorageError:
        return None
