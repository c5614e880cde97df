"""Writing a segment that atomically replaces one or more consecutive closed segments.

The new segment covers exactly the offsets of the old ones. It is installed in these steps, where
NAME is `<base offset>.<purpose>`:

1. Write and flush `NAME-log` and `NAME-seal`.
2. Rename `NAME-seal` to `NAME-swap` and flush the directory. This is the commit point.
3. Rename `NAME-log` over the first old segment, and remove the other old files.
4. Rename `NAME-swap` to the segment's seal and flush the directory.

After a crash, `finish_rewrites` completes a committed rewrite and removes the files of any other.
The caller must first move the log to format 2, and the durable mark into a later segment.
"""

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from ringlog.storage.fs.interface import Directory
from ringlog.storage.records.batch import BatchHeader, read_header
from ringlog.storage.records.gaps import MAX_GAP, gap_batch
from ringlog.storage.segments.checksum import ExpectedBytes
from ringlog.storage.segments.index import SparseIndex
from ringlog.storage.segments.seal import Seal, decode_seal, encode_seal
from ringlog.storage.segments.segment import (
    LOG_SUFFIX,
    SEAL_SUFFIX,
    SEGMENT_SUFFIXES,
    PartitionFiles,
    Segment,
    read_cache,
    save_index,
    segment_name,
    write_whole,
)
from ringlog.storage.types import Buffer, Offset

_LOG: Final = "-log"
_SEAL: Final = "-seal"
_SWAP: Final = "-swap"
_TEMPORARY: Final = re.compile(r"\d{20}\.[a-z]+(-log|-seal|-swap)")
_WRITE_BYTES: Final = 1 << 18
_FLUSH_BYTES: Final = 1 << 22
"""Amount written between flushes. One large flush would delay those of the active segments."""


class RewrittenSegment(NamedTuple):
    """A flushed segment that has not replaced the old ones yet. It can already be read."""

    segment: Segment
    files: PartitionFiles
    name: str

    def install(self, old_bases: Sequence[Offset] = ()) -> None:
        """Durably replace the old segments' files. May be repeated after DiskFull.

        Without `old_bases`, those files are found by listing the whole directory.
        """
        directory = self.files.directory
        if directory.exists(self.name + _SEAL):
            directory.rename(self.name + _SEAL, self.name + _SWAP)
            directory.sync()
        old = [segment_name(base, suffix) for base in old_bases for suffix in SEGMENT_SUFFIXES]
        _finish(self.files, self.name, sorted(old) or directory.names())
        save_index(self.files, self.segment)

    def discard(self) -> None:
        """Remove the new files instead of installing them."""
        self.segment.close()
        for suffix in (_LOG, _SEAL):
            self.files.directory.unlink(self.name + suffix)


class _Gap(NamedTuple):
    end: Offset
    leader_epoch: int
    lost: bool


class SegmentWriter:
    """Writes the batches of a new segment in offset order. Must run on a worker.

    Every method may raise DiskFull or LogDirFailed.
    """

    def __init__(self, files: PartitionFiles, base_offset: Offset, purpose: str) -> None:
        """`purpose` is a lower-case word that keeps concurrent writers' file names apart."""
        self._files = files
        self._name = segment_name(base_offset, f".{purpose}")
        self._file = files.directory.open(self._name + _LOG, create=True)
        self._file.truncate(0)
        index = SparseIndex(base_offset, files.index_interval_bytes)
        self._segment = Segment(base_offset, created_ms=0, index=index)
        self._segment.replace_file(self._file)
        self._segment.begin_crc(files)
        self._buffer = bytearray()
        self._flushed_bytes = 0
        self._gap: _Gap | None = None
        """The last empty batch, which is held back because it may still be extended."""

    @property
    def size_bytes(self) -> int:
        """The size of the batches added so far, not counting an empty batch at the end."""
        return self._segment.size_bytes

    @property
    def next_offset(self) -> Offset:
        """The offset at which the next batch must start."""
        return self._segment.next_offset if self._gap is None else self._gap.end

    def add(self, batch: Buffer, header: BatchHeader | None = None) -> None:
        """Add a valid batch that starts at `next_offset`."""
        self._end_gap()
        header = header or read_header(batch)
        assert header.base_offset == self.next_offset, f"expected offset {self.next_offset}"
        self._segment.note(header, header.base_offset)
        self._buffer += batch
        if len(self._buffer) >= _WRITE_BYTES:
            self._write()

    def add_gap(
        self, end: Offset, leader_epoch: int, *, lost: bool = False, extend: bool = False
    ) -> None:
        """Cover the offsets from `next_offset` to `end` with an empty batch.

        With `extend`, merge it with an empty batch directly before it. No batch may span a control
        entry, so `extend` must be False if there is one at `next_offset`.
        """
        gap, fits = self._gap, end - self._segment.next_offset <= MAX_GAP
        if not (extend and fits and gap and (gap.leader_epoch, gap.lost) == (leader_epoch, lost)):
            self._end_gap()
        self._gap = _Gap(end, leader_epoch, lost)

    def finish(self, rolled_ms: int) -> RewrittenSegment:
        """Flush the segment and its seal. Retention counts from `rolled_ms`."""
        self._end_gap()
        self._write()
        self._file.sync()
        segment, crc = self._segment, self._segment.written_crc
        assert crc is not None
        segment.created_ms = segment.rolled_ms = rolled_ms
        segment.sealed_bytes = ExpectedBytes(segment.size_bytes, segment.next_offset, crc)
        seal = Seal(
            segment.base_offset, segment.size_bytes, segment.next_offset, segment.max_timestamp,
            rolled_ms, crc,
        )  # fmt: skip
        data = encode_seal(seal, seed=self._files.seed)
        write_whole(self._files.directory, self._name + _SEAL, data, sync=True)
        return RewrittenSegment(segment, self._files, self._name)

    def discard(self) -> None:
        """Remove what has been written."""
        RewrittenSegment(self._segment, self._files, self._name).discard()

    def _end_gap(self) -> None:
        gap, self._gap = self._gap, None
        if gap is not None:
            self.add(gap_batch(self.next_offset, gap.end, gap.leader_epoch, lost=gap.lost))

    def _write(self) -> None:
        segment, data = self._segment, bytes(self._buffer)
        self._file.pwrite([data], segment.written_crc_size)
        segment.note_written([data], segment.written_crc_size)
        self._buffer.clear()
        if segment.size_bytes - self._flushed_bytes >= _FLUSH_BYTES:
            self._file.sync()
            self._flushed_bytes = segment.size_bytes


def is_rewrite_file(name: str) -> bool:
    """Return True if `name` is one of the temporary files of a rewrite."""
    return _TEMPORARY.fullmatch(name) is not None


def committed_rewrites(directory: Directory) -> list[str]:
    """Return the `-swap` files of rewrites that were interrupted after their commit point."""
    return [name for name in directory.names() if name.endswith(_SWAP) and is_rewrite_file(name)]


def finish_rewrites(files: PartitionFiles) -> None:
    """Complete or undo the rewrites that a crash has interrupted. The log must not be open."""
    names = [name for name in files.directory.names() if is_rewrite_file(name)]
    for name in names:
        if name.endswith(_SWAP):
            _finish(files, name.removesuffix(_SWAP), files.directory.names())
    for name in names:
        files.directory.unlink(name)


def _finish(files: PartitionFiles, name: str, candidates: list[str]) -> None:
    """Run steps 3 and 4, unless that was already done or the `-swap` file is damaged."""
    directory = files.directory
    seal = decode_seal(read_cache(directory, name + _SWAP) or b"", seed=files.seed)
    if seal is None:
        return
    log_name = segment_name(seal.base_offset, LOG_SUFFIX)
    end_name = segment_name(seal.next_offset, "")
    with files.open_lock:
        if directory.exists(name + _LOG):
            directory.rename(name + _LOG, log_name)
        for old in candidates:
            # Names are padded with zeros, so they sort by base offset.
            is_covered = segment_name(seal.base_offset, "") < old < end_name
            if is_covered and old.endswith(SEGMENT_SUFFIXES) and old != log_name:
                directory.unlink(old)
        directory.rename(name + _SWAP, segment_name(seal.base_offset, SEAL_SUFFIX))
    directory.sync()
