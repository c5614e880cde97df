"""Check a history of client operations for consistency anomalies.

The checker sees only what clients observed, so it works for both simulated and real clusters. It
reports these kinds of anomaly:

    lost          an acknowledged record is missing, and no deletion explains it
    deleted       the log start offset advanced without a delete request or retention
    phantom       a record was read although it was never sent or its send definitely failed
    duplicate     one record is stored at two offsets
    reorder       one producer's records are out of order within a partition
    inconsistent  different records were seen at the same offset
    skip          a reader skipped existing records
    backwards     a reader moved back, or the log ended before the reader's position
    dirty         a read or an end offset exposed uncommitted records (needs `committed_end`)
    stale         a reported end offset was lower than one known before the request
    missed        no member of the consumer group received a record

Source: the checker of jepsen.tests.kafka.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

import msgspec

from ringlog.storage.types import TopicPartition

OPEN, STORED, FAILED, UNKNOWN = "open", "stored", "failed", "unknown"

NO_LIMIT = 1 << 62
"""An offset higher than any real one."""


class Write(msgspec.Struct, gc=False):
    """One record passed to a producer. `number` is its position in the producer's send order."""

    producer: str
    number: int
    partition: TopicPartition
    state: str = OPEN
    offset: int = -1


class Final(NamedTuple):
    """The final contents of one partition, as read by a client after the workload has stopped."""

    log_start: int
    end: int
    records: Mapping[int, bytes]
    gaps: tuple[tuple[int, int], ...] = ()
    """The ranges that failovers have left unused, in ascending order."""

    def used_offsets(self) -> Iterator[int]:
        """Yield the offsets from `log_start` to `end` that are in no gap."""
        offset = self.log_start
        for start, end in (*self.gaps, (self.end, self.end)):
            yield from range(offset, min(start, self.end))
            offset = max(offset, end)


class History:
    """The client operations of one run, and the anomalies found in them.

    Attributes:
        writes: All writes, by record value. Values are unique.
        anomalies: Descriptions of the anomalies, each starting with its kind and a colon.
    """

    def __init__(self) -> None:
        self.writes: dict[bytes, Write] = {}
        self.anomalies: list[str] = []
        self.weak: set[str] = set()
        """Topics whose acks do not guarantee a majority flush, and which may therefore lose
        records.
        """
        self._seen: dict[TopicPartition, dict[int, bytes]] = {}
        self._next: dict[tuple[str, TopicPartition], int] = {}
        self._deleted_ends: dict[tuple[str, TopicPartition], int] = {}
        self._delivered: dict[TopicPartition, set[int]] | None = None
        """Offsets delivered to group members, by partition. None if the run has no group."""
        self.committed_end: Callable[[TopicPartition], int] = _unknown
        """Returns a partition's true committed end offset. The simulator knows this and sets it."""
        self.is_removable: Callable[[TopicPartition, int], bool] = lambda _partition, _offset: False
        """Returns True if compaction may remove the record at an offset. The simulator sets it."""
        self._ends: dict[TopicPartition, int] = {}
        self._deletable: dict[TopicPartition, int] = {}
        self.excused = 0
        """Number of acknowledged writes that were not checked because they were validly deleted."""
        self.reads = 0
        self.open = 0
        """Number of writes that have no outcome yet."""

    # -- client events -----------------------------------------------------------------------

    def invoke(self, value: bytes, producer: str, number: int, partition: TopicPartition) -> None:
        """Record that a value was passed to a producer."""
        assert value not in self.writes, "values are unique"
        self.writes[value] = Write(producer, number, partition)
        self.open += 1

    def stored(self, value: bytes, offset: int) -> None:
        """Record that a write was acknowledged. `offset` is -1 if the ack did not include one."""
        write = self.writes[value]
        write.state, write.offset = STORED, offset
        if write.partition.topic not in self.weak:
            self._advance_end(write.partition, offset + 1)
        self.open -= 1

    def failed(self, value: bytes, *, is_known: bool) -> None:
        """Record that a write failed. `is_known` means that it was definitely not stored."""
        self.writes[value].state = FAILED if is_known else UNKNOWN
        self.open -= 1

    def read(self, reader: str, partition: TopicPartition, offset: int, value: bytes) -> None:
        """Record that a reader received a record, and check its offset and value."""
        self.reads += 1
        if offset >= self.committed_end(partition):
            self._report(f"dirty: {reader} read {partition}@{offset}, which is not committed")
        self._advance_end(partition, offset + 1)
        key = (reader, partition)
        expected = self._next.get(key)
        self._next[key] = offset + 1
        if expected is not None and offset < expected:
            self._report(f"backwards: {reader} read {partition}@{offset}, {expected} was next")
        elif expected is not None and not all(
            self.is_removable(partition, skipped)
            for skipped in range(max(expected, self._deleted_ends.get(key, 0)), offset)
        ):
            self._report(f"skip: {reader} read {partition}@{offset}, {expected} was next")
        self._see(reader, partition, offset, value)

    def expect_group(self) -> None:
        """Require that a consumer group receives every record in the final contents."""
        self._delivered = {}

    def delivered(self, member: str, partition: TopicPartition, offset: int, value: bytes) -> None:
        """Record a delivery to a group member. Deliveries may repeat and arrive in any order."""
        assert self._delivered is not None, "call expect_group() first"
        self._delivered.setdefault(partition, set()).add(offset)
        self._see(member, partition, offset, value)

    def _see(self, reader: str, partition: TopicPartition, offset: int, value: bytes) -> None:
        seen = self._seen.setdefault(partition, {})
        if seen.setdefault(offset, value) != value:
            self._report(f"inconsistent: {partition}@{offset} is {_show(seen[offset])}, {reader} "
                         f"read {_show(value)}")  # fmt: skip

    def deleted(self, reader: str, partition: TopicPartition, begin: int, end: int) -> None:
        """Record that a reader found offsets [begin, end) deleted.

        It may still receive earlier records that it had prefetched.
        """
        del begin
        self._deleted_ends[reader, partition] = end

    def log_ended_before(
        self, reader: str, partition: TopicPartition, offset: int, end: int
    ) -> None:
        """Report that a reader at `offset` found the log ending at the lower offset `end`."""
        self._report(f"backwards: {reader} stood at {partition}@{offset}, the end is {end}")

    def end(self, partition: TopicPartition) -> int:
        """Return a lower bound on the log's end offset, based on what clients have observed."""
        return self._ends.get(partition, 0)

    def observed_end(self, partition: TopicPartition, known: int, end: int) -> None:
        """Check a reported end offset. `known` is the lower bound from before the request."""
        if end < known:
            self._report(f"stale: {partition} was said to end at {end}, {known} was known before")
        if end > self.committed_end(partition):
            self._report(f"dirty: {partition} was said to end at {end}, which is not committed")
        self._advance_end(partition, end)

    def may_delete(self, partition: TopicPartition, before: int) -> None:
        """Allow records below offset `before` to be removed by a request or by retention."""
        self._deletable[partition] = max(before, self._deletable.get(partition, 0))

    def observed_start(self, partition: TopicPartition, log_start: int) -> None:
        """Check that a reported log start offset is explained by allowed deletions."""
        explained = self._deletable.get(partition, 0)
        if log_start > explained:
            self._report(f"deleted: {partition} begins at {log_start}, and nothing explains more "
                         f"than {explained}")  # fmt: skip

    def _advance_end(self, partition: TopicPartition, end: int) -> None:
        if end > self._ends.get(partition, 0):
            self._ends[partition] = end

    # -- final check -------------------------------------------------------------------------

    def check(self, final: Mapping[TopicPartition, Final]) -> list[str]:
        """Check the history against the final partition contents, and return all anomalies."""
        locations: dict[bytes, tuple[TopicPartition, int]] = {}
        for partition, found in final.items():
            for offset in found.used_offsets():
                if offset not in found.records and not self.is_removable(partition, offset):
                    self._report(f"skip: {partition}@{offset} cannot be read at the end")
            for offset, value in found.records.items():
                self._check_location(locations, partition, offset, value)
            if self._delivered is not None:
                for offset in sorted(found.records.keys() - self._delivered.get(partition, set())):
                    self._report(f"missed: no member of the group was given {partition}@{offset}")
        self._check_reads(final)
        self._check_writes(final, locations)
        self._check_order(locations)
        return self.anomalies

    def _check_location(
        self,
        locations: dict[bytes, tuple[TopicPartition, int]],
        partition: TopicPartition,
        offset: int,
        value: bytes,
    ) -> None:
        where = locations.setdefault(value, (partition, offset))
        if where != (partition, offset):
            self._report(f"duplicate: {_show(value)} is at {where[0]}@{where[1]} and "
                         f"{partition}@{offset}")  # fmt: skip
        write = self.writes.get(value)
        if write is None or write.partition != partition:
            self._report(f"phantom: {_show(value)} at {partition}@{offset} was never written there")
        elif write.state == FAILED:
            self._report(f"phantom: {_show(value)} at {partition}@{offset} has failed")

    def _check_reads(self, final: Mapping[TopicPartition, Final]) -> None:
        """Check that every record read earlier is still present, unless it was validly deleted."""
        for partition, seen in self._seen.items():
            found = final.get(partition)
            if found is None:
                continue
            deleted_end = self._deleted_end(partition, found)
            for offset, value in seen.items():
                if offset < deleted_end or self._is_compacted(partition, offset, found):
                    write = self.writes.get(value)
                    if write is None or write.state == FAILED:
                        self._report(f"phantom: {_show(value)} was read at {partition}@{offset}")
                elif found.records.get(offset) != value:
                    self._report(f"inconsistent: {partition}@{offset} was read as {_show(value)}, "
                                 f"is {_show(found.records.get(offset))}")  # fmt: skip

    def _check_writes(
        self,
        final: Mapping[TopicPartition, Final],
        locations: Mapping[bytes, tuple[TopicPartition, int]],
    ) -> None:
        for value, write in self.writes.items():
            found = final.get(write.partition)
            if write.state != STORED or found is None or write.partition.topic in self.weak:
                continue
            is_deleted = 0 <= write.offset < self._deleted_end(write.partition, found)
            if is_deleted or self._is_compacted(write.partition, write.offset, found):
                self.excused += 1
                continue
            where = locations.get(value)
            if where is None and write.offset >= 0:
                self._report(f"lost: {_show(value)}, acknowledged at {write.partition}@"
                             f"{write.offset}")  # fmt: skip
            elif where is not None and 0 <= write.offset != where[1]:
                self._report(f"inconsistent: {_show(value)} was acknowledged at {write.offset} and "
                             f"is at {where[1]}")  # fmt: skip

    def _is_compacted(self, partition: TopicPartition, offset: int, found: Final) -> bool:
        return offset not in found.records and self.is_removable(partition, offset)

    def _deleted_end(self, partition: TopicPartition, found: Final) -> int:
        """Return the offset below which records are both gone and allowed to be deleted."""
        return min(found.log_start, self._deletable.get(partition, 0))

    def _check_order(self, locations: Mapping[bytes, tuple[TopicPartition, int]]) -> None:
        last: dict[tuple[str, TopicPartition], tuple[int, int]] = {}
        ordered = sorted(
            (write.producer, write.partition, write.number, locations[value][1])
            for value, write in self.writes.items()
            if value in locations
        )
        for producer, partition, number, offset in ordered:
            key = (producer, partition)
            before = last.get(key)
            if before is not None and offset <= before[1]:
                self._report(f"reorder: {producer} number {number} is at {partition}@{offset}, "
                             f"number {before[0]} at {before[1]}")  # fmt: skip
            last[key] = (number, offset)

    def _report(self, what: str) -> None:
        self.anomalies.append(what)


def _unknown(partition: TopicPartition) -> int:
    del partition
    return NO_LIMIT


def _show(value: bytes | None) -> str:
    if value is None:
        return "nothing"
    return value[:32].decode(errors="replace")
