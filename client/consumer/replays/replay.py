"""Read a bounded range of one topic through a separate, internal consumer.

The bounds become offsets. Each record with start <= offset < end is returned once, unless the
replay's filter drops it (see `time_range`).

Without an explicit end, a partition ends where it did at the start, unless compaction passes that
offset meanwhile. A replay never waits for new records, so it fails if none arrives for a whole
request timeout. It does wait for a transaction that holds up older ones. Its operations are
generators (see `client.network.operations`).

Unless a deserializer is application code, a replay takes whole batches from its consumer, and
decodes a slice at a time while the application iterates. At the first value that does not parse, it
rewinds the consumer and takes records from then on. The consumer then raises or skips as usual.
"""

# ruff: noqa: SLF001 (a replay uses the consumer's internal operations)

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from datetime import date, datetime
from itertools import chain
from typing import Any, cast

from ringlog.client.consumer.core import ConsumerCore
from ringlog.client.consumer.lookups import check_unit
from ringlog.client.consumer.record_decoder import Run
from ringlog.client.consumer.replays.complete_ranges import RangeCheck
from ringlog.client.consumer.replays.time_range import RecordFilter
from ringlog.client.consumer.replays.transaction_wait import TransactionWait
from ringlog.client.errors import (
    DeadlineExceeded,
    DeserializationFailed,
    InvalidArgument,
    OffsetOutOfRange,
    RinglogError,
    reworded,
)
from ringlog.client.fetch.deserializing import (
    DeserializeFunction,
    from_json,
    is_built_in,
    with_parsed_values,
)
from ringlog.client.fetch.gaps import Lost, accept_gaps, lost_text
from ringlog.client.fetch.offsets import MAX_PARTITION
from ringlog.client.fetch.parsed_values import has_chunked
from ringlog.client.fetch.requests import COMMITTED_END, LOG_END
from ringlog.client.network.operations import Operation
from ringlog.client.network.quota import is_held_by_quota
from ringlog.client.protocol.messages import EARLIEST
from ringlog.client.protocol.offset_gaps import count_records
from ringlog.client.record import Record
from ringlog.client.runtime.arguments import existing_topic
from ringlog.client.runtime.config import check_number
from ringlog.client.runtime.units import MAX_TIMESTAMP_MS, as_timestamp, unambiguous_time
from ringlog.storage.types import TopicPartition

Bound = Mapping[int, int] | int | datetime | date | str | None
_Resolved = Mapping[int, int] | int | None
POLL_S = 1.0
RECORDS = 500
RUN_RECORDS = 16_384
SLICE_RECORDS = 64
"""So few parsed values stay in the processor's cache, and start no garbage collection."""
_LOST_HINT = "to replay the other records, pass require_complete=False"


class Replay:
    """The state of one `Consumer.replay` call.

    It can be begun again with a new reader, and then leaves out what was appended meanwhile.
    """

    def __init__(
        self,
        topic: str,
        start: Bound,
        end: Bound,
        *,
        timeout_ms: int,
        exact: bool = True,
        include_redriven: bool = False,
        require_complete: bool | None = None,
        option: str = "require_complete=False",
    ) -> None:
        """Validate and store the bounds. Nothing is read until the first record is requested.

        Args:
            topic: The topic name.
            start: The inclusive lower bound, as in `Consumer.replay`.
            end: The exclusive upper bound, as in `Consumer.replay`.
            timeout_ms: How long to wait without progress before failing.
            exact: As in `Consumer.replay`.
            include_redriven: As in `Consumer.replay`.
            require_complete: As in `Consumer.replay`.
            option: How the user accepts an incomplete range.

        Raises:
            InvalidArgument: A bound is not a mapping, a time, the name of its end or None.
        """
        self._start = _checked_bound("start", start, "earliest")
        self._end = _checked_bound("end", end, "latest")
        self.topic = existing_topic(topic)
        self.filter = RecordFilter(
            self._start if isinstance(self._start, int) else None,
            self._end if isinstance(self._end, int) else None,
            exact=exact,
            include_redriven=include_redriven,
        )
        self._option, self._accepts_losses = option, require_complete is False
        self._complete_from_ms: int | None = None
        """The time from which no record may have been deleted."""
        if isinstance(self._start, int) and require_complete is not False:
            self._complete_from_ms = self._start if self._start < self.filter.until_ms else None
        elif self._start is None and require_complete:
            self._start = {}  # fixes the first offsets, so that no later deletion goes unnoticed
            self._complete_from_ms = 0
        self.on_progress: Callable[[int, int], object] | None = None
        """Called after each poll with the number of offsets passed, and the number in the range."""
        self._timeout_ms = timeout_ms
        self._starts: dict[TopicPartition, int] = {}
        self._max_empty_polls = max(1, round(timeout_ms / 1000 / POLL_S))
        self._empty_polls = 0
        self._wait = TransactionWait()
        self._ends: dict[TopicPartition, int] = {}
        self._open: dict[TopicPartition, int] = {}
        """The end offsets of the partitions that are not finished yet."""
        self._takes_runs = False
        self._deserializer: DeserializeFunction | None = None
        self._runs: deque[tuple[Run, int]] = deque()
        """The batches that `next_records` has taken and not yet decoded to their end."""
        self._index = 0
        """The next record to decode in the first of those batches."""

    @property
    def ends(self) -> Mapping[TopicPartition, int]:
        """Where the replay stops in each partition, once it has begun."""
        return self._ends

    def begin(self, reader: ConsumerCore, *, keeps_runs: bool = False) -> Operation[None]:
        """Position `reader`, which has no assignment yet. `keeps_runs` prepares for `next_runs`."""
        value = reader._config.full_value_deserializer()
        self._deserializer = from_json if value == "json" else value
        self._takes_runs = reader._config.key_deserializer is None and (
            value is None or is_built_in(self._deserializer)
        )
        self._runs.clear()
        reader._poller.filter_by(self.filter, keeps_runs=keeps_runs or self._takes_runs)
        if reader._on_lost is None:
            reader._poller.on_lost = self._report_if_in_range
        # Assign instead of subscribing, since a partition added later has no records in range.
        partitions = sorted(self._ends or (yield from reader._lookups.partitions_of([self.topic])))
        if not self._ends:
            reader._assignment.look_up_starts(partitions)  # in the same round trip as the ends
            yield from self._resolve_bounds(reader, partitions)
        yield from reader._assignment.assign(partitions)
        if self._start is not None:
            for partition, offset in self._starts.items():
                reader.seek(*partition, offset)
        self._open = dict(self._ends)
        yield from self._pause_ended(reader, may_extend=False)
        self._starts = self._starts or reader._positions.known()

    def _resolve_bounds(
        self, reader: ConsumerCore, partitions: list[TopicPartition]
    ) -> Operation[None]:
        self._check_partitions(len(partitions))
        log_ends = yield from reader._lookups.find_each(partitions, COMMITTED_END)
        ends = yield from self._resolve_bound(reader, self._end, partitions, log_ends)
        if isinstance(self._end, int):
            ends = yield from self.filter.find_ends(ends, log_ends, self._timeout_ms)
        if isinstance(self._start, Mapping):
            log_starts = yield from reader._lookups.find_each(partitions, EARLIEST)
            self._starts = {one: self._start.get(one.partition, log_starts[one]) for one in ends}
            yield from self._check_not_beyond_end(reader, log_ends)
        elif self._start is not None:
            self._starts = yield from self._resolve_bound(reader, self._start, partitions, log_ends)
        if self._complete_from_ms is not None:
            until_ms = self._end if isinstance(self._end, int) else None
            check = RangeCheck(reader, self._complete_from_ms, until_ms)
            yield from check.run(partitions, self._option)
        self._ends = {one: min(ends[one], log_ends[one]) for one in partitions}

    def _check_not_beyond_end(
        self, reader: ConsumerCore, committed_ends: Mapping[TopicPartition, int]
    ) -> Operation[None]:
        """Raise for a start that the log has not reached, even with its open transactions."""
        beyond = [one for one, offset in self._starts.items() if offset > committed_ends[one]]
        log_ends = (yield from reader._lookups.find_each(beyond, LOG_END)) if beyond else {}
        for one, end in log_ends.items():
            if self._starts[one] > end:
                raise OffsetOutOfRange(
                    f"offset {self._starts[one]} is beyond the end of {one}, which is {end}",
                    hint="if the topic was recreated or restored, the offset belongs to its old "
                    "records; replay from a time, or without a start",
                )

    def next_records(self, reader: ConsumerCore) -> Operation[Iterable[Record] | None]:
        """Return the next records, possibly none, or None when the replay is finished.

        Iterate over them to the end before calling this again.
        """
        if self._runs:
            self._rewind(reader)
        if not self._open:
            return None
        if self._takes_runs:
            self._runs.extend((yield from self.next_runs(reader)) or ())
            self._index = 0
            return chain.from_iterable(self._slices(reader))
        records: list[Record] = yield from self._poll(reader, RECORDS)
        if (yield from self._pause_ended(reader, may_extend=True)):
            return [one for one in records if one.offset < self._ends[_partition_of(one)]]
        return records

    def _slices(self, reader: ConsumerCore) -> Iterator[list[Record]]:
        """Decode `_runs`. Stop early at a value that does not parse, or soon after a close."""
        count = 0
        while self._runs:
            (_, batch), end = self._runs[0]
            is_filtered = self.filter.must_filter(batch)
            for index in range(0, len(batch), SLICE_RECORDS):
                self._index = index
                records = batch[index : index + SLICE_RECORDS]
                if records[-1].offset >= end:
                    records = [one for one in records if one.offset < end]
                if is_filtered:
                    records = self.filter.select(records)
                if has_chunked(records):
                    return
                if self._deserializer is not None:
                    if (parsed := with_parsed_values(records, self._deserializer)) is None:
                        return
                    records = parsed
                count += len(records)
                if count > RECORDS and (reader._closed or reader._client.forked):
                    return
                yield records
            self._index = 0
            self._runs.popleft()

    def _rewind(self, reader: ConsumerCore) -> None:
        """Have the reader deliver the rest of `_runs` again, as records."""
        reader._check_open()
        offsets: dict[TopicPartition, int] = {}
        for number, (run, _) in enumerate(self._runs):
            offsets.setdefault(run.partition, run.records[0 if number else self._index].offset)
        self._runs.clear()
        self._takes_runs = False
        reader._poller.filter_by(self.filter)
        for partition, offset in offsets.items():
            if offset < self._ends[partition]:
                with reader._changed:  # a seek would accept a topic that was recreated meanwhile
                    reader._fetcher.rewind(reader._fetcher.states[partition], offset)
                reader.resume(partition)
                self._open[partition] = self._ends[partition]
        reader._agent.wake()

    def next_runs(self, reader: ConsumerCore) -> Operation[list[tuple[Run, int]] | None]:
        """Like `next_records`, but return whole batches, each with its partition's end offset.

        The caller drops the records from that offset on, and those outside the filter's times.
        """
        if not self._open:
            return None
        runs: list[Run] = yield from self._poll(reader, RUN_RECORDS)
        yield from self._pause_ended(reader, may_extend=True)
        return [(run, self._ends[run.partition]) for run in runs if run.records]

    def _poll(self, reader: ConsumerCore, most: int) -> Operation[list[Any]]:
        passed_over = reader._skipped_count
        try:
            with self._rewriting_hints(reader):
                records = yield from reader._do_poll(POLL_S, most)
        except DeserializationFailed as error:
            if error.record.offset < self._ends[_partition_of(error.record)]:
                raise
            return []  # the poll went past the end, since the last offsets had nothing to deliver
        has_progress = bool(records) or reader._skipped_count != passed_over
        is_held_up = not has_progress and reader._positions.waits_for_transaction()
        if is_held_up:
            self._wait.check(reader.health())
        elif not has_progress:
            is_held_up = is_held_by_quota(reader.health())
        self._empty_polls = 0 if has_progress or is_held_up else self._empty_polls + 1
        if self._empty_polls > self._max_empty_polls:
            why = reader.health().why or "no records arrived"
            raise DeadlineExceeded(
                f"the replay is making no progress: {why}", hint="retry the replay"
            )
        if self.on_progress is not None:
            total = self._offsets_after(reader, self._starts)
            self.on_progress(total - self._offsets_after(reader, reader._positions.known()), total)
        return records

    def _offsets_after(self, reader: ConsumerCore, positions: Mapping[TopicPartition, int]) -> int:
        gaps = reader._client.network.metadata.gaps
        return sum(count_records(gaps(*one), at, self._ends[one]) for one, at in positions.items())

    def _pause_ended(self, reader: ConsumerCore, *, may_extend: bool) -> Operation[bool]:
        """Pause the partitions that have reached their end. Return True if any has passed it."""
        is_beyond, reached = False, {}
        # Check only likely candidates, because one position lookup costs as much as 50 records.
        for partition in reader._positions.possibly_at_end(self._open):
            with self._rewriting_hints(reader):
                position = yield from reader._positions.position(*partition)
            if position >= self._ends[partition]:
                reached[partition] = position
        movable = {one: self._ends[one] for one in reached if not self._has_explicit_end(one)}
        if may_extend and movable:
            extended = yield from reader._lookups.extend_ends(movable)
            self._ends |= extended
            self._open |= extended
        for partition, position in reached.items():
            if position >= self._ends[partition]:
                reader.pause(partition)
                del self._open[partition]
                is_beyond |= position > self._ends[partition]
        return is_beyond

    def _has_explicit_end(self, partition: TopicPartition) -> bool:
        end = self._end
        return partition.partition in end if isinstance(end, Mapping) else end is not None

    def _report_if_in_range(self, lost: Lost) -> None:
        """Report records that were lost to damage, unless a poll has only read past the end."""
        if lost.from_offset >= self._ends[lost.partition]:
            return
        if not self._accepts_losses:
            raise OffsetOutOfRange(lost_text(lost), hint=_LOST_HINT)
        accept_gaps(lost)

    @contextmanager
    def _rewriting_hints(self, reader: ConsumerCore) -> Iterator[None]:
        """Rewrite error hints in terms of `start`, since a replay cannot seek or reset offsets."""
        try:
            yield
        except OffsetOutOfRange as error:
            if error.hint == _LOST_HINT:
                raise
            hint = (
                "retention or delete_records removed records before the replay reached "
                "them; restart the replay"
            )
            if self._start and isinstance(self._start, Mapping):
                hint = f"pass an offset within that range as `start`; if you did, {hint}"
            raise reworded(error, hint=hint) from None
        except DeserializationFailed as error:
            start = self._resume_offsets(reader) | {error.record.partition: error.record.offset + 1}
            hint = f"replay with start={start} to skip the record, or set deserialization_errors"
            raise reworded(error, hint=hint) from error.__cause__
        except RinglogError as error:
            # Hints that recommend seeking, including a broker's, must contain the word "seek".
            if "seek" not in error.hint:
                raise
            hint = (
                f"{error.hint}; a replay cannot seek, so start a new one with that "
                f"offset substituted in start={self._resume_offsets(reader)}"
            )
            raise reworded(error, hint=hint) from error.__cause__

    def _resume_offsets(self, reader: ConsumerCore) -> dict[int, int]:
        """Return the `start` mapping that would resume this replay.

        Finished partitions are included, because an omitted one would be read from its beginning.
        """
        places = reader._positions.known().items()
        return {one.partition: min(at, self._ends[one]) for one, at in sorted(places)}

    def _check_partitions(self, count: int) -> None:
        for bound in (self._start, self._end):
            unknown = set(bound).difference(range(count)) if isinstance(bound, Mapping) else ()
            if unknown:
                raise InvalidArgument(
                    f"topic {self.topic!r} has {count} partitions, so "
                    f"{sorted(unknown)} is out of range",
                    hint="use existing partition numbers as the keys of start and end",
                )

    def _resolve_bound(
        self,
        reader: ConsumerCore,
        bound: _Resolved,
        partitions: list[TopicPartition],
        missing: Mapping[TopicPartition, int],
    ) -> Operation[dict[TopicPartition, int]]:
        """Resolve `bound` to an offset for each partition.

        `missing` supplies the offset where no record is as recent as the timestamp, and for
        partitions that a mapping omits.
        """
        if bound is None:
            return dict(missing)
        if isinstance(bound, int):
            times = dict.fromkeys(partitions, unambiguous_time(bound))
            found = yield from reader._lookups.find_times(times)
            return {one: missing[one] if at is None else at for one, at in found.items()}
        return {one: bound.get(one.partition, missing[one]) for one in partitions}


def _checked_bound(name: str, bound: Bound, unbounded: str) -> _Resolved:
    """Check the argument `name`, for which the word `unbounded` means the same as None."""
    if isinstance(bound, str) and bound == unbounded:
        return None
    if isinstance(bound, date):
        return as_timestamp(bound)
    if isinstance(bound, Mapping):
        for partition, offset in bound.items():
            check_number(f"a partition in {name}", partition, 0, MAX_PARTITION)
            check_number(f"{name}[{partition}]", offset, 0, 2**63 - 1)
    elif isinstance(bound, bool | str) or not isinstance(cast("object", bound), int | None):
        raise InvalidArgument(
            f"{name} is {bound!r}, which is not a valid replay bound",
            hint=f'pass "{unbounded}", a mapping from partition to offset, a datetime, a date, or '
            "an integer timestamp in ms: int(seconds * 1000)",
        )
    elif bound is not None:
        check_number(name, bound, 0, MAX_TIMESTAMP_MS)
        check_unit(bound)
    return bound


def _partition_of(record: Record) -> TopicPartition:
    return TopicPartition(record.topic, record.partition)
