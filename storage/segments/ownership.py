"""Detection of segments that were copied from another partition with their seal or index.

A foreign seal or index alone does not show that the segment is foreign too. The segment must also
match the CRC in that file.
"""

from ringlog.storage.segments.checksum import crc_of
from ringlog.storage.segments.index import told_by_index
from ringlog.storage.segments.seal import told_by_seal
from ringlog.storage.segments.segment import (
    INDEX_SUFFIX,
    SEAL_SUFFIX,
    Place,
    Segment,
    other_bytes,
    read_cache,
    segment_name,
)
from ringlog.storage.types import Offset


def end_in_other_log(place: Place, segment: Segment, file_size: int) -> Offset | None:
    """Return the segment's end offset if it matches another log's seal or index, otherwise None.

    The segment is read only if such a file exists. Raises ReadFailed if that read fails.
    """
    seal = read_cache(place.directory, segment_name(segment.base_offset, SEAL_SUFFIX))
    index = read_cache(place.directory, segment_name(segment.base_offset, INDEX_SUFFIX))
    for told in (seal and told_by_seal(seal), index and told_by_index(index)):
        if not told:
            continue
        owner, said = told
        if owner == place.seed or not 0 < said.size_bytes <= file_size:
            continue
        if crc_of(segment.file(place), said.size_bytes, owner) == said.segment_crc:
            return said.next_offset
    return None


def refuse_other_log(place: Place, segment: Segment, file_size: int) -> None:
    """Raise DamagedLog if the segment belongs to another log, or ReadFailed if a read fails."""
    end = end_in_other_log(place, segment, file_size)
    if end is not None:
        raise other_bytes(place, segment.base_offset, end)
