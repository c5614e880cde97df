"""Checks what is durable by reading a simulated disk directly, bypassing the broker.

Only flushed directory entries and flushed bytes count, because only those are certain to survive a
power cut.
"""

import struct
from typing import NamedTuple

import msgspec

from ringlog.storage.journal.format import JOURNAL_NAME
from ringlog.storage.segments.segment import segment_base, segment_name
from ringlog.storage.state.raft_log import RAFT_LOG_NAME
from ringlog.storage.state.raft_state import RAFT_STATE_NAME, RaftState
from ringlog.storage.types import Offset
from ringlog.tools.simulator.disk.crash_images import SimulatedDirectoryNode, SimulatedFileNode
from ringlog.tools.simulator.disk.files import SimulatedDisk

_PREFIX = struct.Struct(">qi")
_FRAME_BYTES = 12
SEGMENT_SUFFIX = ".log"
_SKIPPED_BYTES = 17
"""The size of the batch fields that comparisons ignore: base offset, size, epoch and magic."""


class _Envelope(msgspec.Struct):
    body: RaftState


class _SegmentIndex(NamedTuple):
    file: SimulatedFileNode
    positions: dict[int, int]
    """The file position of each batch, by base offset."""


_states = msgspec.json.Decoder(_Envelope)


class DurableView:
    """Finds durable batches on the disks of a run, and caches their file positions."""

    def __init__(self) -> None:
        self._indexes: dict[int, _SegmentIndex] = {}

    def clear_cache(self) -> None:
        """Clear the cache, because a crash has replaced a disk with its crash image."""
        self._indexes.clear()

    def has_batch(self, disk: SimulatedDisk, partition: str, offset: int, content: bytes) -> bool:
        """Return True if a batch with this base offset and content is durable on the disk."""
        return self._in_segment(disk, partition, offset, content) or _in_journal(
            disk, offset, content
        )

    def _in_segment(self, disk: SimulatedDisk, partition: str, offset: int, content: bytes) -> bool:
        directory = _directory(disk, partition)
        if directory is None:
            return False
        found = _segment_of(directory, offset)
        if found is None:
            return False
        known = self._indexes.get(id(found))
        if known is None or known.file is not found:
            known = self._indexes[id(found)] = _SegmentIndex(found, {})
        if self._is_at(known, offset, content):
            return True
        _scan(known)
        return self._is_at(known, offset, content)

    @staticmethod
    def _is_at(known: _SegmentIndex, offset: int, content: bytes) -> bool:
        position = known.positions.get(offset)
        durable = known.file.durable
        if position is None or position + _FRAME_BYTES > len(durable):
            return False
        found, size_bytes = _PREFIX.unpack_from(durable, position)
        end = position + _FRAME_BYTES + size_bytes
        return bool(found == offset and durable[position + _SKIPPED_BYTES : end] == content)


def _in_journal(disk: SimulatedDisk, offset: int, content: bytes) -> bool:
    """Search the journal's bytes. Whether recovery finds the batch is checked after each crash."""
    journal = disk.durable_bytes(JOURNAL_NAME) or b""
    at = journal.find(content)
    while at >= 0 and _PREFIX.unpack_from(journal, at - _SKIPPED_BYTES)[0] != offset:
        at = journal.find(content, at + 1)
    return at >= 0


def has_control_entry(disk: SimulatedDisk, partition: str, record: bytes) -> bool:
    """Return True if the encoded control entry `record` is durable in `raft-log`."""
    directory = _directory(disk, partition)
    node = directory.durable.get(RAFT_LOG_NAME) if directory is not None else None
    return isinstance(node, SimulatedFileNode) and record in node.durable


def durable_state(disk: SimulatedDisk, partition: str) -> RaftState | None:
    """Return the partition's durable `raft-state`, or None if the file is not durable."""
    directory = _directory(disk, partition)
    node = directory.durable.get(RAFT_STATE_NAME) if directory is not None else None
    if not isinstance(node, SimulatedFileNode):
        return None
    # Read the second copy, because `corruption` only changes the first.
    return _states.decode(bytes(node.durable[len(node.durable) // 2 :])).body


def _directory(disk: SimulatedDisk, partition: str) -> SimulatedDirectoryNode | None:
    root = disk.root
    node = root.durable.get(partition) if isinstance(root, SimulatedDirectoryNode) else None
    return node if isinstance(node, SimulatedDirectoryNode) else None


def _segment_of(directory: SimulatedDirectoryNode, offset: int) -> SimulatedFileNode | None:
    """Return the durable segment file that would contain `offset`, if there is one."""
    highest = segment_name(Offset(offset))
    # Segments are created in name order, so the newest match is the right one.
    for name in reversed(directory.durable):
        if name <= highest and name[-4:] == SEGMENT_SUFFIX and segment_base(name) is not None:
            node = directory.durable[name]
            return node if isinstance(node, SimulatedFileNode) else None
    return None


def _scan(known: _SegmentIndex) -> None:
    """Rebuild the cached positions from the complete batches in the file."""
    durable, places, position = known.file.durable, known.positions, 0
    places.clear()
    while position + _FRAME_BYTES <= len(durable):
        offset, size_bytes = _PREFIX.unpack_from(durable, position)
        if size_bytes <= 0 or position + _FRAME_BYTES + size_bytes > len(durable):
            return
        places[offset] = position
        position += _FRAME_BYTES + size_bytes
