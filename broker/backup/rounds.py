"""One round of the backup: read the groups, then copy the topics, and describe the result.

The groups' progress is read before the topics' ends, so no group is ahead of the records that it
has read, of its dead letters, or of what it has produced. A topic that cannot be copied keeps its
earlier copy, and the groups that depend on it keep their earlier progress.

Records behind an unfinished transaction cannot be copied yet, even if they are committed. The
groups' progress and the companions then wait for a later round, whose copies have those records.
"""

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Protocol

from msgspec.structs import replace

from ringlog.broker.backup.source import Bounds
from ringlog.broker.backup.uploader import Deferred, Upload, Writer
from ringlog.broker.cluster.topic_lifecycle import replication_factor_of
from ringlog.broker.config.broker import BrokerConfig
from ringlog.client.admin.dead_letter_topic import redrive_group_of
from ringlog.client.errors import RinglogError
from ringlog.client.protocol.groups import GROUPS_TOPIC, coordinator_partition
from ringlog.client.protocol.mirror import GroupProgress
from ringlog.client.protocol.owned_topics import DEAD_LETTERS, owner_of
from ringlog.client.protocol.scheduled import target_of
from ringlog.copying.archive import StoreFailed
from ringlog.copying.formats import Checkpoint, Copy, TopicBackup
from ringlog.registry.model import RegistryState, TopicInfo, TopicState
from ringlog.storage.errors import CorruptBatch

MAX_PROBLEMS = 20
FOLLOW_UP_MS = 60_000
"""For this long, rounds that wait for a transaction follow each other without the interval."""


class Pace(Protocol):
    """The clock and the rate limit of a round."""

    def now_ms(self) -> int:
        """Return the Unix time."""

    def allowance(self) -> Callable[[int], bool]:
        """Start a topic's turn, and return the `may_go_on` function of `Upload.run`."""


class Round:
    """Makes the checkpoint that follows `last`. Its packs are stored when `run` returns."""

    def __init__(self, config: BrokerConfig, writer: Writer, last: Checkpoint, pace: Pace) -> None:
        self.has_backlog = False
        """Whether the next round should follow at once, as when a topic has used up its time."""
        self._config = config
        self._writer = writer
        self._last = last
        self._pace = pace
        self._now_ms = pace.now_ms()
        self._problems: list[str] = []
        self._store_error: StoreFailed | None = None
        self._needs: dict[tuple[bytes, int], int] = {}

    def run(
        self, view: Callable[[], RegistryState], is_spoiled: Callable[[Copy], bool]
    ) -> Checkpoint:
        """Return the checkpoint. A copy for which `is_spoiled` is true is made anew."""
        exported = list(self._writer.source.groups()) if GROUPS_TOPIC in view().topics else []
        state = view()
        topics = [
            topic
            for _, topic in sorted(state.topics.items())
            if topic.state is TopicState.ONLINE and not topic.is_internal
        ]
        before = {one.topic_uuid: one for one in self._last.topics}
        copies: dict[str, TopicBackup] = {}
        # A companion may say that a record was delivered, so it is copied before its topic.
        for is_companion in (True, False):
            some = [one for one in topics if bool(target_of(one.name, one.config)) == is_companion]
            # All ends are read first, so that they are close to one instant.
            for topic, found in [(topic, self._bounds(topic)) for topic in some]:
                earlier = before.get(topic.topic_uuid)
                copies[topic.name] = self._save(topic, found, earlier, is_spoiled)
        late = {
            n for n, one in copies.items() if not one.done or one.done.complete_ms != self._now_ms
        }
        companions = [one for one in copies.values() if target_of(one.name, one.config)]
        done = {one.topic_uuid: one.done for one in companions}
        safe = self._safe(Deferred(self._now_ms, exported, done, self._needs), copies)
        for one in companions:
            kept = before[one.topic_uuid].done if one.topic_uuid in before else None
            if safe is not None and target_of(one.name, one.config) not in late:
                kept = safe.companions.get(one.topic_uuid)
            if kept is not one.done:
                copies[one.name] = replace(one, done=kept, building=one.building or one.done)
        saved = tuple(copies[topic.name] for topic in topics)
        groups = tuple(self._groups(safe.groups, late, state.topics) if safe else self._last.groups)
        if state.access.error:
            self._problems.append(f"users and ACLs: {state.access.error}")
        if len(self._problems) > MAX_PROBLEMS:
            self._problems[MAX_PROBLEMS:] = [f"and {len(self._problems) - MAX_PROBLEMS} more"]
        complete_ms = safe.time_ms if safe and not self._problems else self._last.complete_ms
        return Checkpoint(
            *(self._writer.number, self._now_ms, complete_ms, saved, groups, state.access),
            problems=tuple(self._problems),
        )

    def _bounds(self, topic: TopicInfo) -> dict[int, Bounds] | RinglogError:
        numbers = range(sum(not row.creating for row in topic.partitions))
        if topic.config.get("storage") == "memory":  # only its settings are kept
            return dict.fromkeys(numbers, Bounds(0, 0, 0, 0, 0))
        source = self._writer.source
        try:
            written = source.bounds(topic, numbers, uncommitted=True)
            found = source.bounds(topic, numbers)
            if held := {n: one.end for n, one in written.items() if found[n].end < one.end}:
                # Most transactions are short, and a fetch waits briefly for them.
                deque(source.fetch(topic, {n: end - 1 for n, end in held.items()}, 1), maxlen=0)
                found = source.bounds(topic, numbers)
        except RinglogError as error:
            return error
        self._needs |= {(topic.topic_uuid, n): end for n, end in held.items()}
        return found

    def _safe(self, new: Deferred, copies: Mapping[str, TopicBackup]) -> Deferred | None:
        """Return the newest progress that the copies are not behind, and defer any later one."""
        by_uuid = {one.topic_uuid: one for one in copies.values()}

        def lacking(deferred: Deferred) -> Iterator[str]:
            for (uuid, number), end in deferred.needs.items():
                if (one := by_uuid.get(uuid)) is not None:
                    rows = one.done.partitions[number : number + 1] if one.done else ()
                    if not any(row.end >= end for row in rows):
                        yield f"{one.name}-{number}"

        older, self._writer.deferred = self._writer.deferred, None
        if not (name := next(lacking(new), "")):
            return new
        # Keep the older progress until it is safe, or overlapping transactions would starve it.
        following = None if self._problems else new  # a topic that failed may have more needs
        if older is not None and not any(lacking(older)):
            self._writer.deferred = following
            return older
        waiting = self._writer.deferred = older or following
        self.has_backlog |= waiting is not None and self._now_ms < waiting.time_ms + FOLLOW_UP_MS
        self._problems.append(f"{name} has records that wait for an unfinished transaction")
        return None

    def _save(
        self,
        topic: TopicInfo,
        bounds: dict[int, Bounds] | RinglogError,
        before: TopicBackup | None,
        is_spoiled: Callable[[Copy], bool],
    ) -> TopicBackup:
        factor = replication_factor_of(topic) if self._config.zookeeper else 0
        done, building = (before.done, before.building) if before else (None, None)
        saved = TopicBackup(topic.name, topic.topic_uuid, factor, topic.config, done, building)
        if isinstance(bounds, RinglogError):
            self._problems.append(f"topic {topic.name!r}: {bounds.cause}")
            return saved
        if self._store_error is not None:  # each further attempt would wait for its own timeout
            return saved
        copy = building or done
        upload = Upload(
            self._writer, topic, None if copy and is_spoiled(copy) else copy, self._now_ms
        )
        expired_ms = self._now_ms - self._config.backup_retention_ms
        try:
            if upload.run(bounds, expired_ms, self._pace.allowance()):
                return replace(saved, done=upload.copy, building=None)
            self.has_backlog = True
            self._problems.append(f"topic {topic.name!r} is still being copied")
        except StoreFailed as error:
            self._store_error = error
            self._problems.insert(0, error.cause)
        except (RinglogError, CorruptBatch) as error:
            self._problems.append(f"topic {topic.name!r}: {getattr(error, 'cause', error)}")
        return replace(saved, building=upload.copy)

    def _groups(
        self,
        exported: list[list[GroupProgress] | RinglogError],
        late: set[str],
        topics: Mapping[str, TopicInfo],
    ) -> Iterator[GroupProgress]:
        """Yield each group's new rows, or its earlier ones if it depends on a late topic."""
        failed, rows = set[int](), list[GroupProgress]()
        for number, found in enumerate(exported):
            if isinstance(found, RinglogError):
                failed.add(number)
                self._problems.append(f"the groups of {GROUPS_TOPIC}-{number}: {found.cause}")
            else:
                rows += found
        held = {row.group_id for row in rows if row.topic in late}
        if late:  # a transaction may have written to any topic
            held |= self._writer.source.transactional_groups
        late_sources = {topics[name].topic_uuid.hex() for name in late}
        for topic in topics.values():
            owner = owner_of(topic)
            is_late = topic.name in late or owner.uuid_hex in late_sources
            if owner.kind is DEAD_LETTERS and is_late:
                held |= {owner.group_id, redrive_group_of(owner.group_id)}
        yield from (row for row in rows if row.group_id not in held)
        for row in self._last.groups:
            if row.group_id in held or coordinator_partition(row.group_id) in failed:
                yield row
