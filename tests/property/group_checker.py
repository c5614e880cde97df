"""Check a group's guarantees against what applications received and the coordinator stored."""

from collections import Counter
from collections.abc import Iterator
from typing import Any

from ringlog.broker.groups.coordinator import GroupCoordinator
from ringlog.broker.groups.state.group import Group
from ringlog.broker.groups.state.ledger import Ledger
from ringlog.client.group.offset_ranges import pairs
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.groups import coordinator_partition
from ringlog.client.record import Record
from ringlog.storage.records.codec import encode_batch
from tests.property.virtual_loop import VirtualLoop
from tests.unit.broker.core_bench import NOW_MS
from tests.unit.broker.groups.group_broker import GROUP, TOPIC, records_of

PARTITIONS = 3
ALWAYS = 1_000

RecordPosition = tuple[int, int]
"""A record's partition and offset."""


def position_of(record: Record) -> RecordPosition:
    return record.partition, record.offset


def group_of(bench) -> Group | None:
    coordinator = bench.core._groups._shards.coordinators().get(coordinator_partition(GROUP))
    is_there = isinstance(coordinator, GroupCoordinator)
    return coordinator.context.groups.get(GROUP) if is_there else None


def ledgers_of(bench) -> list[Ledger]:
    group = group_of(bench)
    return [] if group is None else list(group.ledgers.values())


class DeliveryChecker:
    """Produces the test's records, and tracks and checks the outcome of each."""

    def __init__(self, loop: VirtualLoop, settings: dict[str, Any]) -> None:
        self.loop, self.settings = loop, settings
        self.is_shared = settings["group_mode"] == "shared"
        self.order = "continue" if self.is_shared else settings["retry_order"]
        self.keys: list[list[bytes | None]] = [[] for _ in range(PARTITIONS)]
        self.trace_lines: list[str] = []
        self.finished: set[RecordPosition] = set()
        """Records that are processed, deleted, rejected or being dead-lettered."""
        self.processed: set[RecordPosition] = set()
        self.repeatable: set[RecordPosition] = set()
        """Records that may be redelivered at any time, because of a lost ack, a seek or a reset."""
        self.deleted: set[RecordPosition] = set()
        self.dead_lettered: set[RecordPosition] = set()
        self.will_fail: Counter[RecordPosition] = Counter()
        self.failures: Counter[RecordPosition] = Counter()
        """Per record, how often it failed, timed out, or was in progress when its process died."""
        self.not_before_ms: dict[RecordPosition, int] = {}
        self.has_losses = False
        """True if a member's session may have expired, which can cost any record one attempt."""
        self.crashes_only_while_busy = True
        """True if members have crashed only while processing a record."""
        self._dead_letter_counts = [0] * PARTITIONS

    def trace(self, *words: object) -> None:
        """Add a line to the trace that is shown when a test fails."""
        self.trace_lines.append(" ".join(map(str, (self.loop.bench.clock_ms, *words))))

    def positions(self, partition: int, start: int = 0) -> set[RecordPosition]:
        """Return the positions of the partition's records from offset `start` on."""
        return {(partition, at) for at in range(start, len(self.keys[partition]))}

    def fill(self, partition: int, *, spoils: bool, fails: bool) -> None:
        """Produce a random batch, optionally with undeserializable and failing records."""
        rng = self.loop.rng
        keys = rng.choices((b"a", b"b", b"c", None), (5, 3, 2, 1), k=rng.randint(1, 8))
        values = rng.choices((b"1", b"no number"), (19, spoils), k=len(keys))
        for key, value in zip(keys, values, strict=True):
            place = partition, len(self.keys[partition])
            (self.will_fail[place],) = rng.choices((0, 1, ALWAYS), (16, 3 * fails, fails))
            if value != b"1" and self.settings["deserialization_errors"] != "fail":
                self.give_up(place)
            elif value != b"1" and "ack_timeout_ms" in self.settings:
                self.failures[place] += ALWAYS  # can time out while `run()` awaits other handlers
            self.keys[partition].append(key)
        batch = encode_batch(values, keys=keys, timestamps=NOW_MS)
        self.loop.bench.produce(batch, topic=TOPIC, partition=partition)

    def delete(self, partition: int) -> None:
        """Delete the finished records at the start of a partition, and up to three more."""
        offset = self.first_unfinished(partition) + self.loop.rng.randrange(4)
        offset = min(len(self.keys[partition]), offset)
        self.trace(f"p{partition} deleted below", offset)
        body = m.DeleteRecordsRequest(TOPIC, b"", partition, offset, 10_000)
        self.loop.bench.request(m.ApiKey.DELETE_RECORDS, body, m.DeleteRecordsResponse)
        self.deleted.update((partition, at) for at in range(offset))
        self.finished |= self.deleted

    def give_up(self, place: RecordPosition) -> None:
        """Mark a record as finished without being processed, so that it may be dead-lettered."""
        self.finished.add(place)
        self.failures[place] += ALWAYS

    def group(self) -> Group | None:
        """Return the coordinator's state of the group, or None if it is not loaded."""
        return group_of(self.loop.bench)

    def ledgers(self) -> list[Ledger]:
        """Return the group's ledgers, one per partition."""
        return ledgers_of(self.loop.bench)

    def check_ledgers(self) -> None:
        """Assert that only finished records are acked or committed."""
        self._read_dead_letters()
        for ledger in self.ledgers():
            for start, end in pairs([0, ledger.committed, *ledger.settled.flat()]):
                passed = {(ledger.partition, at) for at in range(start, end)} - self.finished
                assert not passed, f"skipped: {passed}"

    def first_unfinished(self, partition: int) -> int:
        """Return the partition's lowest unfinished offset."""
        return next(self._unfinished(partition), len(self.keys[partition]))

    def must_wait(self, record: Record, older: RecordPosition) -> bool:
        """Return True if `retry_order` makes `record` wait for the record at `older`."""
        partition, offset = older
        if partition != record.partition or offset >= record.offset:
            return False
        has_key = record.key is not None and self.keys[partition][offset] == record.key
        return self.order == "block" or (self.order == "key" and has_key)

    def check_delivery(self, record: Record, *, in_order: bool) -> None:
        """Assert that a delivery is not an unexplained duplicate, too early, or out of order."""
        place = position_of(record)
        if place not in self.repeatable and place not in self.deleted:
            assert place not in self.processed, f"comes twice: {place}"
            now_ms = self.loop.bench.clock_ms
            assert now_ms >= self.not_before_ms.get(place, 0), f"comes early: {place}"
        for at in self._unfinished(record.partition) if in_order else ():
            assert not self.must_wait(record, (record.partition, at)), f"overtakes {at}: {place}"

    def _unfinished(self, partition: int) -> Iterator[int]:
        self._read_dead_letters()
        offsets = range(len(self.keys[partition]))
        return (at for at in offsets if (partition, at) not in self.finished)

    def _read_dead_letters(self) -> None:
        """Note new dead letters, and assert that each record had used up its attempts."""
        least = (
            max(1, self.settings["max_attempts"] - self.has_losses)
            if self.crashes_only_while_busy
            else 0
        )
        for ledger in self.ledgers():
            number = ledger.partition
            parked = {at for start, end, _ in ledger.parking for at in range(start, end)}
            if ledger.parked > self._dead_letter_counts[number]:
                self._dead_letter_counts[number] = ledger.parked
                letters = records_of(self.loop.bench, f"{TOPIC}.{GROUP}.dlq", number)
                parked |= {int(dict(one.headers)["ringlog.dlq.offset"] or b"") for one in letters}
            for place in {(number, at) for at in parked} - self.dead_lettered:
                assert self.failures[place] >= least, f"dead-lettered too early: {place}"
                self.dead_lettered.add(place)
                self.finished.add(place)
