"""Restores topics, groups and users from a checkpoint. It only reads the backup."""

import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import astuple, replace

from ringlog.client.errors import GroupNotEmpty, UnknownGroup, UnknownTopic, UserExists
from ringlog.client.network.requests import AT_CONTROLLER
from ringlog.client.protocol import access as a
from ringlog.client.protocol import groups as g
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.chunking import chunk_slices
from ringlog.client.protocol.mirror import IMPORT_SOURCE, GroupProgress
from ringlog.client.protocol.owned_topics import DEAD_LETTERS, Ownership, owner_of
from ringlog.client.protocol.scheduled import (
    PrepareScheduleRequest,
    PrepareScheduleResponse,
)
from ringlog.copying.archive import Archive
from ringlog.copying.backups import ORIGIN, Pack, matching, read_packs, time_of
from ringlog.copying.formats import Checkpoint, Copy, TopicBackup
from ringlog.copying.target import TIMEOUT_MS, Batch, Chunk, ImportRefused, Key, Target, Topic
from ringlog.storage.records.batch import HEADER_SIZE, BatchHeader, iter_batches, pack_header
from ringlog.storage.records.gaps import clip_gap
from ringlog.storage.records.one_group import ONE_GROUP_EPOCH
from ringlog.storage.types import NO_PRODUCER_ID, Buffer

_MIN_INSYNC = "min.insync.replicas"


class Choice(NamedTuple):
    """What to restore, and how."""

    pattern: str | None
    """Selects topics. None selects all, and the users too."""
    suffix: str
    """Added to the names. Such topics get no groups and no dead letters."""
    config: Mapping[str, str]


class Restored(NamedTuple):
    """A restored topic."""

    topic: str
    partitions: int
    offsets: int
    groups: int
    up_to: str


class _Item(NamedTuple):
    saved: TopicBackup
    copy: Copy
    topic: Topic
    source: str
    """For a dead-letter topic or a companion, the name of its source topic."""


class Restore:
    """One run. If it is interrupted, the next run continues from what the target has."""

    def __init__(
        self,
        archive: Archive,
        checkpoint: Checkpoint,
        target: Target,
        choice: Choice,
        warn: Callable[[str], None],
    ) -> None:
        self.problems: list[str] = []
        """What could not be restored."""
        self._archive = archive
        self._checkpoint = checkpoint
        self._target = target
        self._choice = choice
        self._warn = warn
        self._brokers = len(target.admin.describe_cluster().brokers)
        self._ownership = Ownership(checkpoint.topics)
        self._by_name = {one.name: one for one in checkpoint.topics}

    def run(self, on_progress: Callable[[int, int], None]) -> list[Restored]:
        """Restore, and open the topics to producers. Raises ImportRefused."""
        self._target.max_batch_bytes()  # refuses brokers that are too old
        items = list(self._items())
        chosen = {} if self._choice.suffix else {one.saved.topic_uuid: one for one in items}
        is_whole = self._choice.pattern is None and not self._choice.suffix
        rows = [
            row
            for row in self._checkpoint.groups
            if row.topic_uuid in chosen or (is_whole and not row.topic)
        ]
        self._check(items, rows)
        self._open(items)
        self._write(items, on_progress)
        refused = self._target.write_groups(rows)
        if is_whole:
            self._add_users()
        if running := [name for name, why in refused.items() if isinstance(why, GroupNotEmpty)]:
            # Once a producer has written, no later run could give these groups their progress.
            raise _consumers_run(running, "the topics stay closed to producers")
        self.problems += [f"a group was left out: {error.cause}" for error in refused.values()]
        self._target.finish()
        groups = defaultdict[bytes, set[str]](set)
        for row in rows:
            groups[row.topic_uuid] |= {row.group_id} - refused.keys()
        return [
            Restored(
                *(topic.name, topic.partitions, sum(p.end - p.start for p in copy.partitions)),
                *(len(groups[saved.topic_uuid]), time_of(copy.complete_ms)),
            )
            for saved, copy, topic, _ in items
        ]

    def _items(self) -> Iterator[_Item]:
        """Yield the chosen topics, and those that they own unless the target has them."""
        chosen = {one.name for one in matching(self._checkpoint, self._choice.pattern)}
        for saved in self._checkpoint.topics:
            source = None if self._choice.suffix else self._source_of(saved)
            if saved.name not in chosen and (source is None or source.name not in chosen):
                continue
            if saved.done is None:
                self.problems.append(f"topic {saved.name!r} was not yet completely in the backup")
                continue
            if saved.config.get(IMPORT_SOURCE):
                self._warn(f"topic {saved.name!r} was still being imported, so it may lack records")
            item = self._item(saved, saved.done, source)
            if saved.name in chosen or not self._target.conflict(item.topic):
                yield item

    def _source_of(self, saved: TopicBackup) -> TopicBackup | None:
        owner = owner_of(saved)
        if not owner.kind.is_copied_with_owner:
            return None
        source = self._ownership.owning(saved.name)
        if source is None and owner.kind is DEAD_LETTERS:
            return self._by_name.get(owner.topic)  # its source was deleted and created again
        return source

    def _item(self, saved: TopicBackup, copy: Copy, source: TopicBackup | None) -> _Item:
        own = {k: v for k, v in saved.config.items() if not k.startswith(("import.", "ringlog."))}
        config = {**own, **self._choice.config}
        kind = owner_of(saved).kind
        # A dead-letter topic is created with as many partitions as its source.
        like = source.done if source and kind is DEAD_LETTERS else None
        partitions = max(len(copy.partitions), len(like.partitions) if like else 0)
        factor = min(saved.replication_factor, self._brokers)
        replicas, wanted = factor or min(self._brokers, 3), int(own.get(_MIN_INSYNC, 1))
        if min(wanted, replicas) > replicas // 2 + 1 and _MIN_INSYNC not in self._choice.config:
            config[_MIN_INSYNC] = str(replicas // 2 + 1)  # brokers refuse more than a majority
        topic = Topic(
            saved.name + self._choice.suffix,
            f"{ORIGIN}{saved.topic_uuid.hex()} {copy.generation}",
            partitions,
            config,
            factor or None,
        )
        return _Item(saved, copy, topic, source.name if source and kind.is_made_by_broker else "")

    def _check(self, items: Sequence[_Item], rows: Sequence[GroupProgress]) -> None:
        """Refuse a target that is not ready, before anything is changed."""
        if conflicts := [why for one in items if (why := self._conflict(one))]:
            more = f"; and {len(conflicts) - 10} more" if len(conflicts) > 10 else ""
            raise ImportRefused(
                "; ".join(conflicts[:10]) + more,
                hint="nothing was changed; choose other topics with --topics, restore under "
                "other names with --suffix, or delete these on the target; for a topic that was "
                "created again, add --at with a time before its deletion",
            )
        topics = defaultdict[str, set[str]](set)
        for row in rows:
            topics[row.group_id].add(row.topic)
        if running := [name for name, read in topics.items() if self._is_reading(name, read)]:
            raise _consumers_run(running, "nothing was changed")
        if fewer := [
            one.topic.name for one in items if one.saved.replication_factor > self._brokers
        ]:
            self._warn(
                f"the target has only {self._brokers} running broker(s), so {len(fewer)} topic(s), "
                f"such as {fewer[0]!r}, get fewer replicas than they had"
            )

    def _is_reading(self, group_id: str, topics: set[str]) -> bool:
        try:
            members = self._target.admin.describe_group(group_id).members
        except UnknownGroup:
            return False
        return any(topics.intersection(one.topics) for one in members)

    def _open(self, items: Sequence[_Item]) -> None:
        target = self._target
        target.open(one.topic for one in items if not one.source)
        existing = {*target.topics, *target.admin.list_topics()}
        for saved, _, topic, source in items:
            group_id = owner_of(saved).group_id
            if source in existing and not group_id:
                asked = PrepareScheduleRequest(source, create=True, timeout_ms=TIMEOUT_MS)
                target.call(AT_CONTROLLER, asked).expect(PrepareScheduleResponse)
            elif source in existing:
                body = g.PrepareGroupRequest(group_id, [source], topic.name, TIMEOUT_MS)
                target.call(AT_CONTROLLER, body).expect(g.PrepareGroupResponse)
            elif group_id and not self._choice.suffix:
                self._warn(f"{topic.name!r} becomes an ordinary topic, as its source is missing")
        target.open(one.topic for one in items)
        for one in items:
            kept_ms = int(target.admin.describe_topic(one.topic.name).config["retention.ms"])
            if 0 <= kept_ms < 2 * (time.time() * 1000 - one.copy.complete_ms):
                self._warn(
                    f"most records of {one.topic.name!r} are older than its retention.ms and will "
                    "be deleted; to keep them, delete the topic and add --config retention.ms=-1"
                )

    def _conflict(self, item: _Item) -> str:
        try:
            rows = self._target.admin.describe_topic(item.topic.name).partitions
        except UnknownTopic:
            return ""
        pairs = zip(rows, item.copy.partitions, strict=False)
        is_ahead = any(row.log_end > one.end for row, one in pairs)
        why = f"topic {item.topic.name!r} on the target was restored from a later checkpoint"
        return self._target.conflict(item.topic) or (why if is_ahead else "")

    def _write(self, items: Sequence[_Item], on_progress: Callable[[int, int], None]) -> None:
        target, by_uuid = self._target, {one.saved.topic_uuid: one for one in items}
        spans = [
            (saved, span)
            for saved, copy, topic, _ in items
            for span in copy.spans
            if any(target.ends[topic.name, n] < end for n, end in span.ends.items())
        ]
        done, total = 0, sum(span.size_bytes for _, span in spans)
        for saved, size_bytes, pack in read_packs(self._archive, spans):
            target.write(self._chunks(by_uuid[saved.topic_uuid], pack.result()))
            on_progress(done := done + size_bytes, total)
        rows = {(one.topic.name, n): p for one in items for n, p in enumerate(one.copy.partitions)}
        target.write({key: Chunk([], one.end) for key, one in rows.items()})
        target.trim({key: one.start for key, one in rows.items()})

    def _chunks(self, item: _Item, pack: Pack) -> dict[Key, Chunk]:
        """Return the batches that the target lacks, without those that had been deleted."""
        batches, ends = defaultdict[Key, list[Batch]](list), dict[Key, int]()
        for extent, data in pack:
            key, start = (
                (item.topic.name, extent.partition),
                item.copy.partitions[extent.partition].start,
            )
            offset = ends.get(key, self._target.ends[key])
            for at, header in iter_batches(data):
                begin, end = header.base_offset, header.next_offset
                if end <= max(start, offset):
                    continue
                if not header.is_empty:
                    batch = _without_producer(header, data[at : at + header.size_bytes])
                    batches[key].append(Batch(begin, end, batch))
                elif header.is_lost:  # compaction merges empty batches, so they can overlap
                    first = max(begin, offset)
                    batches[key].append(Batch(first, end, clip_gap(header, first, end)))
            ends[key] = max(offset, extent.end)
        return {key: Chunk(batches[key], end) for key, end in ends.items() if batches[key]}

    def _add_users(self) -> None:
        """Add the users with their ACLs. One that differs on the target is left as it is."""
        access, added = self._checkpoint.access, set()
        for name, user in access.users.items():
            scram = [a.ScramVerifier(*astuple(one)) for one in user.scram]
            body = a.AlterUserRequest(name, create=True, timeout_ms=TIMEOUT_MS, quota=user.quota)
            body.public_keys, body.scram = list(user.public_keys), scram
            try:
                self._target.call(AT_CONTROLLER, body).expect(m.Done)
                added.add(name)
            except UserExists:
                self._warn(
                    f"user {name!r} differs on the target, and keeps its keys and ACLs there"
                )
        # The denials come first, so that no user ever has more rights than it had.
        rules = sorted(access.rules, key=lambda rule: rule.effect == "allow")
        acls = [a.Acl(*map(str, astuple(rule))) for rule in rules if rule.user in added]
        for part in chunk_slices(acls) if acls else ():
            change = a.AlterAclsRequest(acls[part], [], TIMEOUT_MS)
            self._target.call(AT_CONTROLLER, change).expect(m.Done)


def _consumers_run(groups: Sequence[str], state: str) -> ImportRefused:
    return ImportRefused(
        "the progress of these groups cannot be restored while their consumers run: "
        + ", ".join(groups[:10]),
        hint=f"{state}; stop the consumers, and run the restore again",
    )


def _without_producer(header: BatchHeader, batch: memoryview) -> Buffer:
    """Remove a batch's producer id, since its producer may have gone on after the checkpoint.

    The broker would reject that producer's next batch as out of sequence, which ends a Kafka
    producer. If the producer has begun at 0 again, the broker could take it for a duplicate.
    """
    # The epoch of a copy that was redriven for one group is what hides it from the others.
    if header.producer_id == NO_PRODUCER_ID or header.producer_epoch == ONE_GROUP_EPOCH:
        return batch
    plain = replace(header, producer_id=NO_PRODUCER_ID, producer_epoch=-1, base_sequence=-1)
    return pack_header(plain, batch[HEADER_SIZE:]) + batch[HEADER_SIZE:]
