"""Estimate free disk space between measurements, and enforce `disk_reserve_bytes`.

- The estimate is conservative. It subtracts the bytes appended since the last measurement began,
  and those that were still unwritten at that time.
- The disk counts as full once a write is rejected or a measurement is below the reserve. To keep
  leadership from flapping, it stays full until `RECOVERY_MEASUREMENTS` consecutive measurements
  find space for the rejected batch plus an eighth of the reserve.
- Leaders reject batches at the reserve, but followers accept them down to half of it. Producers
  therefore get an error first, while batches already in a log can still be stored, and so can later
  entries that free space.
- The same rules apply to inodes if the file system limits them, since even deleting records creates
  files. The inode reserve is derived from the byte reserve, up to an eighth of all inodes.
- Consumer group logs may use the reserve, so that consumers continue while producers are rejected.
  They may not use its last part, because they grow even without new records and would leave no
  space for deletions. Leaders stop at that last part, and followers at a quarter of it.
- Cancelling and delivering scheduled records may use a part of the reserve too
  (`broker.scheduled.full_disk`).
"""

from ringlog.client.errors import DiskFull
from ringlog.client.protocol.backup import TIERED_SPACE_HINT
from ringlog.storage.errors import DiskFull as StorageFull
from ringlog.storage.fs.interface import Inodes

WARN_EVERY_MS = 30_000
"""Minimum interval between log warnings about a full disk."""

RECOVERY_MEASUREMENTS = 10
"""Consecutive measurements with enough free space before a disk stops counting as full."""

DELETION_RESERVE_BYTES = 16 << 20
"""The last part of the reserve, which only deletions may use. Capped at a quarter of the reserve.
"""

NEW_PARTITION_BYTES = 64 * 1024
"""Disk space for a new partition's files and its first write."""

NEW_PARTITION_INODES = 10
SEGMENT_INODES = 4
"""Inodes per segment: the log file, two indexes and the seal."""

BYTES_PER_INODE = 16 * 1024
"""One inode is reserved per this many reserved bytes, which is ext4's default ratio."""

INODES_HINT = (
    "remove files there (df -i shows inode usage), delete topics or records, lower "
    "retention.ms or retention.bytes, or raise segment.bytes"
)


class DiskSpace:
    """The free space estimate for one data directory."""

    __slots__ = (
        "_appended_bytes",
        "_free_bytes",
        "_good_measurements",
        "_inodes",
        "_is_full",
        "_rejected_bytes",
        "_used_inodes",
        "_warn_from_ms",
        "reserve_bytes",
    )  # fmt: skip

    def __init__(self, reserve_bytes: int) -> None:
        self.reserve_bytes = reserve_bytes
        self._free_bytes: int | None = None
        self._appended_bytes = 0
        self._inodes: Inodes | None = None
        self._used_inodes = 0.0
        """Estimated inodes used by `_appended_bytes`, plus those claimed for new partitions."""
        self._warn_from_ms = 0
        self._is_full = False
        self._rejected_bytes = 0
        self._good_measurements = 0

    @property
    def is_full(self) -> bool:
        """Whether the disk has no space for records, so that other brokers should lead."""
        return self._is_full

    def is_warning_due(self, now_ms: int) -> bool:
        """Return True if a full disk should be logged now, at most once per `WARN_EVERY_MS`.

        `now_ms` is monotonic time.
        """
        if now_ms < self._warn_from_ms:
            return False
        self._warn_from_ms = now_ms + WARN_EVERY_MS
        return True

    @property
    def free_bytes(self) -> int:
        """Estimated free bytes, or 0 before the first measurement."""
        return max(0, (self._free_bytes or 0) - self._appended_bytes)

    @property
    def available_bytes(self) -> int:
        """Estimated free bytes above the reserve."""
        return max(0, self.free_bytes - self.reserve_bytes)

    @property
    def lacking_bytes(self) -> int:
        """How much must be freed to have twice the reserve. At least 1 while nothing would fit."""
        if self._free_bytes is None:
            return 0
        is_still_full = self._is_full and not self._good_measurements
        return max(int(is_still_full), 2 * self.reserve_bytes - self.free_bytes)

    @property
    def free_inodes(self) -> int | None:
        """Estimated free inodes, or None if the file system has no known limit."""
        return None if self._inodes is None else max(0, self._inodes.free - int(self._used_inodes))

    @property
    def reserve_inodes(self) -> int:
        """Number of inodes kept in reserve."""
        total = 0 if self._inodes is None else self._inodes.total
        return min(self.reserve_bytes // BYTES_PER_INODE, total // 8)

    def _lacks_inodes(self, count: int) -> bool:
        free = self.free_inodes
        return free is not None and free < count

    def begin_measurement(self, unstored_bytes: int) -> int:
        """Start a measurement, and return the token to pass to `measured`.

        `unstored_bytes` have been appended but may not have been written yet.
        """
        return self._appended_bytes - unstored_bytes

    def measured(self, free_bytes: int, token: int, inodes: Inodes | None = None) -> None:
        """Update the estimate with the result of the measurement that `token` identifies."""
        self._free_bytes, self._inodes = free_bytes, inodes
        # Keep the inode estimate for the bytes that this measurement does not cover.
        counted = max(1, self._appended_bytes)
        self._used_inodes *= min(1, max(0, self._appended_bytes - token) / counted)
        self._appended_bytes -= token
        left = free_bytes - self._appended_bytes - self.reserve_bytes
        if left < 0 or self._lacks_inodes(self.reserve_inodes):
            self.mark_full(0)
        elif (
            self._is_full
            and left >= self._rejected_bytes + self.reserve_bytes // 8
            and not self._lacks_inodes(self.reserve_inodes * 9 // 8)
        ):
            self._good_measurements += 1
            if self._good_measurements >= RECOVERY_MEASUREMENTS:
                self._is_full, self._rejected_bytes = False, 0
        else:
            self._good_measurements = 0

    def mark_full(self, size_bytes: int) -> None:
        """Mark the disk as full after a batch was rejected. Pass 0 for a failed write."""
        self._is_full = True
        self._rejected_bytes = max(self._rejected_bytes, size_bytes)
        self._good_measurements = 0

    def check(self, size_bytes: int, inodes: int = 0) -> None:
        """Raise DiskFull if this much would cut into the reserve. Passes if never measured."""
        if self._free_bytes is None:
            return
        left = self._free_bytes - self._appended_bytes - size_bytes
        if left < self.reserve_bytes:
            raise DiskFull(
                f"about {self.free_bytes} bytes are free in the broker's data "
                f"directory, and disk_reserve_bytes is {self.reserve_bytes}",
                hint="free some space, lower retention.ms or retention.bytes, delete "
                "records (only whole segments are removed), or lower disk_reserve_bytes; "
                + TIERED_SPACE_HINT,
            )
        # Most file systems have far more inodes than the largest reserve, which is cheap to see.
        known = self._inodes
        if known is None or known.free - self._used_inodes - inodes > known.total / 8:
            return
        if self._lacks_inodes(self.reserve_inodes + inodes):
            raise DiskFull(
                f"about {self.free_inodes} inodes are free in the broker's data "
                f"directory, and disk_reserve_bytes reserves {self.reserve_inodes} of "
                "them" + (f"; {inodes} are needed" if inodes else ""),
                hint=INODES_HINT,
            )

    def fits_in_reserve(self, size_bytes: int, share: float) -> bool:
        """Return True if a write would use at most `share` of the reserve."""
        kept = 1 - share
        has_bytes = self.free_bytes - size_bytes >= kept * self.reserve_bytes
        return has_bytes and not self._lacks_inodes(round(kept * self.reserve_inodes))

    def group_log_error(self, *, as_follower: bool = False) -> DiskFull | None:
        """Return an error if there is no space for consumer group logs, else None."""
        last_bytes = min(DELETION_RESERVE_BYTES, self.reserve_bytes // 4) // (
            4 if as_follower else 1
        )
        if self._free_bytes is None or self.free_bytes >= last_bytes:
            return None
        return DiskFull(
            f"about {self.free_bytes} bytes are free in the broker's data directory: "
            f"consumer groups may not use the last {last_bytes} bytes of "
            "disk_reserve_bytes",
            hint="free some space, delete topics or records, or lower retention.ms or "
            f"retention.bytes; {TIERED_SPACE_HINT}",
        )

    def follower_error(self) -> StorageFull | None:
        """Return an error if a follower has no space for its leader's batches, else None."""
        if self._lacks_inodes(self.reserve_inodes // 2):
            return StorageFull(
                f"about {self.free_inodes} inodes are free, less than half of the "
                f"{self.reserve_inodes} that disk_reserve_bytes reserves",
                hint=INODES_HINT,
            )
        if self._free_bytes is None or 2 * self.free_bytes >= self.reserve_bytes:
            return None
        return StorageFull(
            f"about {self.free_bytes} bytes are free, less than half of disk_reserve_bytes"
        )

    def appended(self, size_bytes: int, segment_bytes: int) -> None:
        """Account for a batch appended to a log whose segment size is `segment_bytes`."""
        self._appended_bytes += size_bytes
        # A batch starts at most one segment, and any two consecutive segments together exceed
        # `segment_bytes`.
        self._used_inodes += SEGMENT_INODES * min(1, 2 * size_bytes / segment_bytes)

    def claim_bytes(self, size_bytes: int) -> None:
        """Count bytes that were written outside a log as used until the next measurement."""
        self._appended_bytes += size_bytes

    def claim_inodes(self, inodes: int) -> None:
        """Count inodes for files about to be created as used until the next measurement."""
        self._used_inodes += inodes
