"""Checks compacted replicas against the committed log, which the checker keeps uncompacted.

- CO1: Every record of a replica is the committed record at that offset.
- CO2: A committed record is missing only if its key has a later record, or if it is a tombstone
  that is not the last record of the log.
- CO3: A replica that has passed the last record of a key has the same value for that key as the
  committed log. In particular, a deleted key does not come back.
- CO4: Replicas that have compacted equally far hold the same records.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

from ringlog.broker.replicas.partition import Partition
from ringlog.storage.errors import StorageError
from ringlog.storage.records.batch import iter_batches
from ringlog.storage.records.codec import Record, decode_records
from ringlog.storage.segments.segment import Segment
from ringlog.storage.types import Offset
from ringlog.tools.simulator.violation import Violation


@dataclass(slots=True)
class CheckedPart:
    """What earlier checks have read from one open replica. A rewrite creates new segments."""

    ends: dict[tuple[Segment, int], int] = field(default_factory=dict)
    """The offset up to which each segment has been checked, by segment and first offset."""
    held: set[int] = field(default_factory=set)
    """The offsets that had a record."""


class CompactionModel:
    """The committed records of one compacted partition."""

    def __init__(self) -> None:
        self._records: dict[int, Record] = {}
        self._by_key: dict[bytes | None, list[Record]] = {}
        self.target = 0
        """No replica has been told to compact beyond this offset."""

    def add(self, batch: bytes) -> None:
        """Add the next committed batch."""
        for record in decode_records(batch):
            self._records[record.offset] = record
            self._by_key.setdefault(record.key, []).append(record)

    def is_removable(self, offset: int) -> bool:
        """Return True if compaction may remove the record at `offset`."""
        record = self._records.get(offset)
        if record is None or offset + 1 not in self._records:
            return False
        return record.value is None or self._by_key[record.key][-1] is not record

    def check(self, partition: Partition, checked: CheckedPart) -> bool:
        """Check CO1 to CO3 on what is not in `checked` yet. Return False if it is corrupted."""
        log, name = partition.log, f"{partition.group.me} {partition.key}"
        start, end = log.log_start, min(partition.readable_end, len(self._records))
        segments = log.segments()
        bounds = [start, *(max(start, min(one.base_offset, end)) for one in segments[1:]), end]
        ends = dict(zip(zip(segments, bounds, strict=False), bounds[1:], strict=True))
        unchecked = [range(checked.ends.get(part, part[1]), stop) for part, stop in ends.items()]
        try:
            held = {one.offset: one for span in unchecked for one in _read(partition, span)}
        except StorageError:
            return False
        committed = [self._records[offset] for span in unchecked for offset in span]
        for record in committed:
            if held.get(record.offset, record) != record:
                raise Violation("CO1", f"{name} has {held[record.offset]}, which was not committed")
            if record.offset not in held and not self.is_removable(record.offset):
                raise Violation("CO2", f"{name} has lost {record}")
        checked.ends = ends
        checked.held.difference_update(*unchecked)
        checked.held.update(held)
        for key in dict.fromkeys(record.key for record in committed):
            versions = self._by_key[key]
            kept = [one for one in versions if one.offset >= start and one.offset in checked.held]
            if kept and versions[-1].offset < end and kept[-1].value != versions[-1].value:
                raise Violation("CO3", f"{name} has {kept[-1]}, but the last is {versions[-1]}")
        return True

    def check_equal(self, replicas: Sequence[Partition]) -> None:
        """Check the whole logs of a quiescent partition, and then CO4."""
        start = max(replica.log.log_start for replica in replicas)
        seen: dict[tuple[int, int], set[int]] = {}
        for replica in replicas:
            checked, state = CheckedPart(), replica.log.compaction
            if self.check(replica, checked) and not state.is_due:
                held = {offset for offset in checked.held if offset >= start}
                if seen.setdefault((state.clean, state.purged), held) != held:
                    raise Violation("CO4", f"the replicas of {replica.key} differ at {state}")


def _read(partition: Partition, span: range) -> list[Record]:
    records, offset = [], Offset(span.start)
    while offset < span.stop:
        found = partition.log.read(offset, 1 << 16, end=partition.readable_end)
        assert found is not None
        for position, header in iter_batches(found.data):
            records += decode_records(found.data, position, header)
        offset = found.next_offset
    return [one for one in records if one.offset in span]
