"""Read-only verification of a partition's segments, seals and indexes.

After a bad batch, the scan resumes at the next index entry that points to a valid batch, or at the
next segment. The reported log end remains the first break in the sequence of batches.

Valid batches are trusted only if the file is verified as this partition's: it must match the CRC in
its seal or index, apart from individually corrupt batches. Extra bytes after the sealed size of a
closed segment are harmless, because brokers never read them.
"""

from ringlog.storage.integrity.findings import PartitionReport, Severity
from ringlog.storage.segments.checksum import ExpectedBytes
from ringlog.storage.segments.index import Coverage, SparseIndex
from ringlog.storage.segments.ownership import foreign_segment_end
from ringlog.storage.segments.scan import BrokenChain, EpochAt, scan_batches
from ringlog.storage.segments.seal import Seal
from ringlog.storage.segments.segment import (
    CACHE_SUFFIXES,
    INDEX_SUFFIX,
    SEAL_SUFFIX,
    PartitionFiles,
    Segment,
    load_coverage,
    load_seal,
    read_index,
    segment_base,
    segment_name,
    whole_crc,
)
from ringlog.storage.types import Offset


class SegmentVerifier:
    """Scans the segments of one partition and adds findings to its report."""

    __slots__ = (
        "_bases",
        "_epoch_at",
        "_files",
        "_index",
        "_index_entries",
        "_index_mismatch",
        "_mark_offset",
        "_mark_segment",
        "_report",
    )  # fmt: skip

    def __init__(
        self,
        files: PartitionFiles,
        epoch_at: EpochAt,
        mark_offset: Offset,
        mark_segment: Offset,
        report: PartitionReport,
    ) -> None:
        """Prepare the scan.

        Args:
            files: The partition's directory and checksum seed.
            epoch_at: Returns the expected leader epoch for an offset.
            mark_offset: The durable mark's offset. All lower offsets were flushed.
            mark_segment: Base offset of the segment that contains the durable mark.
            report: Receives the findings and counts.
        """
        self._files = files
        self._epoch_at = epoch_at
        self._mark_offset = mark_offset
        self._mark_segment = mark_segment
        self._report = report
        self._bases: list[Offset] = []
        self._index: SparseIndex | None = None
        self._index_entries: list[tuple[Offset, int]] = []
        self._index_mismatch = False
        """True if an index entry of the current segment does not match a batch boundary."""

    def run(self, base_offset: Offset) -> Offset:
        """Scan the segments from `base_offset` on, and return the offset of the first break.

        If there is no break, return the end offset of the last batch.
        """
        names = self._files.directory.names()
        found = sorted(base for name in names if (base := segment_base(name)) is not None)
        self._bases = [base for base in found if base >= base_offset]
        self._report_leftovers(names, base_offset)
        offset, chain_end = base_offset, None
        for i, base in enumerate(self._bases):
            if base != offset:
                chain_end = offset if chain_end is None else chain_end
                self._report_gap(self._bases[i - 1] if i else None, offset, base)
            next_base = self._bases[i + 1] if i + 1 < len(self._bases) else None
            offset, broken_at = self._verify_segment(base, next_base)
            if broken_at is not None and chain_end is None:
                chain_end = broken_at
        if chain_end is None:
            chain_end = offset
            if offset < self._mark_offset:
                self._report_early_end(base_offset, offset)
        return chain_end

    def _report_leftovers(self, names: list[str], base_offset: Offset) -> None:
        """Report segments below the log's base, and seals and indexes that have no segment."""
        kept = set(self._bases)
        for name in names:
            bases = [segment_base(name, suffix) for suffix in (".log", *CACHE_SUFFIXES)]
            base = next((base for base in bases if base is not None), None)
            if base is not None and base not in kept:
                text = (
                    f"is below the log's base offset {base_offset}"
                    if base < base_offset
                    else "has no segment"
                )
                self._report.add(Severity.HARMLESS, name, text)

    def _report_gap(self, before: Offset | None, offset: Offset, base: Offset) -> None:
        """Report that the segment `base` does not start at `offset`, where `before` ends."""
        if offset >= self._mark_offset and base > offset:
            self._report_segment_after_end(offset, base)
            return
        path = segment_name(offset if before is None else before)
        if base < offset:
            self._report.has_overlap = True
            text = f"overlaps the segment that begins at offset {base}"
        elif before is None:
            text = "is missing"
        else:
            text = f"ends early: the next segment begins at offset {base}"
        self._report.add(
            Severity.DAMAGE if offset < self._mark_offset else Severity.TORN_TAIL,
            path,
            text,
            position=0 if before is None else self._file_size(before),
            first_offset=offset,
            end_offset=max(offset, base),
        )

    def _report_segment_after_end(self, offset: Offset, base: Offset) -> None:
        """Report a segment that lies after the log end.

        The gap before it is above the durable mark and is not reported. Its data may never have
        been flushed, or a repair dropped it.
        """
        self._report.add(
            Severity.TORN_TAIL if self._file_size(base) else Severity.HARMLESS,
            segment_name(base),
            f"starts after the log end at offset {offset}; the next start removes it",
            first_offset=base,
            end_offset=base,
        )

    def _report_early_end(self, base_offset: Offset, offset: Offset) -> None:
        last = self._bases[-1] if self._bases else base_offset
        is_missing = self._mark_segment == offset and offset not in self._bases
        last = offset if is_missing else last
        self._report.add(
            Severity.DAMAGE,
            segment_name(last),
            "is missing" if is_missing else "the file ends here, but more data had been flushed",
            position=self._file_size(last),
            first_offset=offset,
            end_offset=self._mark_offset,
        )

    def _file_size(self, base: Offset) -> int:
        if base not in self._bases:
            return 0
        file = self._files.directory.open(segment_name(base))
        try:
            return file.size_bytes()
        finally:
            file.close()

    def _verify_segment(
        self, base: Offset, next_base: Offset | None
    ) -> tuple[Offset, Offset | None]:
        """Scan one segment. Return its end offset and its first bad offset, if any."""
        segment = Segment(base, created_ms=0, index=None, size_bytes=self._file_size(base))
        self._skip_extra_bytes(segment, next_base)
        covered = self._load_index(segment, is_closed=next_base is not None)
        offset, position, broken_at = base, 0, None
        while position < segment.size_bytes:
            error, offset = self._scan_valid_run(segment, position, offset)
            if error is None:
                break
            broken_at = offset if broken_at is None else broken_at
            resume_at = self._next_valid_batch(segment, error.position)
            self._report_bad_batch(segment, error, resume_at, next_base)
            if resume_at is None:
                offset = next_base if next_base is not None else offset
                break
            offset, position = resume_at
            while self._index_entries and self._index_entries[-1][1] < position:
                self._index_entries.pop()
        segment.next_offset = offset
        is_ours = self._verify_ownership(segment, covered, broken_at, next_base)
        if is_ours and self._index_mismatch:
            name = segment_name(base, INDEX_SUFFIX)
            self._report.add(
                Severity.HARMLESS, name, "does not match its segment; it is only a cache"
            )
        segment.close()
        return offset, broken_at

    def _skip_extra_bytes(self, segment: Segment, next_base: Offset | None) -> None:
        """Exclude extra bytes after the sealed size, if the rest matches the sealed CRC.

        This applies only to closed segments that recovery trusts without reading them.
        """
        base = segment.base_offset
        expected = load_seal(self._files, base) or load_coverage(self._files, base)
        if expected is None or expected.next_offset != next_base or base >= self._mark_segment:
            return
        surplus = segment.size_bytes - expected.size_bytes
        if surplus > 0 and _expected(expected).matches(segment.file(self._files), self._files.seed):
            segment.size_bytes = expected.size_bytes
            text = f"has {surplus} extra bytes after its last batch, which brokers ignore"
            self._report.add(
                Severity.HARMLESS, segment_name(base), text, position=expected.size_bytes
            )

    def _scan_valid_run(
        self, segment: Segment, position: int, offset: Offset
    ) -> tuple[BrokenChain | None, Offset]:
        """Scan valid batches from `position`. Return the error, if any, and the offset reached."""
        batches = scan_batches(
            segment.file(self._files),
            begin=position,
            end=segment.size_bytes,
            first_offset=offset,
            epoch_at=self._epoch_at,
        )
        try:
            for header, at, _data in batches:
                self._compare_index(header.base_offset, at)
                offset = header.next_offset
                segment.max_timestamp = max(segment.max_timestamp, header.max_timestamp)
                self._report.batch_count += 1
                self._report.record_count += header.record_count
                self._report.size_bytes += header.size_bytes
        except BrokenChain as error:
            return error, offset
        return None, offset

    def _next_valid_batch(self, segment: Segment, position: int) -> tuple[Offset, int] | None:
        """Return the first index entry after `position` that points to a valid batch, or None."""
        if self._index is None:
            return None
        for offset, at in self._index.entries():
            if at > position:
                batches = scan_batches(
                    segment.file(self._files),
                    begin=at,
                    end=segment.size_bytes,
                    first_offset=offset,
                    epoch_at=self._epoch_at,
                )
                try:
                    next(batches)
                except BrokenChain, StopIteration:
                    continue
                return offset, at
        return None

    def _report_bad_batch(
        self,
        segment: Segment,
        error: BrokenChain,
        resume_at: tuple[Offset, int] | None,
        next_base: Offset | None,
    ) -> None:
        is_torn = error.offset >= self._mark_offset and next_base is None
        end = self._mark_offset if next_base is None else next_base
        if resume_at is not None:
            end = resume_at[0]
        self._report.add(
            Severity.TORN_TAIL if is_torn else Severity.DAMAGE,
            segment_name(segment.base_offset),
            str(error),
            position=error.position,
            first_offset=error.offset,
            end_offset=max(end, error.offset),
        )

    def _load_index(self, segment: Segment, *, is_closed: bool) -> Coverage | None:
        """Load the index and return its coverage, or None if it is missing or invalid."""
        loaded = read_index(self._files, segment.base_offset)
        self._index, self._index_entries, self._index_mismatch = None, [], False
        name = segment_name(segment.base_offset, INDEX_SUFFIX)
        if loaded is not None and loaded[1].size_bytes <= segment.size_bytes:
            self._index = loaded[0]
            self._index_entries = list(loaded[0].entries())[::-1]
            return loaded[1]
        if is_closed or self._files.directory.exists(name):
            self._report.add(Severity.HARMLESS, name, "is missing or corrupt; it is only a cache")
        return None

    def _compare_index(self, offset: Offset, position: int) -> None:
        """Check that each index entry up to `position` points to the start of a batch."""
        entries = self._index_entries
        while entries and entries[-1][1] <= position:
            entry = entries.pop()
            if entry != (offset, position):
                self._index_mismatch = True
                entries.clear()

    def _verify_ownership(
        self,
        segment: Segment,
        covered: Coverage | None,
        broken_at: Offset | None,
        next_base: Offset | None,
    ) -> bool:
        """Return False if the file may not be the one this partition wrote, adding any finding.

        `covered` is the index's coverage, and `broken_at` is the offset of the first bad batch.
        """
        end = None
        if broken_at is None:
            end = foreign_segment_end(self._files, segment, segment.size_bytes)
        if end is None:
            expected = self._expected_bytes(segment, covered, next_base)
            if expected is None or self._crc_matches(segment, expected):
                return True
            end = expected.next_offset
        if broken_at is None or (next_base is not None and self._index_mismatch):
            self._report_crc_mismatch(segment, end)
        elif next_base is not None:
            self._report.add(
                Severity.DAMAGE,
                segment_name(segment.base_offset),
                "too damaged to verify that this partition wrote the remaining "
                "batches: inspect them with ringlog log dump before a repair keeps them",
                first_offset=broken_at,
                end_offset=broken_at,
            )
        return False

    def _expected_bytes(
        self, segment: Segment, covered: Coverage | None, next_base: Offset | None
    ) -> ExpectedBytes | None:
        """Return the expected size and CRC from the seal, index or durable mark, if known."""
        base, mark = segment.base_offset, self._report.mark
        if next_base is None:
            if mark is not None and mark.segment_crc is not None and mark.segment_base == base:
                return ExpectedBytes(mark.position_bytes, mark.position.offset, mark.segment_crc)
            return None if covered is None else _expected(covered)
        seal = load_seal(self._files, base)
        if seal is not None:
            return _expected(seal)
        name = segment_name(base, SEAL_SUFFIX)
        self._report.add(Severity.HARMLESS, name, "is missing or corrupt; it is only a cache")
        covered = load_coverage(self._files, base)
        if covered is not None and covered.next_offset == next_base:
            return _expected(covered)
        if base < self._mark_segment:
            self._report_unproven(segment)
        return None

    def _report_crc_mismatch(self, segment: Segment, end_offset: Offset) -> None:
        self._report.foreign.append(segment.base_offset)
        self._report.add(
            Severity.DAMAGE,
            segment_name(segment.base_offset),
            "the file is not the one that this partition wrote: it contains batches of "
            "another log or of an outdated copy",
            first_offset=segment.base_offset,
            end_offset=end_offset,
        )

    def _report_unproven(self, segment: Segment) -> None:
        seal = Seal(
            segment.base_offset, segment.size_bytes, segment.next_offset, segment.max_timestamp,
            max(0, segment.max_timestamp), whole_crc(self._files, segment),
        )  # fmt: skip
        self._report.unproven.append(seal)
        self._report.add(
            Severity.UNPROVEN,
            segment_name(segment.base_offset),
            "its seal and index are lost, so its batches cannot be verified as this partition's",
            first_offset=segment.base_offset,
            end_offset=segment.base_offset,
        )

    def _crc_matches(self, segment: Segment, expected: ExpectedBytes) -> bool:
        """Return True if the file has the expected CRC, apart from individually corrupt batches."""
        file, seed = segment.file(self._files), self._files.seed
        return expected.matches(file, seed) or expected.matches_except_damage(
            file, seed, segment.base_offset, self._epoch_at
        )


def _expected(expected: Seal | Coverage) -> ExpectedBytes:
    return ExpectedBytes(expected.size_bytes, expected.next_offset, expected.segment_crc)
