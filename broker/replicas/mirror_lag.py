"""How far a mirrored partition is behind its source, judging by the mirror's reports.

The lag in time is the age of the newest report whose source end has been committed here. It keeps
growing when the reports stop, so it also reveals a mirror that is down.
"""

from collections import deque

from ringlog.client.protocol.mirror import UNKNOWN

MAX_REPORTS = 64


class MirrorLag:
    """The reports that one partition's leader has received."""

    __slots__ = ("_in_sync_ms", "_reports", "_source_end")

    def __init__(self) -> None:
        self._reports: deque[tuple[int, int]] = deque()
        """(source end, time) of the reports that have not been reached yet."""
        self._source_end = UNKNOWN
        self._in_sync_ms: int | None = None

    def report(self, source_end: int, high_watermark: int, now_ms: int) -> None:
        """Record the source's high watermark at the monotonic time `now_ms`."""
        self._reach(high_watermark)
        if len(self._reports) == MAX_REPORTS:
            self._reports.pop()
        self._reports.append((source_end, now_ms))
        self._source_end = source_end

    def at(self, high_watermark: int, now_ms: int) -> tuple[int, int]:
        """Return the lag in records and in milliseconds. Either can be `UNKNOWN`."""
        self._reach(high_watermark)
        records = UNKNOWN if self._source_end < 0 else max(0, self._source_end - high_watermark)
        return records, UNKNOWN if self._in_sync_ms is None else now_ms - self._in_sync_ms

    def _reach(self, high_watermark: int) -> None:
        while self._reports and self._reports[0][0] <= high_watermark:
            self._in_sync_ms = self._reports.popleft()[1]
