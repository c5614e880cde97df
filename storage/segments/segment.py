"""One log segment: its in-memory state, its file names, and its cache files (seal and indexes).

The last segment of a log is *active* and receives appends. All others are *closed* (or *sealed*)
and immutable. Truncation creates a shorter `Segment` object instead of modifying one that a reader
may be using.

- `size_bytes` and `next_offset` include appended batches that are not yet written.
- Only the partition's write jobs, which run one at a time, append to the file and advance
  `written_crc`.
- A wrong index slows reads down but never causes a wrong result.
- A segment written before a restart is `unchecked` until a worker has verified its whole-file CRC.
  The expected CRC comes from the seal or, for the active segment, from the index saved at its
  recovery point. After a crash, recovery scans the batches that follow.
- A closed segment's expected CRC stays in memory, so replacing the file together with its seal
  while the broker runs is detected.
- A closed segment that has lost both seal and index is not served until
  `storage.integrity.replica_repair` restores it or an offline repair accepts it.
"""

import threading
from collections.abc import Callable
from typing import Final, NamedTuple

import msgspec
from crc32c import crc32c

from ringlog.storage.errors import (
    DamagedLog,
    FileMissing,
    ReadFailed,
    RemovedFile,
    StorageError,
    UnprovenLog,
)
from ringlog.storage.fs.interface import Directory, File
from ringlog.storage.records.batch import KEEP_GIL, BatchHeader
from ringlog.storage.records.runs import MAX_RUN_BYTES, Run
from ringlog.storage.segments.checksum import ExpectedBytes, crc_of
from ringlog.storage.segments.index import Coverage, SparseIndex, decode_index, decode_index_header
from ringlog.storage.segments.scan import EpochAt, scan_batches
from ringlog.storage.segments.seal import Seal, decode_seal, encode_seal
from ringlog.storage.types import NO_TIMESTAMP, Buffer, Offset

LOG_SUFFIX: Final = ".log"
INDEX_SUFFIX: Final = ".index"
TIME_INDEX_SUFFIX: Final = ".timeindex"
SEAL_SUFFIX: Final = ".seal"
CACHE_SUFFIXES: Final = (SEAL_SUFFIX, INDEX_SUFFIX, TIME_INDEX_SUFFIX)
SEGMENT_SUFFIXES: Final = (LOG_SUFFIX, *CACHE_SUFFIXES)
_NAME_DIGITS: Final = 20


def segment_name(base_offset: Offset, suffix: str = LOG_SUFFIX) -> str:
    """Return the file name of a segment, or of its seal or index."""
    return f"{base_offset:0{_NAME_DIGITS}d}{suffix}"


def segment_base(name: str, suffix: str = LOG_SUFFIX) -> Offset | None:
    """Return the base offset in a segment file name, or None if the name has another form."""
    digits = name[: -len(suffix)]
    if not name.endswith(suffix) or len(digits) != _NAME_DIGITS or not digits.isdecimal():
        return None
    return Offset(int(digits))


class PartitionFiles(msgspec.Struct, frozen=True):
    """A partition's directory and the parameters needed to read and verify its files."""

    directory: Directory
    seed: int
    """The partition seed: a CRC-32C of the topic UUID and the partition number."""
    index_interval_bytes: int
    open_lock: threading.Lock = msgspec.field(default_factory=threading.Lock)
    """Held by workers while they open, remove or replace a segment file, or load an index."""


class TimeSpan(msgspec.Struct, frozen=True, gc=False):
    """The offsets [begin, end), and a time before which they have no record."""

    begin: int
    end: int
    oldest_ms: int


class Segment:
    """One segment. The reactor updates its metadata, and workers read and write its file."""

    __slots__ = (
        "_file",
        "_index",
        "base_offset",
        "created_ms",
        "max_timestamp",
        "next_offset",
        "rolled_ms",
        "sealed_bytes",
        "size_bytes",
        "time_spans",
        "unchecked",
        "written_crc",
        "written_crc_size",
    )  # fmt: skip

    def __init__(
        self,
        base_offset: Offset,
        *,
        created_ms: int,
        index: SparseIndex | None,
        size_bytes: int = 0,
        next_offset: Offset | None = None,
        max_timestamp: int = NO_TIMESTAMP,
        rolled_ms: int | None = None,
    ) -> None:
        self.base_offset = base_offset
        self.created_ms = created_ms
        self.size_bytes = size_bytes
        self.next_offset = base_offset if next_offset is None else next_offset
        self.max_timestamp = max_timestamp
        self.rolled_ms = rolled_ms
        self._index = index
        self._file: File | None = None
        self.written_crc: int | None = None
        self.written_crc_size = 0
        self.sealed_bytes: ExpectedBytes | None = None
        """The size and CRC recorded when the segment was sealed, or None if it is not sealed."""
        self.time_spans: tuple[TimeSpan, ...] = ()
        """What `storage.log.late_records` has read so far, in offset order."""
        self.unchecked: ExpectedBytes | None = None
        """The size and CRC that `check` must verify before data is served, or None if verified."""

    @classmethod
    def from_seal(cls, seal: Seal) -> Segment:
        """Return the closed segment that `seal` describes. Its index is loaded on demand."""
        segment = cls(
            seal.base_offset,
            created_ms=seal.rolled_ms,
            index=None,
            size_bytes=seal.size_bytes,
            next_offset=seal.next_offset,
            max_timestamp=seal.max_timestamp,
            rolled_ms=seal.rolled_ms,
        )
        segment.written_crc, segment.written_crc_size = seal.segment_crc, seal.size_bytes
        segment.sealed_bytes = ExpectedBytes(seal.size_bytes, seal.next_offset, seal.segment_crc)
        segment.unchecked = segment.sealed_bytes
        return segment

    @classmethod
    def unproven(
        cls, base_offset: Offset, next_offset: Offset, size_bytes: int, now_ms: int
    ) -> Segment:
        """Return a closed segment that has lost its seal and index, and possibly its file."""
        segment = cls(
            base_offset,
            created_ms=now_ms,
            index=None,
            size_bytes=size_bytes,
            next_offset=next_offset,
            max_timestamp=now_ms,  # unknown; makes timestamp searches report the damage
            rolled_ms=now_ms,
        )
        segment.unchecked = segment.sealed_bytes = ExpectedBytes(size_bytes, next_offset, None)
        return segment

    @classmethod
    def from_coverage(cls, covered: Coverage, index: SparseIndex) -> Segment:
        """Return the active segment described by an index that was saved at a clean shutdown."""
        segment = cls(
            covered.base_offset,
            created_ms=covered.created_ms,
            index=index,
            size_bytes=covered.size_bytes,
            next_offset=covered.next_offset,
            max_timestamp=covered.max_timestamp,
        )
        segment.unchecked = ExpectedBytes(
            covered.size_bytes, covered.next_offset, covered.segment_crc
        )
        segment.written_crc, segment.written_crc_size = covered.segment_crc, covered.size_bytes
        return segment

    @property
    def is_sealed(self) -> bool:
        """True if the segment is closed."""
        return self.rolled_ms is not None

    @property
    def last_time_ms(self) -> int:
        """The time from which retention counts: the later of max timestamp and last append."""
        return max(self.max_timestamp, self.rolled_ms or 0)

    def cap_roll_time(self, now_ms: int) -> None:
        """Cap the roll time at `now_ms`, in case the clock was ahead when the segment rolled."""
        if self.rolled_ms is not None:
            self.rolled_ms = min(self.rolled_ms, now_ms)

    def note(self, header: BatchHeader, offset: Offset) -> int:
        """Account for a batch or run appended at `offset`, and return its byte position."""
        position = self.size_bytes
        assert self._index is not None
        if type(header) is Run:
            self._index.note_run(header, position, self.max_timestamp)
        else:
            self._index.note(offset, position, self.max_timestamp)
        self.size_bytes = position + header.size_bytes
        self.next_offset = Offset(offset + header.last_offset_delta + 1)
        self.max_timestamp = max(self.max_timestamp, header.max_timestamp)
        return position

    def shortened(
        self, size_bytes: int, next_offset: Offset, max_timestamp: int, index: SparseIndex
    ) -> Segment:
        """Return a new active segment with only the batches below `next_offset`."""
        short = Segment(
            self.base_offset,
            created_ms=self.created_ms,
            index=index,
            size_bytes=size_bytes,
            next_offset=next_offset,
            max_timestamp=max_timestamp,
        )
        short._file = self._file
        # The expected CRC covers the whole old file, so it must be verified before the truncation.
        short.unchecked = self.unchecked
        return short

    def check(self, files: PartitionFiles, epoch_at: EpochAt | None) -> None:
        """Verify the whole-file CRC unless that was already done. Must run on a worker.

        Args:
            files: The partition's directory and checksum seed.
            epoch_at: Returns the expected leader epoch for an offset. If given, a mismatch that is
                fully explained by individually corrupt batches is tolerated.

        Raises:
            DamagedLog: The file does not match, or its expected CRC is lost.
            ReadFailed: A disk read failed.
        """
        expected = self.unchecked
        if expected is not None:
            self._compare(files, expected, epoch_at)
            self.unchecked = None

    def recheck(self, files: PartitionFiles, epoch_at: EpochAt) -> None:
        """Verify a closed segment's whole-file CRC, even if that was done before.

        This must run on a worker and raises like `check`. It does nothing for an active segment.
        """
        if self.sealed_bytes is not None:
            self._compare(files, self.sealed_bytes.unverified_copy(), epoch_at)

    def _compare(
        self, files: PartitionFiles, expected: ExpectedBytes, epoch_at: EpochAt | None
    ) -> None:
        file, seed, base = self.file(files), files.seed, self.base_offset
        if expected.matches(file, seed):
            return
        # Individually corrupt batches are tolerated here, and reported when they are read.
        if epoch_at is None or not expected.matches_except_damage(file, seed, base, epoch_at):
            raise verification_error(files, base, expected)

    def file(self, files: PartitionFiles) -> File:
        """Return the segment's file, opening it on first use. Must run on a worker."""
        file = self._file
        if file is None:
            with files.open_lock:
                file = self._file or files.directory.open(segment_name(self.base_offset))
                self._file = file
        return file

    def check_name(self, files: PartitionFiles) -> None:
        """Raise RemovedFile if a closed segment's file was deleted or replaced externally.

        Must run on a worker.
        """
        if self.is_sealed and not self.file(files).has_name():
            raise RemovedFile(
                "the file was deleted or replaced externally while the broker had it open",
                path=f"{files.directory.path}/{segment_name(self.base_offset)}",
                position=0,
                first_offset=self.base_offset,
                end_offset=self.next_offset,
            )

    def restore_name(self, files: PartitionFiles) -> None:
        """Durably recreate an externally deleted file from the open one. Must run on a worker."""
        if not self.file(files).has_name():
            self.file(files).restore_name()
            files.directory.sync()

    def file_if_open(self) -> File | None:
        """Return the segment's file if it is already open, otherwise None."""
        return self._file

    def create_file(self, files: PartitionFiles) -> File:
        """Create the segment's file without flushing, emptying any file left by a crash."""
        self._file = files.directory.open(segment_name(self.base_offset), create=True)
        if self._file.size_bytes():
            self._file.truncate(0)
        self.begin_crc(files)
        return self._file

    def replace_file(self, file: File) -> None:
        """Switch to `file`, which replaced the old file on disk. Running calls finish normally."""
        self._file = file

    def begin_crc(self, files: PartitionFiles) -> None:
        """Reset the running CRC, before passing the file's bytes to `note_written` from byte 0."""
        self.written_crc, self.written_crc_size = files.seed, 0

    def close(self) -> None:
        """Close the segment's file if it is open."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def index_if_loaded(self) -> SparseIndex | None:
        """Return the index if it is in memory, otherwise None."""
        return self._index

    def index(self, files: PartitionFiles, epoch_at: EpochAt) -> SparseIndex:
        """Return the index, loading or rebuilding it on first use. Must run on a worker.

        Raises:
            CorruptBatch: The index had to be rebuilt and a batch is damaged.
        """
        index = self._index
        if index is None:
            with files.open_lock:
                index = load_index(files, self)
            if index is None:
                index = self.build_index(files, epoch_at)
            self._index = index
        return index

    def build_index(self, files: PartitionFiles, epoch_at: EpochAt) -> SparseIndex:
        """Build an index by scanning all batches. Raises CorruptBatch if one is damaged."""
        index = SparseIndex(self.base_offset, files.index_interval_bytes)
        scanned = Segment(self.base_offset, created_ms=0, index=index)
        batches = scan_batches(
            self.file(files),
            begin=0,
            end=self.size_bytes,
            first_offset=self.base_offset,
            epoch_at=epoch_at,
            run_bytes=MAX_RUN_BYTES,
        )
        for header, _position, _data in batches:
            scanned.note(header, header.base_offset)
        return index

    def replace_index(self, index: SparseIndex | None) -> None:
        """Replace the in-memory index. None unloads it until the next lookup."""
        self._index = index

    def note_written(self, buffers: list[Buffer], position: int) -> None:
        """Extend the running CRC with the bytes at `position`, or invalidate it after a gap."""
        if self.written_crc is None or self.written_crc_size != position:
            self.written_crc = None
            return
        crc = self.written_crc
        for buffer in buffers:
            crc = crc32c(buffer, crc, KEEP_GIL)
            self.written_crc_size += len(buffer)
        self.written_crc = crc

    def coverage(self, segment_crc: int) -> Coverage:
        """Return the segment's current state for an index header, with the given whole-file CRC."""
        return Coverage(
            self.base_offset, self.size_bytes, self.next_offset, self.max_timestamp,
            self.created_ms, segment_crc,
        )  # fmt: skip


class ClosedSegment(NamedTuple):
    """A closed segment with the context that a worker needs to scan it."""

    segment: Segment
    files: PartitionFiles
    epoch_at: EpochAt
    """Returns the expected leader epoch for an offset."""
    is_stale: Callable[[], bool]
    """Returns True if the log was since truncated, trimmed or reset, making errors unreliable."""


def whole_crc(files: PartitionFiles, segment: Segment) -> int:
    """Return the segment's whole-file CRC, reading the file if the running CRC is incomplete."""
    if segment.written_crc is None or segment.written_crc_size != segment.size_bytes:
        segment.written_crc = crc_of(segment.file(files), segment.size_bytes, files.seed)
        segment.written_crc_size = segment.size_bytes
    return segment.written_crc


def verification_error(
    files: PartitionFiles, base_offset: Offset, recorded: ExpectedBytes
) -> DamagedLog:
    """Return the error for a segment that failed its whole-file check or has no expected CRC."""
    if recorded.crc is not None:
        return crc_mismatch_error(files, base_offset, recorded.next_offset)
    return UnprovenLog(
        "its seal and index are lost, so the file cannot be verified as this partition's",
        path=f"{files.directory.path}/{segment_name(base_offset)}",
        position=0,
        first_offset=base_offset,
        end_offset=recorded.next_offset,
    )


def crc_mismatch_error(
    files: PartitionFiles, base_offset: Offset, next_offset: Offset
) -> DamagedLog:
    """Return the error for a segment that does not match its whole-file CRC."""
    return DamagedLog(
        "the file is not the one that this partition wrote: it is a segment of another "
        "log, an outdated copy, or damaged",
        path=f"{files.directory.path}/{segment_name(base_offset)}",
        position=0,
        first_offset=base_offset,
        end_offset=next_offset,
    )


def unreadable_error(files: PartitionFiles, segment: Segment, error: StorageError) -> DamagedLog:
    """Return the error for a segment whose file is unreadable or missing."""
    return DamagedLog(
        str(error),
        path=f"{files.directory.path}/{segment_name(segment.base_offset)}",
        position=0,
        first_offset=segment.base_offset,
        end_offset=segment.next_offset,
    )


def write_whole(directory: Directory, name: str, data: bytes, *, sync: bool = False) -> None:
    """Write a cache file. Flushing is optional, because its CRC reveals an incomplete write.

    The file is always recreated, since overwriting an unreadable page may fail.
    """
    directory.unlink(name)
    file = directory.open(name, create=True)
    try:
        file.pwrite([data], 0)
        if sync:
            file.sync()
    finally:
        file.close()


def read_whole(directory: Directory, name: str) -> bytes | None:
    """Return a file's contents, or None if it does not exist."""
    try:
        return directory.read_file(name)
    except FileMissing:
        return None


def read_cache(directory: Directory, name: str) -> bytes | None:
    """Return a cache file's contents, or None if it is missing or unreadable."""
    try:
        return read_whole(directory, name)
    except FileMissing, ReadFailed:  # FileMissing: replaced during the read
        return None


def save_index(files: PartitionFiles, segment: Segment) -> None:
    """Write both index files if the index is in memory. The segment must be fully written."""
    index = segment.index_if_loaded()
    if index is None:
        return
    covered = segment.coverage(whole_crc(files, segment))
    offsets, times = index.encode(covered, seed=files.seed)
    write_whole(files.directory, segment_name(segment.base_offset, INDEX_SUFFIX), offsets)
    write_whole(files.directory, segment_name(segment.base_offset, TIME_INDEX_SUFFIX), times)


def read_index(files: PartitionFiles, base_offset: Offset) -> tuple[SparseIndex, Coverage] | None:
    """Load a segment's index files, or return None if they are missing or invalid."""
    offsets = read_cache(files.directory, segment_name(base_offset, INDEX_SUFFIX))
    times = read_cache(files.directory, segment_name(base_offset, TIME_INDEX_SUFFIX))
    if offsets is None or times is None:
        return None
    return decode_index(offsets, times, interval_bytes=files.index_interval_bytes, seed=files.seed)


def load_coverage(files: PartitionFiles, base_offset: Offset) -> Coverage | None:
    """Return the segment state stored in its `.index` file, or None if missing or invalid."""
    data = read_cache(files.directory, segment_name(base_offset, INDEX_SUFFIX))
    recorded = None if data is None else decode_index_header(data)
    if recorded is None or (recorded[0], recorded[1].base_offset) != (files.seed, base_offset):
        return None
    return recorded[1]


def load_index(files: PartitionFiles, segment: Segment) -> SparseIndex | None:
    """Load a closed segment's index, or return None if it does not match the segment."""
    loaded = read_index(files, segment.base_offset)
    if loaded is None:
        return None
    index, covered = loaded
    expected = (segment.base_offset, segment.size_bytes, segment.next_offset)
    return (
        index
        if (covered.base_offset, covered.size_bytes, covered.next_offset) == expected
        else None
    )


def save_seal(files: PartitionFiles, segment: Segment) -> None:
    """Write and flush the seal of a closed, flushed segment. The caller syncs the directory."""
    assert segment.rolled_ms is not None
    seal = Seal(
        segment.base_offset, segment.size_bytes, segment.next_offset, segment.max_timestamp,
        segment.rolled_ms, whole_crc(files, segment),
    )  # fmt: skip
    name = segment_name(segment.base_offset, SEAL_SUFFIX)
    write_whole(files.directory, name, encode_seal(seal, seed=files.seed), sync=True)
    segment.sealed_bytes = ExpectedBytes(seal.size_bytes, seal.next_offset, seal.segment_crc)


def load_seal(files: PartitionFiles, base_offset: Offset) -> Seal | None:
    """Load a segment's seal, or return None if it is missing or invalid."""
    data = read_cache(files.directory, segment_name(base_offset, SEAL_SUFFIX))
    seal = None if data is None else decode_seal(data, seed=files.seed)
    return seal if seal is not None and seal.base_offset == base_offset else None
