"""Keeps partly delivered batches, so that each is not read and decompressed for every lease.

Native fetches of ranges and Kafka's share consumers use one cache. A batch leaves it when it has
been idle for a while, or to make room.

A batch is *spent* once as many offsets have been sent as it has. Returned leases, retries and other
groups count too, so some of its records may still be wanted. Spent batches therefore stay, but only
a few, and they are the first to make room.
"""

from dataclasses import dataclass
from typing import NamedTuple

from ringlog.broker.replicas.partition import Partition
from ringlog.broker.runtime.interface import Runtime
from ringlog.storage.records.cutting import IndexedBatch

CACHE_BYTES = 64 << 20
CACHE_BATCHES = 1_024
BATCHES_PER_SOURCE = 32
"""Bounds a search. Each group of a partition works on one or two batches at a time."""
SPENT_BATCHES = 16
IDLE_MS = 60_000
SWEEP_MS = 5_000


class Source(NamedTuple):
    """The state of the log that a batch was read from.

    A later leader may reuse the batch's offsets, and compaction may remove its records. Either
    gives a new source, under which the old batch is not found.
    """

    partition: Partition
    leader_epoch: int
    log_changes: int
    group_id: str
    """The share group that may get the batch. Native members skip one-group copies themselves."""


def source_of(partition: Partition, group_id: str = "") -> Source:
    """Return a partition's present source. Call this before the read."""
    return Source(partition, partition.leader_epoch, partition.log.changes, group_id)


@dataclass(eq=False, slots=True)
class _Entry:
    source: Source
    batch: IndexedBatch
    unsent: int
    """The number of offsets left to send. The batch is spent at 0 or below."""
    used_ms: int = 0


class BatchCache:
    """Verified batches of the committed view. Reactor thread only."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._by_source: dict[Source, dict[int, _Entry]] = {}
        """Entries by base offset. Here and below, the least recently used comes first."""
        self._by_use: dict[_Entry, None] = {}
        self._spent: dict[_Entry, None] = {}
        self._is_sweep_due = False
        self.size_bytes = 0

    @property
    def max_batch_bytes(self) -> int:
        """A batch that decompresses to more is sent whole."""
        return CACHE_BYTES // 4

    def batches(self, source: Source) -> list[IndexedBatch]:
        """Return the batches of a source. Any thread may use the result."""
        return [entry.batch for entry in self._by_source.get(source, {}).values()]

    def note_cut(self, source: Source, batch: IndexedBatch, offsets: int) -> None:
        """Note that this many offsets of a batch were sent, and keep it for the rest."""
        header = batch.header
        entry = self._by_source.get(source, {}).get(header.base_offset)
        if entry is None:
            entry = _Entry(source, batch, unsent=header.next_offset - header.base_offset)
        else:
            self._remove(entry)
        entry.unsent -= offsets
        if batch.memory_bytes > CACHE_BYTES:
            return
        entry.used_ms = self._runtime.monotonic_ms()
        siblings = self._by_source.setdefault(source, {})
        siblings[header.base_offset] = entry
        self._by_use[entry] = None
        self.size_bytes += entry.batch.memory_bytes
        if entry.unsent <= 0:
            self._spent[entry] = None
        if len(self._spent) > SPENT_BATCHES:
            self._remove(next(iter(self._spent)))
        if len(siblings) > BATCHES_PER_SOURCE:
            self._remove(min(siblings.values(), key=lambda one: one.unsent > 0))
        while self.size_bytes > CACHE_BYTES or len(self._by_use) > CACHE_BATCHES:
            self._remove(next(iter(self._spent or self._by_use)))
        self._sweep_later()

    def _remove(self, entry: _Entry) -> None:
        siblings = self._by_source[entry.source]
        del siblings[entry.batch.header.base_offset]
        if not siblings:
            del self._by_source[entry.source]
        del self._by_use[entry]
        self._spent.pop(entry, None)
        self.size_bytes -= entry.batch.memory_bytes

    def _sweep_later(self) -> None:
        if self._by_use and not self._is_sweep_due:
            self._is_sweep_due = True
            self._runtime.call_at(self._runtime.monotonic_ms() + SWEEP_MS, self._sweep)

    def _sweep(self) -> None:
        self._is_sweep_due = False
        idle_since_ms = self._runtime.monotonic_ms() - IDLE_MS
        for entry in list(self._by_use):
            if entry.used_ms <= idle_since_ms or entry.source.partition.closed_by is not None:
                self._remove(entry)
        self._sweep_later()
