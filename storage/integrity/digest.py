"""A CRC over a range of batches, used to compare replicas.

The CRC covers the stored bytes of consecutive whole batches. It does not depend on segment
boundaries or on the size of the reads.

Compacted replicas hold the same records in different bytes. Their CRC therefore leaves out empty
batches and producer ids, and covers the records in uncompressed form.
"""

import struct

from crc32c import crc32c

from ringlog.storage.errors import CorruptBatch
from ringlog.storage.log.read import ReadPlan
from ringlog.storage.records.batch import HEADER_SIZE, iter_batches
from ringlog.storage.records.gaps import record_bytes
from ringlog.storage.state.compaction_state import CompactionState
from ringlog.storage.types import Offset

_BATCH = struct.Struct(">qiiqi")


class RangeDigest:
    """A running CRC over a range of batches. Calls to `add` run on a worker, one at a time.

    Attributes:
        next_offset: Exclusive end of the batches read so far.
        size_bytes: Total size of those batches.
        crc: Their CRC-32C.
        compaction: The log's compaction state when the digest began.
    """

    def __init__(self, offset: Offset, compaction: CompactionState | None = None) -> None:
        """Start at the batch that contains `offset`."""
        self.compaction = compaction or CompactionState()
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
        if self.compaction.target:
            self._add_records(found.data)
        else:
            self._add_bytes(found.data)
        self.next_offset = found.next_offset
        return len(found.data)

    def _add_bytes(self, data: bytes) -> None:
        self.crc = crc32c(data, self.crc)
        self.size_bytes += len(data)

    def _add_records(self, data: bytes) -> None:
        for position, header in iter_batches(data):
            if header.is_empty:
                continue
            self._add_bytes(_BATCH.pack(
                header.base_offset, header.last_offset_delta, header.leader_epoch,
                header.base_timestamp, header.record_count,
            ))  # fmt: skip
            batch = data[position : position + header.size_bytes]
            try:
                self._add_bytes(record_bytes(batch, header))
            except CorruptBatch:  # compaction leaves such a batch as it is
                self._add_bytes(batch[HEADER_SIZE:])
