"""Samples of consumer groups: lag, retries and dead letters.

Each series comes from one broker. A group's coordinator reports its progress, and the coordinator
of its redrive group reports its pending dead letters, because that group records which of them were
redriven. A partition whose leader cannot be reached is left out of the sums, and counted in
`group_unknown_partitions`. A lag of 0 is reported only if it holds for every partition.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import batched
from typing import NamedTuple

from ringlog.broker.cluster.context import Context
from ringlog.broker.groups.context import CoordinatorContext
from ringlog.broker.groups.log_ends import Ends, Key
from ringlog.broker.groups.state.group import Group
from ringlog.broker.groups.state.ledger import Ledger
from ringlog.broker.metrics.catalogue import Sample
from ringlog.broker.metrics.reactor_calls import ReactorCalls
from ringlog.client.admin.dead_letter_topic import DeadLetterTopic, RedrivenOffsets
from ringlog.client.group.record_counts import count_offsets
from ringlog.client.protocol.groups import Rewinds, coordinator_partition
from ringlog.client.protocol.offset_gaps import Gaps
from ringlog.client.protocol.owned_topics import DEAD_LETTERS, owner_of
from ringlog.client.protocol.record_counts import CountedPartition, RecordCount
from ringlog.registry.model import TopicInfo, TopicState

MAX_SERIES_PER_METRIC = 2_000
"""Limit for each group metric on one broker. Groups with members go first, then high values."""

COUNTED_AT_ONCE = 500
COUNT_TIMEOUT_MS = 3_000
"""After this time a scrape makes do with offsets, so that a leader that hangs cannot fail it."""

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
    is_idle: bool = False
    """True for an idle group, of which only the losses are reported."""
    gaps: Gaps = ()
    rewinds: Rewinds = ()

    def count_unfinished(self, start: int, end: int) -> int:
        """Return the number of unfinished offsets in [start, end)."""
        start = max(start, self.finished.committed)
        return count_offsets(start, end, self.finished.settled, self.gaps)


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

    def samples(self) -> list[Sample]:
        """Return the samples of all group metrics. Blocks the calling thread."""
        totals: dict[str, Counter[_Labels]] = {}

        def add(name: str, labels: _Labels, value: int) -> None:
            totals.setdefault(name, Counter())[labels] += value

        rows = self._reactor.scan(self._scan(add))
        asked = {row.key: row.topic for row in rows}
        ends: Mapping[Key, Ends | None] = self._reactor.call(partial(self._look_up_ends, asked))
        lagging: list[tuple[_Progress, Ends]] = []
        for row in rows:
            found = ends.get(row.key)
            if not (row.is_redrive or row.is_idle):
                add("group_unknown_partitions", row.labels, found is None)
            if found is None:
                continue
            if row.is_redrive:
                add("dead_letters_pending", row.labels, row.count_unfinished(*found))
                continue
            if row.is_unread:
                lost = row.count_unfinished(0, found.log_start)
                add("group_lost_records_total", row.labels, lost)
            if not row.is_idle:
                add("group_lag_records", row.labels, 0)
                if row.count_unfinished(*found):
                    lagging.append((row, found))
        self._add_lag(lagging, totals)
        live = {labels[0] for labels, count in totals.get("group_members", {}).items() if count}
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

    def _count(
        self,
        asked: Mapping[str, Sequence[CountedPartition]],
        done: Callable[[Mapping[str, Sequence[RecordCount | None]]], None],
    ) -> None:
        """Pass `done` the leaders' counts for the rows of each group."""
        coordinator = next(iter(self._coordinators().values()), None)
        counts: dict[str, Sequence[RecordCount | None]] = {}

        def counted(group_id: str, found: Sequence[RecordCount | None]) -> None:
            counts[group_id] = found
            if len(counts) == len(asked):
                done(counts)

        for group_id, rows in asked.items():
            if coordinator is None:
                counted(group_id, [None] * len(rows))
            else:
                coordinator.count_lag(group_id, rows, partial(counted, group_id))

    # -- on the scrape's thread

    def _add_lag(
        self, lagging: Sequence[tuple[_Progress, Ends]], totals: dict[str, Counter[_Labels]]
    ) -> None:
        records = totals.setdefault("group_lag_records", Counter())
        waited_ms: Counter[_Labels] = Counter()
        for (row, ends), count in zip(lagging, self._counts(lagging), strict=True):
            records[row.labels] += row.count_unfinished(*ends) if count is None else count.records
            if count is not None and count.records and count.waited_ms >= 0:
                waited_ms[row.labels] = max(waited_ms[row.labels], count.waited_ms)
        for labels in [labels for labels, lag in records.items() if not lag]:
            if totals["group_unknown_partitions"][labels]:
                del records[labels]
            else:
                waited_ms[labels] = 0
        totals["group_lag_seconds"] = waited_ms
        totals["group_unacked_records"] = records

    def _counts(self, lagging: Sequence[tuple[_Progress, Ends]]) -> Iterator[RecordCount | None]:
        """Yield each row's count. The rows of a group are consecutive."""
        monotonic_ms = self._context.runtime.monotonic_ms
        end_ms = monotonic_ms() + COUNT_TIMEOUT_MS
        for part in batched(lagging, COUNTED_AT_ONCE, strict=False):
            if monotonic_ms() > end_ms:
                yield from [None] * len(part)
                continue
            asked: dict[str, list[CountedPartition]] = {}
            for row, (log_start, end) in part:
                start = max(log_start, row.finished.committed)
                finished = tuple(row.finished.settled)
                one = CountedPartition(row.topic, *row.key, start, end, finished, row.rewinds)
                asked.setdefault(row.labels[0], []).append(one)
            counts: Mapping[str, Sequence[RecordCount | None]]
            counts = self._reactor.call(partial(self._count, asked))
            for group_id in asked:
                yield from counts[group_id]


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
    if (pause := group.pause) is not None:
        add("group_paused_since_seconds", (group_id, pause.user, pause.reason), pause.since_ms)
    topics, subscribed = coordinator.topics(), group.membership.subscribed()
    for name in {*group.first_seen, *group.topic_names()} & topics.keys():
        labels = (group_id, name)
        for number in range(topics[name].partitions):
            key = (topics[name].topic_uuid, number)
            ledger = group.ledger(key)
            add("group_retrying_records", labels, ledger.failed_records)
            add("group_waiting_records", labels, ledger.waiting_records)
            add("group_lost_records_total", labels, ledger.lost)
            add("dead_letters_total", labels, ledger.parked)
            is_unread = ledger.has_offset and name not in subscribed
            yield _Progress(
                labels,
                name,
                key,
                _finished(ledger),
                is_redrive=False,
                is_unread=is_unread,
                rewinds=ledger.rewinds,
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
