"""Serves fetches below the local start from a bounded cache, which reads ahead.

The unit is a *slice*: one partition's batches in one pack, which take one request to read. A fetch
that misses starts a load and waits like one at the end of a log, so it holds no thread.

With many readers, a slice is only a part of that, so that each has a share of the cache. If even
those do not fit, a load is deferred, because evicting an unread slice would download it twice.

A slice serves only offsets that were below the local start when its history was opened. Those never
change, so a new catalogue does not outdate the cache.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import NamedTuple

from ringlog.archive.history_reader import PartitionHistory, Place, part_with
from ringlog.archive.packs import Part
from ringlog.broker.cluster.context import Context
from ringlog.broker.replicas.manager import PartitionManager
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.tiering.access import HistoryAccess, unavailable
from ringlog.client.errors import BrokerError, ErrorInfo, own_copy
from ringlog.storage.errors import DamagedState
from ringlog.storage.log.read import ReadResult
from ringlog.storage.records.ranges import batches_from, through
from ringlog.storage.types import Offset

WAIT_MS = 2_000
"""A fetch waits this long for the store. Then it gets a retriable error, and the load goes on."""
MAX_LOADS = 16
MAX_LOADS_AHEAD = 12
PACKS_AHEAD = 8
BYTES_AHEAD = 24 << 20
MIN_SLICE_BYTES = 64 << 10
"""A smaller slice counts as this large, which limits their number."""
IDLE_MS = 30_000
FAILURE_MS = 500
"""A failed load answers the fetches of its offset for this long."""
MAX_BLOCKED = 4_096
MIN_LOAD_BYTES = 2 << 20
"""The room that a load needs, which is the size of a large extent."""
UNREAD_MS = 10_000
"""A slice that no reader has finished or touched for this long counts as abandoned."""
DEFERRED_MS = 200
"""One deferred load starts this often even without room, so that no reader waits for others."""


class _Source(NamedTuple):
    """A partition during one leadership. An unsafe recovery ends that."""

    partition: Partition
    epoch: int


@dataclass(eq=False, slots=True)
class _Slice:
    source: _Source
    history: PartitionHistory
    place: Place
    end: int
    """It serves only the offsets below this."""
    size_bytes: int
    """An estimate while it is being read ahead."""
    parts: Sequence[Part] = ()
    is_loading: bool = False
    is_finished: bool = False
    """Whether a reader has reached its end."""
    used_ms: int = 0
    ends_pack: bool = True
    """Whether the partition's next batch is in another pack."""
    begin: int = -1
    """Its first offset, or -1 if it was read ahead."""

    @property
    def key(self) -> tuple[str, int]:
        return self.place.key, self.begin


class HistoryReads:
    """The cache and the loads of all partitions. Reactor thread only."""

    def __init__(
        self, context: Context, partitions: PartitionManager, access: HistoryAccess
    ) -> None:
        self._cached_bytes = 0
        self._runtime = context.runtime
        self._max_bytes = context.config.history_cache_bytes
        self._partitions = partitions
        self._access = access
        self._slices: dict[_Source, dict[tuple[str, int], _Slice]] = {}
        self._by_use: dict[_Slice, None] = {}
        self._loads: dict[tuple[_Source, int] | _Slice, int] = {}
        """When each load began, oldest first: of an offset for a fetch, or of a slice ahead."""
        self._failures: dict[tuple[_Source, int], tuple[int, BrokerError]] = {}
        self._blocked: dict[tuple[Partition, int], tuple[int, ErrorInfo]] = {}
        """The time and the error of each offset's last read, if that failed."""
        self._waiting: dict[Partition, None] = {}
        self._is_sweep_due = False
        self._deferred: dict[_Source, int] = {}
        """The offsets whose loads wait for room, oldest first."""
        self._is_deferred_due = False
        self._missed_ms: dict[_Source, int] = {}
        """When each partition that is being read last missed the cache."""

    def read(
        self, partition: Partition, offset: int, max_bytes: int, wanted_end: int | None = None
    ) -> ReadResult | None:
        """Return batches from an offset, or None and wake the partition's readers later.

        No batch starts at or after `wanted_end`.

        Raises:
            OffsetNotAvailable, PartitionDamaged: The store fails, or lacks the offset.
        """
        source = _Source(partition, partition.leader_epoch)
        for one in self._slices.get(source, {}).values():
            if offset < one.end and (part := part_with(one.parts, offset)) is not None:
                batches = part[1] if wanted_end is None else through(part[1], wanted_end)
                data, end = batches_from(batches, offset, one.end, max_bytes)
                one.is_finished = end >= min(one.end, one.parts[-1][0].end)
                self._touch(one)
                self._blocked.pop((partition, offset), None)
                if max_bytes > 1:  # metrics and dead-lettering ask for one batch, and no more
                    self._read_ahead(one)
                if one.is_finished and self._deferred and self._has_room():
                    self._load_deferred()
                return ReadResult(data, Offset(end))
        now_ms = self._runtime.monotonic_ms()
        until_ms, error = self._failures.get((source, offset), (0, None))
        if error is None or now_ms >= until_ms:
            if now_ms - self._begin_load(source, offset) < WAIT_MS:
                self._waiting[partition] = None
                return None
            error = slow_store(partition)
        if len(self._blocked) < MAX_BLOCKED:
            self._blocked[partition, offset] = (now_ms, error.info())
            self._sweep_later()
        raise own_copy(error)

    def blocked(self) -> Iterator[tuple[Partition, int, ErrorInfo]]:
        """Yield the offsets at which readers have lately been stopped, with their errors."""
        for (partition, offset), (_, error) in self._blocked.items():
            yield partition, offset, error

    # -- loading ---------------------------------------------------------------------------

    def _begin_load(self, source: _Source, offset: int) -> int:
        """Load an offset if nothing else does. Return when the load to wait for began."""
        key = self._expected(source, offset) or (source, offset)
        if key in self._loads:
            return self._loads[key]
        now_ms = self._missed_ms[source] = self._runtime.monotonic_ms()
        if len(self._loads) >= MAX_LOADS:
            return next(reversed(self._loads.values()))
        if self._has_room():
            self._load_offset(source, offset)
        else:
            self._deferred.setdefault(source, offset)
            self._load_deferred_later()
        return now_ms

    def _has_room(self) -> bool:
        since_ms = self._runtime.monotonic_ms() - UNREAD_MS
        unread = (one for one in self._by_use if not one.is_finished and one.used_ms > since_ms)
        load_bytes = min(MIN_LOAD_BYTES, self._max_bytes // MAX_LOADS)
        needed_bytes = sum(one.size_bytes for one in unread) + (len(self._loads) + 1) * load_bytes
        return needed_bytes <= self._max_bytes

    def _load_deferred(self) -> None:
        if self._deferred and len(self._loads) < MAX_LOADS:
            source = next(iter(self._deferred))
            offset = self._deferred.pop(source)
            if source.partition.closed_by is None and (source, offset) not in self._loads:
                self._load_offset(source, offset)

    def _load_deferred_later(self) -> None:
        def load() -> None:
            self._is_deferred_due = False
            self._load_deferred()
            self._load_deferred_later()

        if self._deferred and not self._is_deferred_due:
            self._is_deferred_due = True
            self._runtime.call_at(self._runtime.monotonic_ms() + DEFERRED_MS, load)

    def _load_offset(self, source: _Source, offset: int) -> None:
        key = (source, offset)
        if self._deferred.get(source) == offset:
            del self._deferred[source]
        max_bytes = self._max_bytes // 2 // max(MAX_LOADS // 2, len(self._missed_ms))
        end = source.partition.log.log_start

        def load(history: PartitionHistory) -> _Slice:
            place, parts, ends_pack = history.parts_from(offset, max_bytes)
            return _Slice(
                source,
                history,
                place,
                end,
                _size_of(parts),
                parts,
                ends_pack=ends_pack,
                begin=parts[0][0].begin,
            )

        def loaded(found: _Slice | None, error: BrokerError | None) -> None:
            if found is not None:
                self._add(found)
            elif error is not None:
                self._failures[source, offset] = (self._runtime.monotonic_ms() + FAILURE_MS, error)
            self._end_load(key)

        self._loads[key] = self._runtime.monotonic_ms()
        self._access.run(source.partition, load, loaded)

    def _expected(self, source: _Source, offset: int) -> _Slice | None:
        """Return the slice that is being read ahead for a reader who has got to this offset."""
        slices = self._slices.get(source, {})
        for one in slices.values():
            if one.parts and one.ends_pack and one.parts[-1][0].end == offset < one.end:
                for place in islice(one.history.after(one.place), PACKS_AHEAD):
                    later = slices.get((place.key, -1))
                    if later is None or later.parts:
                        break
                    if later.is_loading:
                        return later
        return None

    def _read_ahead(self, current: _Slice) -> None:
        source, history = current.source, current.history
        if current.parts[-1][0].end >= current.end or not current.ends_pack or self._deferred:
            return
        # Half of the cache is shared out for this, so that it evicts nothing that is still unread.
        left_bytes = min(
            BYTES_AHEAD, self._max_bytes // 2 // max(len(self._slices), len(self._missed_ms))
        )
        for place in islice(history.after(current.place), PACKS_AHEAD):
            share = place.span.shares[history.number]
            size_bytes = max(MIN_SLICE_BYTES, share.size_bytes // place.span.packs)
            left_bytes -= size_bytes
            if left_bytes < 0 or len(self._loads) >= MAX_LOADS_AHEAD:
                return
            if (place.key, -1) in self._slices.get(source, ()):
                continue
            unread_bytes = sum(one.size_bytes for one in self._by_use if not one.is_finished)
            if unread_bytes + size_bytes > self._max_bytes * 3 // 4:
                return
            ahead = _Slice(source, history, place, current.end, size_bytes, is_loading=True)
            self._add(ahead)
            self._loads[ahead] = self._runtime.monotonic_ms()
            self._access.run(source.partition, partial(_load, ahead), partial(self._loaded, ahead))

    def _loaded(self, one: _Slice, parts: Sequence[Part] | None, _error: object) -> None:
        """After a failure the slice stays empty. The fetch that gets there loads and reports it."""
        if one in self._by_use:
            self._remove(one)
            one.parts = parts or ()
            one.size_bytes = _size_of(one.parts)
            one.is_loading = False
            self._add(one)
        self._end_load(one)

    def _end_load(self, key: tuple[_Source, int] | _Slice) -> None:
        del self._loads[key]
        self._sweep_later()
        waiting, self._waiting = self._waiting, {}
        readers = [one for partition in waiting for one in self._partitions.readers.gone(partition)]
        for reader in readers:
            reader.wake()

    # -- the cache -------------------------------------------------------------------------

    def _add(self, new: _Slice) -> None:
        if (old := self._slices.get(new.source, {}).get(new.key)) is not None:
            self._remove(old)
        while self._by_use and self._cached_bytes + new.size_bytes > self._max_bytes:
            finished = (one for one in self._by_use if one.is_finished)
            self._remove(next(finished, None) or next(iter(self._by_use)))
        self._slices.setdefault(new.source, {})[new.key] = new
        self._cached_bytes += new.size_bytes
        self._touch(new)

    def _touch(self, one: _Slice) -> None:
        one.used_ms = self._runtime.monotonic_ms()
        self._by_use.pop(one, None)
        self._by_use[one] = None

    def _remove(self, one: _Slice) -> None:
        del self._by_use[one]
        del self._slices[one.source][one.key]
        if not self._slices[one.source]:
            del self._slices[one.source]
        self._cached_bytes -= one.size_bytes

    def _sweep_later(self) -> None:
        if not self._is_sweep_due and (
            self._by_use or self._failures or self._blocked or self._missed_ms
        ):
            self._is_sweep_due = True
            self._runtime.call_at(self._runtime.monotonic_ms() + IDLE_MS // 3, self._sweep)

    def _sweep(self) -> None:
        now_ms = self._runtime.monotonic_ms()
        for one in [one for one in self._by_use if now_ms - one.used_ms >= IDLE_MS]:
            self._remove(one)
        self._missed_ms = {key: ms for key, ms in self._missed_ms.items() if now_ms - ms < IDLE_MS}
        self._failures = {key: one for key, one in self._failures.items() if now_ms < one[0]}
        self._blocked = {
            key: one for key, one in self._blocked.items() if now_ms - one[0] < IDLE_MS
        }
        self._is_sweep_due = False
        self._sweep_later()


def slow_store(partition: Partition) -> BrokerError:
    """Return the error for a request that has waited long enough for the store."""
    return unavailable(partition, "the object store has not answered yet")


def _load(one: _Slice, _newest: PartitionHistory) -> Sequence[Part]:
    try:
        return one.history.parts_of(one.place, one.end)
    except DamagedState:
        return ()


def _size_of(parts: Sequence[Part]) -> int:
    return max(MIN_SLICE_BYTES, sum(len(data) for _, data in parts))
