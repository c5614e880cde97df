"""A CRC over a range of batches, used to compare replicas.

The CRC covers the stored bytes of consecutive whole batches. It does not depend on segment
boundaries or on the size of the reads.
"""

from crc32c import crc32c

from ringlog.storage.log.read import ReadPlan
from ringlog.storage.types import Offset


class RangeDigest:
    """A running CRC over a range of batches. Calls to `add` run on a worker, one at a time.

    Attributes:
        next_offset: Exclusive end of the batches read so far.
        size_bytes: Total size of those batches.
        crc: Their CRC-32C.
    """

    def __init__(self, offset: Offset) -> None:
        """Start at the batch that contains `offset`."""
        self.next_offset = offset
        self.size_bytes = 0
        self.crc = 0

    def add(self, plan: ReadPlan) -> int | None:
        """Run a read plan and add its batches to the CRC.

        Returns:
            The number of bytes read, which is 0 if no whole batch remains before the plan's end.
                None if the log changed after planning, in which case the caller must plan again.

        Raises:
            DamagedLog, ReadFailed: The replica is damaged.
        """
        found = plan.run(cached_only=False)
        if found is None:
            return None
        self.crc = crc32c(found.data, self.crc)
        self.size_bytes += len(found.data)
        self.next_offset = found.next_offset
        return len(found.data)
