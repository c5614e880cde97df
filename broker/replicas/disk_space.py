"""Whether there is room for users' batches: the reserve of free space.

Owns the estimate between two measurements. Must not know files: measurements come in.

Invariants:
    V1  The estimate errs low: bytes appended since a measurement *began*, and those that were
        not written when it began, are taken off it.
    V2  A disk is full from the moment when something was refused, or less than the reserve was
        measured; it is full no more once `CALM_MEASUREMENTS` in a row found room for what was
        refused and an eighth of the reserve besides: leadership is not to come and go with it.
    V3  Leaders refuse batches at the reserve, followers take none below half of it. So a producer
        hears of it first; what is in a log is written, and so is what frees space behind it.
    V4  All of this holds for inodes, where a file system has a limit on them: deleting makes files
        too. Their reserve follows from that of bytes, but is an eighth of all at most.
    V5  The logs of groups may use the reserve, for consumers go on where producers are refused. But
        not its last part: they grow without any record, and nothing could be deleted any more.
        As in V3 leaders refuse first, also for a majority; followers store down to a quarter of it.
"""

from ringlog.client.errors import DiskFull
from ringlog.storage.errors import DiskFull as StorageFull
from ringlog.storage.fs.interface import Inodes

WARN_EVERY_MS = 30_000
"""How often a full disk is logged, however many requests it costs."""

CALM_MEASUREMENTS = 10
"""Measurements in a row that find room before a disk that was full is full no more."""

LAST_BYTES = 16 << 20
"""Of the reserve, a quarter at most: what only deleting may use (V5)."""

NEW_PARTITION_BYTES = 64 * 1024
"""Space that the files of one new partition take, with room for its first job."""

NEW_PARTITION_INODES = 10
SEGMENT_INODES = 4
"""The log, two indexes and the seal."""

BYTES_PER_INODE = 16 * 1024
"""For so much of the reserve one inode is kept: ext4 is made with as many."""

INODES_HINT = (
    "remove files there (df -i counts them), delete topics or records, lower retention.ms or "
    "retention.bytes, or raise segment.bytes"
)


class DiskSpace:
    """One per data directory. Sizes in bytes."""

    __slots__ = ("_appended_bytes", "_calm", "_free_bytes", "_inodes", "_is_full",
                 "_refused_bytes", "_taken_inodes", "_warn_from_ms", "reserve_bytes")  # fmt: skip

    def __init__(self, reserve_bytes: int) -> None:
        self.reserve_bytes = reserve_bytes
        self._free_bytes: int | None = None
        self._appended_bytes = 0
        self._inodes: Inodes | None = None
        self._taken_inodes = 0.0
        """What `_appended_bytes` may take of them, and what was promised."""
        self._warn_from_ms = 0
        self._is_full = False
        self._refused_bytes = 0
        self._calm = 0

    @property
    def is_full(self) -> bool:
        """Whether there is no space for records, and others should lead (V2)."""
        return self._is_full

    def is_warning_due(self, now_ms: int) -> bool:
        """Whether a full disk should be logged now; True at most every `WARN_EVERY_MS`.

        `now_ms` is monotonic.
        """
        if now_ms < self._warn_from_ms:
            return False
        self._warn_from_ms = now_ms + WARN_EVERY_MS
        return True

    @property
    def free_bytes(self) -> int:
        """Free space by estimate; 0 before the first measurement."""
        return max(0, (self._free_bytes or 0) - self._appended_bytes)

    @property
    def room_bytes(self) -> int:
        """What of it is above the reserve."""
        return max(0, self.free_bytes - self.reserve_bytes)

    @property
    def free_inodes(self) -> int | None:
        """By estimate; None: there is no limit, or none is known."""
        return None if self._inodes is None else max(0, self._inodes.free - int(self._taken_inodes))

    @property
    def reserve_inodes(self) -> int:
        """How many are kept (V4)."""
        total = 0 if self._inodes is None else self._inodes.total
        return min(self.reserve_bytes // BYTES_PER_INODE, total // 8)

    def _lacks_inodes(self, count: int) -> bool:
        free = self.free_inodes
        return free is not None and free < count

    def begin_measurement(self, unstored_bytes: int) -> int:
        """Note that a measurement begins; returns the token that `measured` takes.

        `unstored_bytes` have been appended and may not have been written yet.
        """
        return self._appended_bytes - unstored_bytes

    def measured(self, free_bytes: int, token: int, inodes: Inodes | None = None) -> None:
        """A measurement that began with `token` found `free_bytes` and `inodes`."""
        self._free_bytes, self._inodes = free_bytes, inodes
        # Bytes that still count keep their share.
        counted = max(1, self._appended_bytes)
        self._taken_inodes *= min(1, max(0, self._appended_bytes - token) / counted)
        self._appended_bytes -= token
        left = free_bytes - self._appended_bytes - self.reserve_bytes
        if left < 0 or self._lacks_inodes(self.reserve_inodes):
            self.refused(0)
        elif (
            self._is_full
            and left >= self._refused_bytes + self.reserve_bytes // 8
            and not self._lacks_inodes(self.reserve_inodes * 9 // 8)
        ):
            self._calm += 1
            if self._calm >= CALM_MEASUREMENTS:
                self._is_full, self._refused_bytes = False, 0
        else:
            self._calm = 0

    def refused(self, size_bytes: int) -> None:
        """There was no space for a batch of `size_bytes`, or for what was to be written (0)."""
        self._is_full = True
        self._refused_bytes = max(self._refused_bytes, size_bytes)
        self._calm = 0

    def check(self, size_bytes: int, inodes: int = 0) -> None:
        """Let pass what takes `size_bytes` and `inodes`. Raises DiskFull; unknown space passes."""
        if self._free_bytes is None:
            return
        left = self._free_bytes - self._appended_bytes - size_bytes
        if left < self.reserve_bytes:
            raise DiskFull(
                f"about {self.free_bytes} bytes are free in the broker's data directory, and "
                f"disk_reserve_bytes keeps {self.reserve_bytes} of them",
                hint="free some space, lower retention.ms or retention.bytes, delete records "
                "(only whole segments go), or lower disk_reserve_bytes",
            )
        if self._lacks_inodes(self.reserve_inodes + inodes):
            raise DiskFull(
                f"about {self.free_inodes} inodes are free in the broker's data directory, and "
                f"disk_reserve_bytes keeps {self.reserve_inodes} of them"
                + (f"; {inodes} are needed" if inodes else ""),
                hint=INODES_HINT,
            )

    def why_no_commands(self, *, as_follower: bool = False) -> DiskFull | None:
        """What keeps the logs of groups from growing; None: nothing (V5)."""
        last_bytes = min(LAST_BYTES, self.reserve_bytes // 4) // (4 if as_follower else 1)
        if self._free_bytes is None or self.free_bytes >= last_bytes:
            return None
        return DiskFull(
            f"about {self.free_bytes} bytes are free in the broker's data directory: groups store "
            f"nothing in the last {last_bytes} of disk_reserve_bytes",
            hint="free some space, delete topics or records, or lower retention.ms or "
            "retention.bytes",
        )

    def why_not_stored(self) -> StorageFull | None:
        """What keeps a replica from storing batches that a leader took; None: nothing (V3)."""
        if self._lacks_inodes(self.reserve_inodes // 2):
            return StorageFull(
                f"about {self.free_inodes} inodes are free, less than half of the "
                f"{self.reserve_inodes} that disk_reserve_bytes keeps",
                hint=INODES_HINT,
            )
        if self._free_bytes is None or 2 * self.free_bytes >= self.reserve_bytes:
            return None
        return StorageFull(
            f"about {self.free_bytes} bytes are free, less than half of disk_reserve_bytes"
        )

    def appended(self, size_bytes: int, segment_bytes: int) -> None:
        """A batch of `size_bytes` was appended to a log with segments of `segment_bytes`."""
        self._appended_bytes += size_bytes
        # A batch begins one segment at most, and two in a row hold more than `segment_bytes`.
        self._taken_inodes += SEGMENT_INODES * min(1, 2 * size_bytes / segment_bytes)

    def promised(self, inodes: int) -> None:
        """Files are about to be made: they count until the next measurement."""
        self._taken_inodes += inodes
