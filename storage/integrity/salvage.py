"""Rewriting damaged segments so that only their damaged batches are lost.

After a bad batch, the file is searched for the next valid one, so neither the bad batch's header
nor the index has to be intact. The offsets in between get an empty batch that is marked as lost,
and every other record keeps its offset.

- A batch is kept only if it passes its CRC and has the leader epoch that `raft-log` gives it.
- A base offset is outside the CRC, so it must agree with the batch before or after it.
- A record's value can itself contain a valid batch. The search therefore first tries to establish
  where the bad batch ends. If two runs of batches claim the same offsets, the larger one is kept.
- Nothing is kept from a file that fails its whole-file CRC for other reasons than bad batches.
- A bad batch above the durable mark in the last segment is a torn tail, and still ends the log.
"""

import re
import struct
from collections.abc import Iterator
from contextlib import closing, suppress
from itertools import pairwise
from typing import Final, NamedTuple

from ringlog.storage.fs.interface import File
from ringlog.storage.integrity.findings import PartitionReport, Severity
from ringlog.storage.records.batch import HEADER_SIZE, MAGIC
from ringlog.storage.records.gaps import MAX_GAP
from ringlog.storage.segments.checksum import crc_of
from ringlog.storage.segments.rewrite import RewrittenSegment, SegmentWriter
from ringlog.storage.segments.scan import SCAN_READ_BYTES, BrokenChain, scan_batches
from ringlog.storage.segments.segment import PartitionFiles, load_seal, segment_base, segment_name
from ringlog.storage.state.raft_log import RaftLog
from ringlog.storage.types import Offset

_EPOCH_POSITION: Final = 12
"""The position in a batch of the leader epoch, which the magic byte follows."""
_EXTENT: Final = struct.Struct(">8xi5xI2xi")
"""The length, CRC and last offset delta in a batch header."""
_LENGTH_END: Final = 12
_CRC_END: Final = 21


class Run(NamedTuple):
    """Consecutive valid batches: bytes [`begin`, `end`) with offsets [`first`, `next_offset`)."""

    begin: int
    end: int
    first: Offset
    next_offset: Offset


class Rewrite(NamedTuple):
    """The replacement of one damaged or missing segment, which covers [`base`, `end`)."""

    base: Offset
    end: Offset
    size_bytes: int
    """The size of the old file."""
    runs: tuple[Run, ...]
    """The batches to keep."""

    @property
    def lost(self) -> list[tuple[int, int]]:
        """The offset ranges that are lost."""
        return _between(self.base, [(run.first, run.next_offset) for run in self.runs], self.end)

    @property
    def dropped(self) -> list[tuple[int, int]]:
        """The byte ranges of the old file that are not kept."""
        return _between(0, [(run.begin, run.end) for run in self.runs], self.size_bytes)


def _between(start: int, kept: list[tuple[int, int]], end: int) -> list[tuple[int, int]]:
    edges = [start, *(edge for one in kept for edge in one), end]
    return [(low, high) for low, high in zip(edges[::2], edges[1::2], strict=True) if low < high]


def plan_rewrites(
    files: PartitionFiles, raft_log: RaftLog, report: PartitionReport
) -> tuple[Rewrite, ...]:
    """Return the rewrites that remove the damage in the segments. The report must have a mark."""
    mark, first_base = report.mark, raft_log.base.offset
    assert mark is not None
    found = (segment_base(name) for name in files.directory.names())
    present = {base for base in found if base is not None and base >= first_base}
    bases = sorted({first_base, mark.segment_base, *present})
    damage = [one for one in report.findings if one.severity is Severity.DAMAGE]
    rewrites = []
    for base, next_base in zip(bases, [*bases[1:], None], strict=True):
        end = max(base, mark.position.offset) if next_base is None else next_base
        if not any(
            one.path == segment_name(base) or max(base, one.first_offset) < min(end, one.end_offset)
            for one in damage
        ):
            continue
        size_bytes, runs = 0, list[Run]()
        if base in present:
            with closing(files.directory.open(segment_name(base))) as file:
                size_bytes = file.size_bytes()
                if base not in report.foreign:
                    runs = _Search(file, raft_log, base, end, is_last=next_base is None).runs()
        end = max([end, *(run.next_offset for run in runs)])
        if base < end:
            rewrites.append(Rewrite(base, end, size_bytes, tuple(runs)))
    return tuple(rewrites)


def write_segment(
    files: PartitionFiles, raft_log: RaftLog, rewrite: Rewrite, now_ms: int
) -> RewrittenSegment:
    """Write and flush the new segment, without installing it. Raises DiskFull or LogDirFailed."""
    seal, writer = load_seal(files, rewrite.base), SegmentWriter(files, rewrite.base, "repair")

    def lose_until(end: Offset) -> None:
        # No batch may span a control entry.
        start = writer.next_offset
        entries = (entry.offset for entry in raft_log.entries if start < entry.offset < end)
        for first, last in pairwise(sorted({*range(start, end, MAX_GAP), *entries, end})):
            writer.add_gap(Offset(last), raft_log.epoch_at(Offset(first)), lost=True)

    try:
        for run in rewrite.runs:
            lose_until(run.first)
            with closing(files.directory.open(segment_name(rewrite.base))) as file:
                for header, _position, data in scan_batches(
                    file,
                    begin=run.begin,
                    end=run.end,
                    first_offset=run.first,
                    epoch_at=raft_log.epoch_at,
                ):
                    writer.add(data, header)
        lose_until(rewrite.end)
        return writer.finish(now_ms if seal is None else seal.rolled_ms)
    except Exception:
        writer.discard()
        raise


class _Search:
    """Finds the valid batches in one segment file."""

    def __init__(
        self, file: File, raft_log: RaftLog, base: Offset, end: Offset, *, is_last: bool
    ) -> None:
        """`end` is the next segment's base offset or, with `is_last`, the durable mark's offset."""
        self._file, self._size_bytes = file, file.size_bytes()
        self._epoch_at = raft_log.epoch_at
        self._base, self._end, self._is_last = base, end, is_last
        terms = (entry.term for entry in raft_log.entries if base < entry.offset <= end)
        tails = (
            term.to_bytes(4, signed=True) + bytes([MAGIC])
            for term in {raft_log.epoch_at(base), *terms}
        )
        self._epoch_and_magic = re.compile(b"|".join(map(re.escape, tails)))

    def runs(self) -> list[Run]:
        """Return the runs of valid batches, in ascending order of position and offset."""
        first = self._run_at(0, self._base)
        last = first if first and first.first == self._base else Run(0, 0, self._base, self._base)
        runs = [last]
        while runs[-1].next_offset < self._end and (found := self._run_after(last)) is not None:
            last = found
            rivals = [run for run in runs if run.next_offset > found.first]
            is_larger = found.end - found.begin > sum(run.end - run.begin for run in rivals)
            if is_larger and runs[0] not in rivals:
                runs[len(runs) - len(rivals) :] = [found]
        return [run for run in runs if run.begin < run.end]

    def _run_after(self, before: Run) -> Run | None:
        """Return the next run after the bad batch that follows `before`."""
        position = before.end
        head = self._file.pread(HEADER_SIZE, position)
        if len(head) < HEADER_SIZE:
            return None
        length, stored_crc, delta = _EXTENT.unpack_from(head)
        declared_end, next_offset = position + _LENGTH_END + length, before.next_offset + delta + 1
        declared = self._run_at(declared_end, next_offset) if length > 0 else None
        if declared is not None and declared.first == next_offset:
            return declared
        # If only the length is wrong, the batch's CRC shows where it ends.
        if before.next_offset < next_offset <= self._end:
            prefix = re.compile(re.escape(next_offset.to_bytes(8)))
            crc, done = 0, position + _CRC_END
            for end in self._positions(prefix, position + HEADER_SIZE):
                crc, done = crc_of(self._file, end, crc, done), end
                if crc == stored_crc:
                    return self._run_at(end, next_offset) or self._first_run(end)
        if declared is None and declared_end == self._size_bytes:
            return None
        return declared or self._first_run(position + 1)

    def _first_run(self, start: int) -> Run | None:
        ends = self._positions(self._epoch_and_magic, start + _EPOCH_POSITION)
        return next(filter(None, (self._run_at(at - _EPOCH_POSITION) for at in ends)), None)

    def _positions(self, pattern: re.Pattern[bytes], start: int) -> Iterator[int]:
        """Yield the position of each match from `start` on, and then the end of the file."""
        for begin in range(start, self._size_bytes, SCAN_READ_BYTES):
            data, at = self._file.pread(SCAN_READ_BYTES + HEADER_SIZE, begin), 0
            while (match := pattern.search(data, at)) and match.start() < SCAN_READ_BYTES:
                yield begin + match.start()
                at = match.start() + 1
        yield self._size_bytes

    def _run_at(self, position: int, expected: int | None = None) -> Run | None:
        """Return the run that starts at this byte, if any. `expected` is its likely offset."""
        first = self._offset_at(position)
        if not self._base <= first <= self._end:
            return None
        end, next_offset, count = position, first, 0
        with suppress(BrokenChain):
            for header, at, _data in scan_batches(
                self._file,
                begin=position,
                end=self._size_bytes,
                first_offset=first,
                epoch_at=self._epoch_at,
            ):
                if header.next_offset > self._end and not self._is_last:
                    break
                end, next_offset, count = at + header.size_bytes, header.next_offset, count + 1
        is_confirmed = first == expected or next_offset in {self._end, self._offset_at(end)}
        return Run(position, end, first, next_offset) if count + is_confirmed > 1 else None

    def _offset_at(self, position: int) -> Offset:
        return Offset(int.from_bytes(self._file.pread(8, min(position, self._size_bytes))))
