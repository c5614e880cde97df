"""A CRC over a range of batches, read in pieces, by which replicas are compared.

Owns what is digested. Must not know other replicas.

Invariants:
    RG1 Whole batches as they are on the disk, one behind the other: how they are cut into segments
        and pieces does not matter.
"""

from crc32c import crc32c

from ringlog.storage.log.read import ReadPlan
from ringlog.storage.types import Offset


class RangeDigest:
    """One range under way; `add` runs on a worker, one call at a time.

    Attributes:
        next_offset: end of what was read (exclusive).
        size_bytes: of the batches read.
        crc: CRC-32C of them.
    """

    def __init__(self, offset: Offset) -> None:
        """Begin with the batch that contains `offset`."""
        self.next_offset = offset
        self.size_bytes = 0
        self.crc = 0

    def add(self, plan: ReadPlan) -> int | None:
        """Read on; return the bytes read, or 0 when no whole batch is left below the plan's end.

        None: the log has changed meanwhile. Plan again.

        Raises:
            DamagedLog, ReadFailed: the replica is damaged.
        """
        found = plan.run(cached_only=False)
        if found is None:
            return None
        self.crc = crc32c(found.data, self.crc)
        self.size_bytes += len(found.data)
        self.next_offset = found.next_offset
        return len(found.data)
