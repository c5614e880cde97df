"""Detection of segments that were copied from another partition with their seal or index.

A foreign seal or index alone does not show that the segment is foreign too. The segment must also
match the CRC in that file.
"""

from ringlog.storage.segments.checksum import crc_of
from ringlog.storage.segments.index import decode_index_header
from ringlog.storage.segments.seal import decode_seal_with_owner
from ringlog.storage.segments.segment import (
    INDEX_SUFFIX,
    SEAL_SUFFIX,
    PartitionFiles,
    Segment,
    crc_mismatch_error,
    read_cache,
    segment_name,
)
from ringlog.storage.types import Offset


def foreign_segment_end(files: PartitionFiles, segment: Segment, file_size: int) -> Offset | None:
    """Return the segment's end offset if it matches another log's seal or index, otherwise None.

    The segment is read only if such a file exists. Raises ReadFailed if that read fails.
    """
    seal = read_cache(files.directory, segment_name(segment.base_offset, SEAL_SUFFIX))
    index = read_cache(files.directory, segment_name(segment.base_offset, INDEX_SUFFIX))
    for recorded in (seal and decode_seal_with_owner(seal), index and decode_index_header(index)):
        if not recorded:
            continue
        owner, summary = recorded
        if owner == files.seed or not 0 < summary.size_bytes <= file_size:
            continue
        if crc_of(segment.file(files), summary.size_bytes, owner) == summary.segment_crc:
            return summary.next_offset
    return None


def reject_foreign_segment(files: PartitionFiles, segment: Segment, file_size: int) -> None:
    """Raise DamagedLog if the segment belongs to another log, or ReadFailed if a read fails."""
    end = foreign_segment_end(files, segment, file_size)
    if end is not None:
        raise crc_mismatch_error(files, segment.base_offset, end)
