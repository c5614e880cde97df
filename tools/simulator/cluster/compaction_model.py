"""Checks compacted replicas against the committed log, which the checker keeps uncompacted.

- CO1: Every record of a replica is the committed record at that offset.
- CO2: A committed record is missing only if its key has a later record, or if it is a tombstone
  that is not the last record of the log.
- CO3: A replica that has passed the last record of a key has the same value for that key as the
  committed log. In particular, a deleted key does not come back.
- CO4: Replicas that have compacted equally far hold the same records.
"""

from collections.abc import Sequence

from ringlog.broker.replicas.partition import Partition
from ringlog.storage.errors import StorageError
from ringlog.storage.records.batch import iter_batches
from ringlog.storage.records.codec import Record, decode_records
from ringlog.tools.simulator.violation import Violation


class CompactionModel:
    """The committed records of one compacted partition."""

    def __init__(self) -> None:
        self._records: dict[int, Record] = {}
        self._latest: dict[bytes | None, Record] = {}

    def add(self, batch: bytes) -> None:
        """Add the next committed batch."""
        for record in decode_records(batch):
            self._records[record.offset] = self._latest[record.key] = record

    def is_removable(self, offset: int) -> bool:
        """Return True if compaction may remove the record at `offset`."""
        record = self._records.get(offset)
        if record is None or offset + 1 not in self._records:
            return False
        return record.value is None or self._latest[record.key] != record

    def check(self, partition: Partition) -> list[Record] | None:
        """Check CO1 to CO3, and return the replica's records, or None if it is corrupted."""
        start, end = partition.log.log_start, min(partition.readable_end, len(self._records))
        records = _read(partition, end)
        if records is None:
            return None
        name = f"{partition.group.me} {partition.key}"
        held: dict[int, Record] = {one.offset: one for one in records}
        for offset in range(start, end):
            if offset in held and held[offset] != self._records[offset]:
                raise Violation("CO1", f"{name} has {held[offset]}, which was not committed")
            if offset not in held and not self.is_removable(offset):
                raise Violation("CO2", f"{name} has lost {self._records[offset]}")
        for key, record in {one.key: one for one in records}.items():
            latest = self._latest[key]
            if latest.offset < end and record.value != latest.value:
                raise Violation("CO3", f"{name} has {record}, but the key ends with {latest}")
        return records

    def check_equal(self, replicas: Sequence[Partition]) -> None:
        """Check all replicas of a quiescent partition, and then CO4."""
        start = max(replica.log.log_start for replica in replicas)
        seen: dict[tuple[int, int], list[Record]] = {}
        for replica in replicas:
            records, state = self.check(replica), replica.log.compaction
            if records is not None and not state.is_due:
                records = [one for one in records if one.offset >= start]
                if seen.setdefault((state.clean, state.purged), records) != records:
                    raise Violation("CO4", f"the replicas of {replica.key} differ at {state}")


def _read(partition: Partition, end: int) -> list[Record] | None:
    log, records = partition.log, []
    offset = log.log_start
    while offset < end:
        try:
            found = log.read(offset, 1 << 16, end=partition.readable_end)
        except StorageError:
            return None
        assert found is not None
        for position, header in iter_batches(found.data):
            records += decode_records(found.data, position, header)
        offset = found.next_offset
    return [one for one in records if log.log_start <= one.offset < end]
