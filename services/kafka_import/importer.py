"""Copies a Kafka cluster's topics and group offsets into a `Target`, and compares both sides.

The work is done in passes. Each reads the topics, then the groups, then the end offsets, and copies
up to those ends. So the records that a group has committed are there before its offsets.
"""

import math
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from typing import NamedTuple

from ringlog.archive.schemas import schema_ids
from ringlog.archive.target import Chunk, ImportRefused, Key, Target, Topic
from ringlog.archive.tiered_target import untiered_warning
from ringlog.client.protocol.mirror import GroupProgress
from ringlog.client.protocol.owned_topics import SCHEMAS_TOPIC
from ringlog.registry.history import ENABLE, is_tiered
from ringlog.services.kafka_import.settings import carry_over
from ringlog.services.kafka_import.source import (
    EARLIEST,
    FETCH_BYTES,
    LATEST,
    MIN_FETCH_BYTES,
    READ_UNCOMMITTED,
    KafkaSource,
)
from ringlog.services.kafka_import.tombstones import STALL_S, check_tombstones
from ringlog.storage.records.batch import read_header
from ringlog.storage.records.codec import decode_records

DEFAULT_REPLICAS = 3
SAMPLE_ATTEMPTS = 20
TRANSACTION_WAIT_S = 960
"""A little more than the longest transaction timeout that Kafka allows by default."""
FETCH_BATCHES = 8_000
"""Fetches shrink to about this many batches, since each takes memory however small it is."""
_UNDER_CRC = slice(17, None)


class TopicSummary(NamedTuple):
    """How far a topic has been copied. The counts are offsets, of which some may have no record."""

    topic: str
    partitions: int
    offsets: int
    behind: int
    groups: int


class KafkaImport:
    """One run of `ringlog import kafka`."""

    def __init__(
        self,
        source: KafkaSource,
        target: Target,
        groups: str,
        *,
        warn: Callable[[str], None],
        on_progress: Callable[[int, int], None],
    ) -> None:
        """`groups` is a pattern. `on_progress` gets the copied and the total offsets of a pass."""
        self._source, self._target, self._group_pattern = source, target, groups
        self._warn, self._on_progress = warn, on_progress
        self._max_batch_bytes = target.max_batch_bytes()
        known = target.admin.cluster_status().brokers  # also those that are down
        self._brokers = sum(bool(one.registered or one.replicas) for one in known)
        self._topics: list[Topic] = []
        self._groups: list[GroupProgress] = []
        self._refused: dict[str, str] = {}
        self._starts: dict[Key, int] = {}
        self._trimmed: dict[Key, int] = {}
        self._untiered: set[str] = set()
        self._fetch_bytes = MIN_FETCH_BYTES
        self._tombstone_ms: dict[str, int] = {}
        """The source's `delete.retention.ms` of each compacted topic."""
        self._last_pass_s = -math.inf

    def _survey(self) -> dict[Key, int]:
        """Read the source's state, and return its end offsets."""
        self._topics, self._tombstone_ms = [], {}
        for one in self._source.topics():
            values = {name: setting.value for name, setting in one.settings.items()}
            if "compact" in values.get("cleanup.policy", ""):
                self._tombstone_ms[one.name] = int(values.get("delete.retention.ms", 0))
            factor = min(self._brokers, max(DEFAULT_REPLICAS, one.replication_factor))
            config, lost = carry_over(one.settings, factor, self._max_batch_bytes)
            config.update(one.guards)
            if is_tiered(config) and not self._can_tier(one.name, one.partitions):
                del config[ENABLE]
            if factor < one.replication_factor:
                lost.append(
                    f"its replication factor falls from {one.replication_factor} to {factor}"
                )
            for text in lost:
                self._warn(f"topic {one.name!r}: {text}")
            chosen = factor if factor > DEFAULT_REPLICAS else None
            topic = Topic(one.name, one.origin, one.partitions, config, chosen, one.ancestors)
            self._topics.append(topic._replace(dead_letters_of=one.dead_letters_of))
        keys = [(one.name, number) for one in self._topics for number in range(one.partitions)]
        groups = self._source.group_offsets(self._group_pattern)
        self._starts = self._source.offsets(keys, EARLIEST)
        ends = self._source.offsets(list(self._starts), LATEST)
        self._groups = [row for row in groups if (row.topic, row.partition) in ends]
        return ends

    def _can_tier(self, name: str, partitions: int) -> bool:
        """Return whether a copy can be tiered. If not, say once how much disk it needs."""
        if name not in self._untiered and (why := self._target.tiering.obstacle()):
            self._untiered.add(name)
            self._warn(untiered_warning(name, why, self._estimate_bytes(name, partitions)))
        return name not in self._untiered

    def _estimate_bytes(self, name: str, partitions: int) -> int:
        """Kafka's protocol does not tell the size of a history, so this goes by a sample."""
        starts = self._source.offsets([(name, number) for number in range(partitions)], EARLIEST)
        total_bytes = 0
        for key, end in self._source.offsets(list(starts), LATEST).items():
            middle = (starts[key] + end) // 2
            for _ in range(SAMPLE_ATTEMPTS if starts[key] < end else 0):
                chunk = self._source.fetch({key: middle}, MIN_FETCH_BYTES).get(key)
                if chunk and chunk.batches:
                    size_bytes = sum(len(batch.data) for batch in chunk.batches)
                    sampled = chunk.end - chunk.batches[0].begin
                    total_bytes += size_bytes * (end - starts[key]) // sampled
                    break
                middle = (middle + end) // 2  # later records need no remote read
        return total_bytes

    def dry_run(self) -> tuple[list[TopicSummary], list[str]]:
        """Return what there is to copy, and the conflicts that would stop the import."""
        ends = self._source.offsets(list(self._survey()), LATEST, READ_UNCOMMITTED)
        conflicts = list(filter(None, map(self._target.conflict, self._topics)))
        conflicts += self._left_out_groups()
        behind = {key: end - self._starts[key] for key, end in ends.items()}
        return self._summaries(ends, behind), conflicts

    def topics_that_need_schemas(self) -> list[str]:
        """Return the topics with schema ids in the first or last batch of a sampled partition."""
        ends = self._survey()
        if any(one.name == SCHEMAS_TOPIC for one in self._topics):
            return []  # the source is a ringlog cluster, and its schemas are copied as a topic
        samples = {key[0]: key for key, end in ends.items() if end > self._starts[key]}
        found = set()
        for name, key in samples.items():
            # The last offset may be a transaction's marker.
            for offset in {self._starts[key], max(self._starts[key], ends[key] - 2)}:
                chunk = self._source.fetch({key: offset}, 1).get(key)
                if chunk and chunk.batches and any(schema_ids(chunk.batches[0].data)):
                    found.add(name)
        return sorted(found)

    def copy_all(self) -> None:
        """Copy all that the source has now, also the records behind its open transactions."""
        goal = self._source.offsets(list(self._survey()), LATEST, READ_UNCOMMITTED)
        self.copy_once()
        began_s = time.monotonic()
        # A topic that was deleted meanwhile has no start.
        while held := [k for k in self._starts if self._target.ends[k] < goal.get(k, 0)]:
            name, number = key = held[0]
            why = f"a transaction on the source holds up {name}-{number}"
            why += f" at offset {self._target.ends[key]}"
            hint = "kafka-transactions.sh lists transactions, and aborts hanging ones"
            if time.monotonic() > began_s + TRANSACTION_WAIT_S:
                raise ImportRefused(why, hint=f"{hint}; then run the import again")
            self._warn(f"waiting, because {why}; {hint}")
            time.sleep(1)
            self.copy_once()

    def copy_once(self) -> None:
        """Make one pass."""
        began_s = time.monotonic()
        ends, target = self._survey(), self._target
        known = set(target.ends)
        for text in target.open(self._topics):
            self._warn(text)
        for name in target.topics.keys() - {one.name for one in self._topics}:
            self._warn(f"topic {name!r} was deleted on the source; its copy is kept")
        for key in sorted(ends.keys() - known):  # an earlier run may have copied other records
            if target.ends[key] > ends[key] or self._differs(key, target.ends[key] - 2):
                raise _diverged(key)
        paused_ms = (time.monotonic() - self._last_pass_s) * 1000
        for key, end in ends.items():
            if (kept_ms := self._tombstone_ms.get(key[0])) is not None and paused_ms >= kept_ms:
                check_tombstones(self._source, target, key, range(self._starts[key], end), kept_ms)
        self._copy_records(ends)
        self._last_pass_s = began_s
        target.trim({key: at for key, at in self._starts.items() if at != self._trimmed.get(key)})
        self._trimmed = self._starts
        refused = target.write_groups(self._groups)
        self._refused = {group_id: error.cause for group_id, error in refused.items()}
        for text in self._left_out_groups():
            self._warn(text)
        self._groups = [row for row in self._groups if row.group_id not in refused]

    def _copy_records(self, ends: Mapping[Key, int]) -> None:
        """Fetch the next batches while the target stores the previous ones."""
        cursors = {key: self._target.ends[key] for key in ends}
        self._skip_deleted(cursors, self._starts)
        total = sum(max(0, ends[key] - at) for key, at in cursors.items())
        # Partitions move to the back when they get records, so that all get their turn.
        behind = {key: cursors[key] for key, end in ends.items() if cursors[key] < end}
        writing: Future[None] | None = None
        moved_s = time.monotonic()
        with ThreadPoolExecutor(1, "ringlog-import") as writer:
            while behind:
                chunks = self._fetch(behind)
                for key, chunk in chunks.items():
                    del behind[key]
                    behind |= {key: chunk.end} if chunk.end < ends[key] else {}
                if writing is not None:
                    writing.result()
                writing = writer.submit(self._target.write, chunks)
                self._on_progress(total - sum(ends[key] - at for key, at in behind.items()), total)
                if chunks:
                    moved_s = time.monotonic()
                elif behind := {key: at for key, at in behind.items() if self._source.has(key)}:
                    _pause(behind, moved_s)
        if writing is not None:
            writing.result()
        self._target.write({key: Chunk([], at) for key, at in cursors.items()})

    def _fetch(self, cursors: Mapping[Key, int]) -> dict[Key, Chunk]:
        """Return the chunks that advance a cursor."""
        found = self._source.fetch(cursors, self._fetch_bytes)
        chunks = {key: one for key, one in found.items() if one and one.end > cursors[key]}
        if sizes := [len(batch.data) for one in chunks.values() for batch in one.batches]:
            fitting = FETCH_BATCHES * sum(sizes) // len(sizes)
            self._fetch_bytes = min(FETCH_BYTES, fitting, 2 * self._fetch_bytes)
        if outside := [key for key, one in found.items() if one is None]:
            starts, skipped = (
                self._source.offsets(outside, EARLIEST),
                {k: cursors[k] for k in outside},
            )
            self._skip_deleted(skipped, starts)
            for key in starts:
                if skipped[key] == cursors[key]:
                    raise _diverged(key)
                # Fetch now, because the new start may be inside a batch.
                chunk = self._source.fetch({key: skipped[key]}, 1).get(key)
                chunks[key] = chunk or Chunk([], cursors[key])
        return chunks

    def _skip_deleted(self, cursors: dict[Key, int], starts: Mapping[Key, int]) -> None:
        for (name, number), at in cursors.items():
            if (start := starts.get((name, number), 0)) > at:
                cursors[name, number] = start
                if at:
                    self._warn(
                        f"{name}-{number}: the source deleted offsets {at} to {start - 1} before "
                        "they were copied"
                    )

    def compare(self) -> tuple[list[TopicSummary], list[str]]:
        """Return how far each topic is behind the source now, and any other differences.

        The first, the middle and the last batch of each partition are read from both sides.
        """
        ends = {key: end for key, end in self._target.ends.items() if key in self._starts}
        differences = [
            f"{key[0]}-{key[1]} has other records at offset {offset}"
            for key, end in ends.items()
            for offset in sorted({self._starts[key], (self._starts[key] + end) // 2, end - 2})
            if self._differs(key, offset)
        ]
        differences += self._group_differences()
        differences += self._left_out_groups()
        now = self._source.offsets(list(ends), LATEST, READ_UNCOMMITTED)
        return self._summaries(ends, {key: at - ends[key] for key, at in now.items()}), differences

    def _differs(self, key: Key, offset: int) -> bool:
        """Compare the source's batch at an offset with the target's, if both still have it."""
        offset, end = max(offset, self._starts[key]), self._target.ends[key]
        chunk = self._source.fetch({key: offset}, 1).get(key) if offset < end else None
        if not chunk or not chunk.batches or chunk.batches[0].begin >= end:
            return False
        begin, _, original = chunk.batches[0]
        copy = self._target.read(key, max(begin, offset))
        if not copy or bytes(copy[_UNDER_CRC]) == bytes(original[_UNDER_CRC]):
            return bool(copy) and read_header(copy).base_offset != begin
        ours, theirs = (
            {one.offset: one for one in decode_records(each)} for each in (copy, original)
        )
        if "compact" in (self._target.topics[key[0]].config.get("cleanup.policy") or ""):
            return any(ours[at] != theirs[at] for at in ours.keys() & theirs.keys())
        return any(ours.get(at) != record for at, record in theirs.items())

    def _left_out_groups(self) -> Iterator[str]:
        denied = dict.fromkeys(
            self._source.denied_groups, "the source's user may not describe it or its settings"
        )
        for group_id, why in sorted((denied | self._refused).items()):
            yield (
                f"the offsets of group {group_id[:255]!r} are left out: {why}; correct that, or "
                "exclude it with --groups"
            )

    def _group_differences(self) -> Iterator[str]:
        stored = {
            one: self._target.committed(one) for one in {row.group_id for row in self._groups}
        }
        for row in self._groups:
            key = (row.topic, row.partition)
            found, wanted = stored[row.group_id].get(key), min(row.offset, self._target.ends[key])
            if found is None or max(found, self._starts[key]) != max(wanted, self._starts[key]):
                yield f"group {row.group_id!r} is at {found} in {key[0]}-{key[1]}, not {wanted}"

    def _summaries(self, ends: Mapping[Key, int], behind: Mapping[Key, int]) -> list[TopicSummary]:
        summaries, readers = [], {(row.topic, row.group_id) for row in self._groups}
        for one in self._topics:
            keys = [(one.name, n) for n in range(one.partitions) if (one.name, n) in ends]
            sizes = {key: ends[key] - self._starts[key] for key in keys}
            lag = sum(behind.get(key, 0) for key in keys)
            groups = sum(name == one.name for name, _ in readers)
            summaries.append(
                TopicSummary(one.name, one.partitions, sum(sizes.values()), lag, groups)
            )
        return summaries


def _pause(behind: Mapping[Key, int], moved_s: float) -> None:
    if time.monotonic() > moved_s + STALL_S:
        (name, number), offset = next(iter(behind.items()))
        raise ImportRefused(
            f"for {STALL_S} s, the source has sent nothing of {name}-{number} at offset {offset}",
            hint="check that the topic still exists, and run the import again",
        )
    time.sleep(0.1)


def _diverged(key: Key) -> ImportRefused:
    return ImportRefused(
        f"{key[0]}-{key[1]} on the target has records that the source does not have",
        hint="delete the topic on the target, or leave it out with --topics",
    )
