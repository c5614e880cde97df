"""Clearing what a failed write may have left at the end of a segment.

The last process may not have lived to learn of the failure, so every recovery assumes one.
"""

from ringlog.storage.errors import ReadFailed
from ringlog.storage.fs.interface import SYNCED_PAGE_BYTES, File
from ringlog.storage.segments.scan import SCAN_READ_BYTES


def check_readable(file: File, begin: int) -> None:
    """Raise ReadFailed if a page from `begin` on is unreadable even before it is dropped.

    A failed write leaves its pages in the cache, so this is a bad sector. It must not be truncated:
    after a power cut, acknowledged batches can be above the durable mark.
    """
    for position in range(begin, file.size_bytes(), SCAN_READ_BYTES):
        file.pread(SCAN_READ_BYTES, position)


def discard_failed_writes(file: File, durable_bytes: int) -> None:
    """Leave only what the disk has after the first `durable_bytes` of a flushed file.

    Once they are dropped from the cache, the new pages of a failed write read as zeros or, on ext4,
    may fail to read until the next mount. An unreadable page ends the file, like a torn write.
    """
    file.drop_cached(durable_bytes)
    size_bytes = file.size_bytes()
    first_page = durable_bytes + -durable_bytes % SYNCED_PAGE_BYTES
    for begin in range(first_page, size_bytes, SCAN_READ_BYTES):
        end = min(begin + SCAN_READ_BYTES, size_bytes)
        if _is_readable(file, begin, end):
            continue
        for page in range(begin, end, SYNCED_PAGE_BYTES):
            if not _is_readable(file, page, page + SYNCED_PAGE_BYTES):
                file.truncate(page)
                file.sync()
                return


def _is_readable(file: File, begin: int, end: int) -> bool:
    try:
        file.pread(end - begin, begin)
    except ReadFailed:
        return False
    return True
