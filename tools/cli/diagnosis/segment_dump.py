"""Read segment files and format their batches and records for `ringlog log dump`.

The files are only read, and may have been copied out of their data directory.

- A batch is shown only after its CRC and base offset have been checked.
- Memory use is bounded by the journal and one batch, whose length is checked before reading.
- Each batch or record is printed as one line, either escaped or as JSON.
- Bytes after the sealed end of an intact closed segment are ignored, as they are by the broker and
  by `storage.integrity.verify_segments`.
"""

import json
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from ringlog.services.files.json_records import json_record
from ringlog.storage.errors import CorruptBatch, FileMissing
from ringlog.storage.journal.format import JOURNAL_NAME
from ringlog.storage.journal.replay import needed_entries
from ringlog.storage.journal.scan import FoundEntry, scan_copy
from ringlog.storage.records.batch import (
    HEADER_SIZE,
    BatchHeader,
    check_batch,
    iter_batches,
    read_header,
)
from ringlog.storage.records.codec import Record, decode_records
from ringlog.storage.records.compression import CODEC_NAMES
from ringlog.storage.records.markers import is_commit
from ringlog.storage.segments.checksum import crc_of_pieces
from ringlog.storage.segments.index import decode_index_header
from ringlog.storage.segments.scan import SCAN_READ_BYTES
from ringlog.storage.segments.seal import decode_seal_with_owner
from ringlog.storage.segments.segment import INDEX_SUFFIX, SEAL_SUFFIX, segment_base, segment_name
from ringlog.storage.state.durable_marks import DURABLE_MARKS_NAME
from ringlog.storage.state.partition_identity import DELETED_SUFFIX, name_ending
from ringlog.storage.types import NO_PRODUCER_ID
from ringlog.tools.cli.output import escape_bytes, json_line, timestamp_text

BATCH_TITLE = (
    f"{'offset':>12} {'next':>12} {'byte':>12} {'size':>10} {'records':>8} {'epoch':>6} codec "
    f"newest time              producer, epoch, sequence"
)


class Batch(NamedTuple):
    """A valid batch and its byte position in the file."""

    position: int
    header: BatchHeader
    data: bytes


def segment_files(path: Path) -> list[Path]:
    """Return the segments of a partition or data directory in order, or `path` if it is a file.

    Raises:
        FileNotFoundError: The path does not exist.
        FileMissing: The directory contains no segments.
    """
    if not path.is_dir():
        path.stat()
        return [path]
    found = _segments_in(path)
    for directory in sorted(path.iterdir()):
        if directory.is_dir() and not directory.name.endswith(DELETED_SUFFIX):
            found += _segments_in(directory)
    if not found:
        raise FileMissing(
            f"{path} contains no segment files (*.log)",
            hint="give a segment file, a partition directory or a data directory",
        )
    return found


def _segments_in(directory: Path) -> list[Path]:
    return sorted(file for file in directory.iterdir() if segment_base(file.name) is not None)


def trailing_bytes(path: Path) -> int:
    """Return the number of extra bytes after the sealed end of an intact closed segment, or 0."""
    base = segment_base(path.name)
    if base is None:
        return 0
    found = decode_seal_with_owner(_cache(path, SEAL_SUFFIX)) or decode_index_header(
        _cache(path, INDEX_SUFFIX)
    )
    if found is None:
        return 0
    seed, sealed = found
    surplus = path.stat().st_size - sealed.size_bytes
    is_closed = (
        sealed.next_offset > base and path.with_name(segment_name(sealed.next_offset)).exists()
    )
    if surplus <= 0 or sealed.base_offset != base or not is_closed:
        return 0
    with path.open("rb") as file:
        lefts = range(sealed.size_bytes, 0, -SCAN_READ_BYTES)
        crc = crc_of_pieces((file.read(min(SCAN_READ_BYTES, left)) for left in lefts), seed)
    return surplus if crc == sealed.segment_crc else 0


def _cache(path: Path, suffix: str) -> bytes:
    try:
        return path.with_suffix(suffix).read_bytes()
    except OSError:
        return b""


def batches_of(path: Path, surplus: int = 0) -> Iterator[Batch]:
    """Yield the batches of a segment file, ignoring its last `surplus` bytes.

    Raises:
        CorruptBatch: A batch is invalid. The error's `position` is its byte position.
    """
    expected = segment_base(path.name)
    with path.open("rb") as file:
        left, position = path.stat().st_size - surplus, 0
        while left > 0:
            try:
                header = read_header(head := file.read(HEADER_SIZE))
                if header.size_bytes > left:
                    text = f"the batch length is {header.size_bytes} bytes, but only {left} remain"
                    raise CorruptBatch(text)
                data = head + file.read(header.size_bytes - HEADER_SIZE)
                check_batch(data, max_bytes=len(data))
            except CorruptBatch as error:
                raise CorruptBatch(str(error), position=position) from error
            if expected is not None and header.base_offset != expected:
                raise CorruptBatch(
                    f"the batch has base offset {header.base_offset}, expected {expected}",
                    position=position,
                )
            yield Batch(position, header, data)
            expected = header.next_offset
            position += header.size_bytes
            left -= header.size_bytes


def read_journaled(data_dir: Path) -> tuple[dict[tuple[str, str], list[FoundEntry]], str]:
    """Return the journal's entries by directory and segment name, and any damage to the journal.

    Call this before reading the segments, to which a running broker moves the entries.
    """
    path = data_dir / JOURNAL_NAME
    marks_path = data_dir / DURABLE_MARKS_NAME
    stored_marks = _contents(marks_path)
    if stored_marks is None:
        return {}, f"{path} cannot be read without {marks_path}" if path.is_file() else ""
    data = _contents(path)
    scan, marks = scan_copy(data or b"", stored_marks, str(path))
    deleted = [one.name for one in data_dir.glob(f"*{DELETED_SUFFIX}")]
    is_damaged = bool(scan.unknown_loss)
    by_segment: dict[tuple[str, str], list[FoundEntry]] = {}
    for key, entries in needed_entries(scan.entries, marks).items():
        ending = name_ending(key, DELETED_SUFFIX)
        if not marks.sequence(key) or any(name.endswith(ending) for name in deleted):
            continue  # its topic was deleted
        for found in entries:
            is_damaged |= found.batches is None
            segment = (found.entry.directory, segment_name(found.entry.segment_base))
            by_segment.setdefault(segment, []).append(found)
    if is_damaged:
        fault = "is missing" if data is None else "is damaged"
    elif scan.ends_at_gap:
        fault = "has a gap"
    else:
        return by_segment, ""
    if _contents(path) != data or _contents(marks_path) != stored_marks:
        return by_segment, ""  # a running broker was writing or removing it
    return by_segment, f"{path} {fault}; run ringlog log verify"


def _contents(path: Path) -> bytes | None:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None


def missing_segments(
    path: Path, data_dir: Path, journaled: Iterable[tuple[str, str]]
) -> list[Path]:
    """Return the files under `path` that are missing although the journal has batches for them."""
    missing = []
    for directory, name in journaled:
        file = data_dir / directory / name
        # If a later segment exists, retention may have deleted this one.
        is_covered = any(other.name >= name for other in file.parent.glob("*.log"))
        if file.is_relative_to(path.absolute()) and not is_covered:
            missing.append(file)
    return missing


def with_journaled(batches: Iterable[Batch], entries: list[FoundEntry]) -> Iterator[Batch]:
    """Yield a segment's batches, and then those in the journal that continue it."""
    end = 0
    for batch in batches:
        yield batch
        end = batch.position + batch.header.size_bytes
    for found in entries:
        data = found.batches or b""
        for at, header in iter_batches(data):
            if found.entry.position + at == end:
                yield Batch(end, header, data[at : at + header.size_bytes])
                end += header.size_bytes


def transaction_role(header: BatchHeader) -> str | None:
    """Return what a batch is to its transaction, or None if it belongs to none."""
    if header.is_control:
        return "commit marker" if is_commit(header) else "abort marker"
    return "transactional" if header.is_transactional else None


def batch_line(batch: Batch) -> str:
    """Format a batch as a row under `BATCH_TITLE`."""
    header = batch.header
    producer = "-"
    if header.producer_id != NO_PRODUCER_ID:
        producer = f"{header.producer_id}, {header.producer_epoch}, {header.base_sequence}"
        producer += f" ({role})" if (role := transaction_role(header)) else ""
    elif header.is_lost:
        producer = "- (lost to damage)"
    return (
        f"{header.base_offset:>12} {header.next_offset:>12} {batch.position:>12} "
        f"{header.size_bytes:>10} {header.record_count:>8} {header.leader_epoch:>6} "
        f"{CODEC_NAMES[header.codec]:<5} {timestamp_text(header.max_timestamp):<24} {producer}"
    )


def batch_json(path: Path, batch: Batch) -> str:
    """Format a batch's header, file and position as JSON."""
    header = batch.header
    return json.dumps(
        {
            "file": str(path),
            "position": batch.position,
            "size_bytes": header.size_bytes,
            "base_offset": header.base_offset,
            "next_offset": header.next_offset,
            "leader_epoch": header.leader_epoch,
            "record_count": header.record_count,
            "lost": header.is_lost,
            "codec": CODEC_NAMES[header.codec],
            "base_timestamp": header.base_timestamp,
            "max_timestamp": header.max_timestamp,
            "producer_id": header.producer_id,
            "producer_epoch": header.producer_epoch,
            "base_sequence": header.base_sequence,
            "transaction": transaction_role(header),
            "crc": header.crc,
        }
    )


def records_of_batch(batch: Batch) -> list[Record]:
    """Decode the records of a batch. Raises CorruptBatch with the batch's byte position."""
    try:
        return decode_records(batch.data, 0, batch.header)
    except CorruptBatch as error:
        raise CorruptBatch(str(error), position=batch.position) from error


def record_line(record: Record, header: BatchHeader) -> str:
    """Format a record's offset, time, key, value and headers, separated by tabs. Null is `-`."""
    note = f"({transaction_role(header)}, producer {header.producer_id})"
    if header.is_control:
        return f"{record.offset}\t{note}"
    fields = [
        str(record.offset),
        timestamp_text(record.timestamp),
        _text(record.key),
        _text(record.value),
    ]
    fields += [f"{_text(name.encode())}={_text(content)}" for name, content in record.headers]
    return "\t".join([*fields, note] if header.is_transactional else fields)


def record_json(path: Path, record: Record, header: BatchHeader) -> str:
    """Format a record with its file and offset as JSON."""
    content = json_record(record.timestamp, record.key, record.value, record.headers)
    row = {"file": str(path), "offset": record.offset, **content}
    if header.is_transactional:
        row |= {"transaction": transaction_role(header), "producer_id": header.producer_id}
    return json_line(row).rstrip()


def _text(data: bytes | None) -> str:
    return "-" if data is None else escape_bytes(data).decode().replace("\t", "\\t")
