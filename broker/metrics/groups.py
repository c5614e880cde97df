"""Samples of consumer groups: lag, retries and dead letters.

Each series comes from one broker. A group's coordinator reports its progress, and the coordinator
of its redrive group reports its pending dead letters, because that group records which of them were
redriven. A partition whose leader cannot be reached is left out of the sums.

The lag in seconds needs the timestamp of the record at the committed offset, so a scrape fetches
one batch from each lagging partition, up to `MAX_READS`. A timestamp is remembered until the
committed offset moves, so a stuck group costs no further reads.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from ringlog.broker.cluster.context import Context
from ringlog.broker.groups.context import CoordinatorContext
from ringlog.broker.groups.log_ends import Ends, Key
from ringlog.broker.groups.state.group import Group
from ringlog.broker.groups.state.ledger import Ledger
from ringlog.broker.metrics.catalogue import Sample
from ringlog.broker.metrics.reactor_calls import ReactorCalls
from ringlog.client.admin.dead_letter_topic import DeadLetterTopic, RedrivenOffsets
from ringlog.client.network.partition_read import partition_read
from ringlog.client.network.requests import Response
from ringlog.client.protocol.groups import coordinator_partition
from ringlog.client.protocol.messages import FetchPartition, FetchResponse
from ringlog.client.protocol.offset_gaps import Gaps, count_records, gaps_within
from ringlog.client.protocol.owned_topics import DEAD_LETTERS, owner_of
from ringlog.registry.model import TopicInfo, TopicState
from ringlog.storage.records.batch import iter_batches

MAX_SERIES_PER_METRIC = 2_000
"""Limit for each group metric on one broker. Groups with members go first, then high values."""

MAX_READS = 64
"""Batches that one scrape may fetch. Groups with members go first, then the longest unread."""

MAX_READ_BYTES = 1 << 20
"""The size of the last read that looks for a record behind a gap."""
READ_TIMEOUT_MS = 1_000
_FAILED = -2
"""In place of a timestamp, if the read failed."""

_Labels = tuple[str, ...]


class _Progress(NamedTuple):
    """A copy of what a group has finished in one partition."""

    labels: _Labels
    topic: str
    key: Key
    finished: RedrivenOffsets
    is_redrive: bool
    is_unread: bool = False
    """True if it has an offset but no subscriber. The coordinator then does not count losses."""
    is_shared: bool = False
    is_idle: bool = False
    """True for an idle group, of which only the losses are reported."""
    gaps: Gaps = ()

    def count_unfinished(self, start: int, end: int) -> int:
        """Return the number of unfinished records in [start, end)."""
        count = self.finished.count_pending
        return count(start, end) - sum(count(*gap) for gap in gaps_within(self.gaps, start, end))


class _Oldest(NamedTuple):
    """A group's oldest unfinished record in a partition, as it was last read."""

    offset: int = -1
    timestamp_ms: int = -1
    read_ms: int = 0


class GroupSampler:
    """Samples the groups that this broker coordinates. One thread may use it at a time."""

    def __init__(
        self,
        context: Context,
        coordinators: Callable[[], Mapping[int, CoordinatorContext]],
        reactor: ReactorCalls,
    ) -> None:
        self._context = context
        self._coordinators = coordinators
        self._reactor = reactor
        self._oldest: dict[tuple[_Labels, Key], _Oldest] = {}

    def samples(self) -> list[Sample]:
        """Return the samples of all group metrics. Blocks the calling thread."""
        totals: dict[str, Counter[_Labels]] = {}

        def add(name: str, labels: _Labels, value: int) -> None:
            totals.setdefault(name, Counter())[labels] += value

        rows = self._reactor.scan(self._scan(add))
        asked = {row.key: row.topic for row in rows}
        ends: Mapping[Key, Ends | None] = self._reactor.call(partial(self._look_up_ends, asked))
        oldest: list[tuple[_Progress, int]] = []
        for row in rows:
            if (found := ends.get(row.key)) is None:
                continue
            unfinished = row.count_unfinished(*found)
            if row.is_redrive:
                add("dead_letters_pending", row.labels, unfinished)
                continue
            start = max(row.finished.committed, found.log_start)
            if row.is_unread:
                add("group_lost_records_total", row.labels, row.count_unfinished(0, start))
            if row.is_idle:
                continue
            add(
                "group_lag_records",
                row.labels,
                count_records(row.gaps, start, found.high_watermark),
            )
            add("group_unacked_records", row.labels, unfinished)
            if unfinished:
                oldest.append((row, start))
        live = {labels[0] for labels, count in totals.get("group_members", {}).items() if count}
        ages_ms = self._ages_ms(oldest, live)
        for labels, lag in totals.get("group_lag_records", {}).items():
            if labels in ages_ms or not lag:
                add("group_lag_seconds", labels, ages_ms.get(labels, 0))
        samples = [
            Sample(name, value / 1000 if name.endswith("_seconds") else value, labels)
            for name, values in totals.items()
            for labels, value in _kept(values, live)
        ]
        omitted = sum(map(len, totals.values())) - len(samples)
        return [*samples, Sample("group_series_omitted", omitted)]

    # -- on the reactor

    def _scan(self, add: Callable[[str, _Labels, int], None]) -> Iterator[_Progress | None]:
        coordinators = self._coordinators()
        if not coordinators:
            return
        topics = list(self._context.registry.view().topics.values())
        names = {topic.topic_uuid.hex(): topic.name for topic in topics}
        redrive_groups = set()
        for topic in topics:
            if (dlq := _as_dead_letter_topic(topic, names)) is not None:
                redrive_groups.add(dlq.redrive_group)
                if coordinator := coordinators.get(coordinator_partition(dlq.redrive_group)):
                    yield from _redrive_progress(dlq, coordinator.groups.get(dlq.redrive_group))
            yield None
        for coordinator in coordinators.values():
            # Listed first, so that a group that becomes idle during the scan is not counted twice.
            idle = [one for one in coordinator.groups.idle() if one not in redrive_groups]
            for group_id in coordinator.groups.unpacked():
                is_shown = not (group_id in redrive_groups or coordinator.groups.is_idle(group_id))
                if is_shown and (group := coordinator.groups.get(group_id)) is not None:
                    yield from _group_progress(coordinator, group_id, group, add)
                yield None
            # By default, retention reaches a group's records just when the group becomes idle.
            for group_id in idle[-max(1, MAX_SERIES_PER_METRIC // len(coordinators)) :]:
                yield from _idle_progress(coordinator, group_id, add)
                yield None

    def _look_up_ends(
        self, asked: Mapping[Key, str], done: Callable[[Mapping[Key, Ends | None]], None]
    ) -> None:
        coordinator = next(iter(self._coordinators().values()), None)
        if coordinator is None:
            done({})
            return
        tracker = coordinator.ends  # shared by all coordinators

        def whole(key: Key) -> Ends | None:
            """Include the records that wait for a transaction, because they are lag too."""
            ends = tracker.known(key)
            return ends and Ends(ends.log_start, ends.high_watermark + tracker.held_back(key))

        tracker.when_known(asked, lambda: done({key: whole(key) for key in asked}))

    def _read_timestamps(
        self, wanted: Sequence[tuple[_Progress, int]], done: Callable[[Mapping[int, int]], None]
    ) -> None:
        """Pass `done` the timestamp at each offset, by index in `wanted`, or -1 or `_FAILED`."""
        found: dict[int, int] = {}

        def read(index: int, offset: int, max_bytes: int, *, uncommitted: bool = False) -> None:
            row = wanted[index][0]
            where = FetchPartition(row.topic, *row.key, offset, max_bytes)
            if row.is_shared and max_bytes == 1 and not uncommitted:
                where.ranges = ((offset, offset + 1),)  # the leader has cached this batch
            route, request = partition_read(where)
            request.uncommitted = uncommitted
            self._context.internal_client.request(
                route,
                request,
                timeout_ms=READ_TIMEOUT_MS,
                on_done=partial(answered, index, offset, max_bytes),
            )

        def answered(index: int, offset: int, max_bytes: int, response: Response) -> None:
            body = response.body
            if (
                isinstance(body, FetchResponse)
                and body.results[0].held_back
                and not response.frames
            ):
                read(index, offset, 1, uncommitted=True)  # its response holds nothing back
                return
            has_batch = isinstance(response.body, FetchResponse) and response.frames
            headers = [one for _, one in iter_batches(response.frames[0])] if has_batch else []
            first = next((one for one in headers if not (one.is_empty or one.is_control)), None)
            if headers and first is None and max_bytes < MAX_READ_BYTES:
                read(index, headers[-1].next_offset, 1024 * max_bytes)  # as after a transaction
                return
            if not isinstance(body, FetchResponse) or body.results[0].error is not None:
                found[index] = _FAILED
            else:
                found[index] = -1 if first is None else first.base_timestamp
            if len(found) == len(wanted):
                done(found)

        for index, (_, offset) in enumerate(wanted):
            read(index, offset, 1)

    # -- on the scrape's thread

    def _ages_ms(self, oldest: list[tuple[_Progress, int]], live: set[str]) -> dict[_Labels, int]:
        """Return the age of the oldest of these records for each group and topic, where known."""
        known = self._oldest = {
            (row.labels, row.key): self._oldest.get((row.labels, row.key), _Oldest())
            for row, _ in oldest
        }
        moved = [(row, at) for row, at in oldest if known[row.labels, row.key].offset != at]
        # Break ties by partition number, so that one large group does not use up all reads.
        moved.sort(key=lambda one: (known[one[0].labels, one[0].key].read_ms, one[0].key[1]))
        # Groups without members keep a few reads, because one whose consumers died needs an age.
        of_live = [one for one in moved if one[0].labels[0] in live]
        of_empty = [one for one in moved if one[0].labels[0] not in live]
        reserved = MAX_READS // 8
        moved = [*of_empty[:reserved], *of_live, *of_empty[reserved:]]
        now_ms = self._context.runtime.now_ms()
        if wanted := moved[:MAX_READS]:
            read: Mapping[int, int] = self._reactor.call(partial(self._read_timestamps, wanted))
            for index, (row, offset) in enumerate(wanted):
                timestamp_ms = read[index]
                at = offset if timestamp_ms >= 0 else -1  # so that a failed read is repeated
                if timestamp_ms == _FAILED:
                    # An outage of the object store stops the group too, and must not hide its lag.
                    timestamp_ms = known[row.labels, row.key].timestamp_ms
                known[row.labels, row.key] = _Oldest(at, timestamp_ms, now_ms)
        ages_ms: dict[_Labels, int] = {}
        for row, offset in oldest:
            last = known[row.labels, row.key]
            if last.timestamp_ms >= 0:
                # If the group has moved on and this scrape could not read again, keep the last age.
                age_ms = (now_ms if last.offset == offset else last.read_ms) - last.timestamp_ms
                ages_ms[row.labels] = max(ages_ms.get(row.labels, 0), age_ms)
        return ages_ms


def _kept(values: Counter[_Labels], live: set[str]) -> list[tuple[_Labels, int]]:
    """Return the series of one metric that fit, given the groups that have members."""
    ranked = sorted(values.most_common(), key=lambda series: series[0][0] not in live)
    return ranked[:MAX_SERIES_PER_METRIC]


def _as_dead_letter_topic(topic: TopicInfo, names: Mapping[str, str]) -> DeadLetterTopic | None:
    """Describe a dead-letter topic. If its source was deleted, it stands in for the source."""
    owner = owner_of(topic)
    if owner.kind is not DEAD_LETTERS or topic.state is not TopicState.ONLINE:
        return None
    partitions = sum(not row.creating for row in topic.partitions)
    source_name = names.get(owner.uuid_hex, topic.name)
    return DeadLetterTopic(topic.name, topic.topic_uuid, partitions, source_name, owner.group_id)


def _redrive_progress(dlq: DeadLetterTopic, group: Group | None) -> Iterator[_Progress]:
    for number in range(dlq.partitions):
        key = (dlq.topic_uuid, number)
        redriven = RedrivenOffsets() if group is None else _finished(group.ledger(key))
        yield _Progress((dlq.group_id, dlq.topic), dlq.name, key, redriven, is_redrive=True)


def _group_progress(
    coordinator: CoordinatorContext,
    group_id: str,
    group: Group,
    add: Callable[[str, _Labels, int], None],
) -> Iterator[_Progress]:
    """Yield the partitions that `ringlog group describe` lists, and add up their counters."""
    add("group_members", (group_id,), len(group.membership))
    add("group_paused_members", (group_id,), coordinator.count_paused(group_id))
    topics, subscribed = coordinator.topics(), group.membership.subscribed()
    for name in {*group.first_seen, *group.topic_names()} & topics.keys():
        labels = (group_id, name)
        for number in range(topics[name].partitions):
            key = (topics[name].topic_uuid, number)
            ledger = group.ledger(key)
            retrying = sum(end - start for start, end, one in ledger.retries if one.attempt > 1)
            add("group_retrying_records", labels, retrying)
            add("group_lost_records_total", labels, ledger.lost)
            add("dead_letters_total", labels, ledger.parked)
            is_unread = ledger.has_offset and name not in subscribed
            is_shared = group.settings.group_mode == "shared"
            yield _Progress(
                labels,
                name,
                key,
                _finished(ledger),
                is_redrive=False,
                is_unread=is_unread,
                is_shared=is_shared,
                gaps=coordinator.gaps(name, number),
            )


def _idle_progress(
    coordinator: CoordinatorContext, group_id: str, add: Callable[[str, _Labels, int], None]
) -> Iterator[_Progress]:
    """Do as `_group_progress` for the losses of an idle group, which stays packed."""
    groups = coordinator.groups
    group = groups.outline(group_id)
    if group is None or not groups.is_idle(group_id):
        return
    topics = coordinator.topics()
    lost = groups.lost(group_id)
    for key, row in groups.finished(group_id).items():
        name = group.topics.get(key[0], "")
        if name in topics and topics[name].topic_uuid == key[0]:
            labels = (group_id, name)
            add("group_lost_records_total", labels, lost[key])
            finished = RedrivenOffsets(row.committed, row.settled)
            yield _Progress(
                labels,
                name,
                key,
                finished,
                is_redrive=False,
                is_unread=True,
                is_idle=True,
                gaps=coordinator.gaps(name, key[1]),
            )


def _finished(ledger: Ledger) -> RedrivenOffsets:
    return RedrivenOffsets(max(0, ledger.committed), ledger.settled.flat())
