"""Checks the store and the registry against the committed logs, whenever one of them changes.

It shares only the decoding of objects with the brokers, and sees objects without the damage that
will be undone. It enforces these rules:

- TS1: Every batch from the first offset to the local start is in the store, by the published
  catalogue. Unless someone else has changed the store, the newest checkpoint restores it too.
- TS2: Only `delete_records` and `retention.*`, by the true time and size, move the first offset.
- TS3: The registry's catalogue number, first offsets and ends never decrease.
- TS4: No pack or page is deleted while the published catalogue or a stored checkpoint lists it.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import TYPE_CHECKING

from ringlog.archive import formats
from ringlog.archive.formats import Copy, Span
from ringlog.archive.lineage import checksum_of
from ringlog.archive.packs import decode_pack
from ringlog.registry.history import HistoryRecord
from ringlog.replication.entries import decode_log_start
from ringlog.storage.records.batch import BatchHeader, iter_batches, read_header
from ringlog.storage.state.raft_log import EntryKind
from ringlog.storage.types import Buffer
from ringlog.tools.simulator.clock import EPOCH_MS
from ringlog.tools.simulator.cluster.checks.invariants import batch_of
from ringlog.tools.simulator.tiering.options import DAY_MS, TOPIC
from ringlog.tools.simulator.violation import Violation

if TYPE_CHECKING:
    from ringlog.tools.simulator.tiering.world import TieredWorld


@dataclass(slots=True)
class PartitionModel:
    """All that a partition has ever committed."""

    batches: dict[bytes, BatchHeader] = field(default_factory=dict)
    entries: int = 0
    first: int = 0
    local_start: int = 0
    end: int = 0
    requested: int = 0
    """The highest offset that was passed to `delete_records`."""


class HistoryModel:
    """The model of the tiered topic."""

    def __init__(self, world: TieredWorld) -> None:
        self.partitions = [PartitionModel() for _ in world.partitions]
        self.record = HistoryRecord(0, "enabled")
        self._world = world
        self._counts = world.checker.counts
        self._packs: dict[str, set[tuple[int, bytes]]] = {}
        """The partitions and batches of each pack. By the end of the key."""
        self._pages: dict[str, tuple[Span, ...]] = {}
        self._catalogues: dict[str, Copy] = {}
        """All that were ever stored, by their checksums."""
        self._restorable = Copy("", 0)
        self._checkpoints: dict[str, set[str]] = {}

    def check(self) -> None:
        """Take in what has changed. Raises Violation."""
        if any([self._follow_logs(), self._follow_registry(), self._follow_store()]):
            self._check_coverage(self._published())
            if not self._counts["second-writer"] + self._counts["older-store"]:
                self._check_coverage(self._restorable)

    def pending_work(self) -> Iterator[str]:
        """Yield what is still to be uploaded or deleted."""
        for number, one in enumerate(self.partitions):
            if self.record.stage != "active" or self.record.row(number).end < one.end:
                yield f"partition {number} ends at {one.end}, but the registry has {self.record}"
        published = self._published()
        spans = {name.rpartition("-")[0] for name in self._pack_names(*published.spans)}
        for name in self._packs:
            if name.rpartition("-")[0] not in spans and int(name[:12]) <= published.catalogue:
                yield f"the unused pack {name} is not deleted"

    def _follow_logs(self) -> bool:
        has_moved = False
        for place, one in zip(self._world.partitions, self.partitions, strict=True):
            log = self._world.committed_log(place)
            if log is None or len(log.committed) == one.entries:
                continue
            for entry in islice(log.committed.values(), one.entries, None):
                if entry.kind is None:
                    batch = batch_of(entry)
                    one.batches[batch] = read_header(batch)
                elif entry.kind is EntryKind.LOG_START:
                    one.local_start = max(one.local_start, decode_log_start(entry.content))
                    has_moved = True
            one.entries = len(log.committed)
            one.end = log.end.offset
            if self.record.stage != "active":  # what leaves the disk is gone for good
                self._raise_first(place.partition, one.local_start)
        return has_moved

    def _follow_registry(self) -> bool:
        topic, before = self._world.topics.get(TOPIC), self.record
        if topic is None or topic.history is None or topic.history is before:
            return False
        record = self.record = topic.history
        self._world.events.record_output(b"", f"registry: {record}")
        for number in range(len(self.partitions)):
            old, new = before.row(number), record.row(number)
            if record.catalogue < before.catalogue or new.first < old.first or new.end < old.end:
                raise Violation("TS3", f"the registry went from {before} to {record}")
            self._raise_first(number, new.first)
        self._counts["tiered later"] += (before.stage, record.stage) == ("published", "active")
        return True

    def _raise_first(self, number: int, first: int) -> None:
        one = self.partitions[number]
        if first > max(one.first, one.requested):
            if not self._has_expired(one, first):
                raise Violation("TS2", f"nothing lets partition {number} begin at {first}")
            self._counts["retention"] += 1
        one.first = max(one.first, first)

    def _has_expired(self, one: PartitionModel, first: int) -> bool:
        config, headers = self._world.options.topics[0].config, one.batches.values()
        kept_bytes = sum(header.size_bytes for header in headers if header.next_offset > first)
        last_ms = max(header.max_timestamp for header in headers if header.base_offset < first)
        age_ms = EPOCH_MS + self._world.events.now_ms - last_ms
        if self._counts["clock-jump"]:
            age_ms += DAY_MS // 24  # retention then has only monotonic clocks, which may be fast
        is_large = 0 <= int(config.get("retention.bytes", -1)) <= kept_bytes
        return is_large or 0 <= int(config["retention.ms"]) <= age_ms

    def _follow_store(self) -> bool:
        bucket = self._world.bucket
        keys, bucket.changed = bucket.changed, []
        for key in keys:
            if key in bucket.objects:
                self._on_created(key, bucket.objects[key])
            else:
                self._on_deleted(key)
        return any("/history/" in key for key in keys)

    def _on_created(self, key: str, data: bytes) -> None:
        *_, folder, name = key.split("/")
        if folder == "packs" and formats.PAGE_MARK in name:
            self._pages[name.rpartition("-")[0]] = formats.decode_page(key, data)
            self._packs[name] = set()
            self._counts["page"] += 1
        elif folder == "packs":
            parts = decode_pack(key, data).parts
            self._packs[name] = {
                (extent.partition, batch) for extent, run in parts for batch in split_batches(run)
            }
        elif folder == "catalogues":
            copy = formats.decode_catalogue(key, data)
            self._catalogues[checksum_of(copy)] = copy
            self._counts["placeholder"] += bool(copy.placeholders)
        # A late write can bring back a number that has expired, with packs that are gone.
        elif folder == "checkpoints" and name > max(self._checkpoints, default=""):
            checkpoint = formats.decode_checkpoint(key, data)
            self._checkpoints[name] = self._pack_names(*(span for _, span in checkpoint.spans()))
            for topic in checkpoint.topics:
                if topic.name == TOPIC and topic.done is not None:
                    self._restorable = topic.done

    def _on_deleted(self, key: str) -> None:
        *_, folder, name = key.split("/")
        if folder == "packs":
            self._packs.pop(name, None)
            self._counts["expired pack"] += 1
            if name in self._needed_by(self._published()):
                raise Violation("TS4", f"{key} was deleted, but the published catalogue lists it")
            for number, names in self._checkpoints.items():
                if name in names:
                    raise Violation("TS4", f"{key} was deleted, but checkpoint {number} lists it")
        elif folder == "checkpoints":
            self._checkpoints.pop(name, None)

    def _published(self) -> Copy:
        return self._catalogues.get(self.record.checksum, Copy("", 0))

    def _pack_names(self, *spans: Span) -> set[str]:
        names = {f"{span.name}-{index:03}" for span in spans for index in range(span.packs)}
        return names.union(*(self._pack_names(*self._pages.get(one.name, ())) for one in spans))

    def _needed_by(self, catalogue: Copy) -> set[str]:
        """Include the packs of the catalogues that its placeholders wait for."""
        lost = {checksum for _, checksum in catalogue.placeholders.values()}
        names = self._pack_names(*catalogue.spans)
        return names.union(*(self._needed_by(self._catalogues[one]) for one in lost))

    def _check_coverage(self, catalogue: Copy) -> None:
        names = self._needed_by(catalogue)
        stored = {batch for name in names for batch in self._packs.get(name, ())}
        for number, one in enumerate(self.partitions):
            for batch, header in one.batches.items():
                offset = max(one.first, header.base_offset)
                is_remote = offset < min(one.local_start, header.next_offset)
                if is_remote and (number, batch) not in stored:
                    raise Violation(
                        "TS1",
                        f"{TOPIC}-{number}@{offset} is neither in the log, which starts at "
                        f"{one.local_start}, nor in a pack of catalogue {catalogue.catalogue}",
                    )


def split_batches(data: Buffer) -> list[bytes]:
    """Return each of some adjacent batches."""
    return [bytes(data[at : at + header.size_bytes]) for at, header in iter_batches(data)]
