"""A bounded read of one topic, beside whatever else reads it.

Owns the bounds. Must not know how records are fetched: it drives a consumer of its own, whose
calls are generators (`client.network.operations`), as its own are.

Invariants:
    RP1 Every record with start <= place < end is given once, and no other.
    RP2 It ends by itself: at the end, or with an error when nothing comes for a whole request
        timeout, since all that it waits for was there when it began.
"""

# ruff: noqa: SLF001 (it goes through the calls behind a façade)

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from ringlog.client.consumer.core import MAX_TIMESTAMP_MS, Reader
from ringlog.client.errors import (
    DeadlineExceeded,
    DeserializationFailed,
    InvalidArgument,
    OffsetOutOfRange,
    RinglogError,
    reworded,
)
from ringlog.client.fetch.offsets import MAX_PARTITION
from ringlog.client.network.operations import Waits
from ringlog.client.protocol.messages import EARLIEST, LATEST
from ringlog.client.record import Record
from ringlog.client.runtime.arguments import existing_topic
from ringlog.client.runtime.config import check_number
from ringlog.storage.types import TopicPartition

Bound = Mapping[int, int] | int | None
POLL_S = 1.0
RECORDS = 500


class Replay:
    """See `Consumer.replay`."""

    def __init__(self, topic: str, start: Bound, end: Bound, *, patience_ms: int) -> None:
        """Keep the bounds; nothing is read before the first record is asked for.

        Args:
            topic: its name.
            start: see `Consumer.replay`.
            end: see `Consumer.replay`.
            patience_ms: how long nothing may come before it fails.

        Raises:
            InvalidArgument: a bound that is neither a mapping, a timestamp nor None.
        """
        _check_bound("start", start)
        _check_bound("end", end)
        self._topic = existing_topic(topic)
        self._start = start
        self._end = end
        self._patience_polls = max(1, round(patience_ms / 1000 / POLL_S))
        self._empty_polls = 0
        self._ends: dict[TopicPartition, int] = {}
        self._open: dict[TopicPartition, int] = {}
        """Those of the ends that are not reached."""

    def begin(self, reader: Reader) -> Waits[None]:
        """Find the places of the bounds; `reader` has nothing assigned yet."""
        # No subscription: a partition that the topic gains has nothing within the bounds.
        partitions = sorted((yield from reader._learn([self._topic])))
        yield from reader._do_assign(partitions)
        self._check_named(len(partitions))
        tops = yield from reader._do_find_each(partitions, LATEST)
        ends = yield from self._places(reader, self._end, partitions, tops)
        if self._start is not None:
            bottoms = yield from reader._do_find_each(partitions, EARLIEST)
            starts = yield from self._places(reader, self._start, partitions, tops, bottoms)
            for partition, offset in starts.items():
                reader.seek(*partition, offset)
        self._ends = {one: min(ends[one], tops[one]) for one in partitions}
        self._open = dict(self._ends)
        yield from self._pause_ended(reader)

    def go_on(self, reader: Reader) -> Waits[list[Record] | None]:
        """The next records, maybe none; None: it has ended."""
        if not self._open:
            return None
        passed_over = reader._passed_over
        with self._pointing_at_start(reader):
            records = yield from reader._do_poll(POLL_S, RECORDS)
        got_on = bool(records) or reader._passed_over != passed_over
        self._empty_polls = 0 if got_on else self._empty_polls + 1
        if self._empty_polls > self._patience_polls:
            why = reader.health().why or "no record came"
            raise DeadlineExceeded(f"the replay does not get on: {why}", hint="try it again")
        if (yield from self._pause_ended(reader)):
            return [one for one in records if one.offset < self._ends[_place(one)]]
        return records

    def _pause_ended(self, reader: Reader) -> Waits[bool]:
        """Pause partitions that have come to their end; returns whether one is beyond it."""
        is_beyond = False
        # To ask for one position costs as much as some fifty records.
        for partition in reader._not_short_of(self._open):
            with self._pointing_at_start(reader):
                position = yield from reader._do_position(*partition)
            if position >= self._ends[partition]:
                reader.pause(partition)
                del self._open[partition]
                is_beyond |= position > self._ends[partition]
        return is_beyond

    @contextmanager
    def _pointing_at_start(self, reader: Reader) -> Iterator[None]:
        """Neither a seek nor `auto_offset_reset` reaches the reader of a replay."""
        try:
            yield
        except OffsetOutOfRange as error:
            hint = "retention or delete_records has overtaken the replay: begin it again"
            if isinstance(self._start, Mapping):
                hint = f"give `start` an offset in that range; if it had one, {hint}"
            raise reworded(error, hint=hint) from None
        except DeserializationFailed as error:
            start = self._reached(reader) | {error.record.partition: error.record.offset + 1}
            hint = f"a replay with start={start} goes on behind it; or set deserialization_errors"
            raise reworded(error, hint=hint) from error.__cause__
        except RinglogError as error:
            if "seek" not in error.hint:
                raise
            hint = (
                f"{error.hint}; for a replay that means: begin another, with that in its place "
                f"in start={self._reached(reader)}"
            )
            raise reworded(error, hint=hint) from error.__cause__

    def _reached(self, reader: Reader) -> dict[int, int]:
        """The `start` of a replay that goes on here: what it left out would begin anew."""
        places = reader._known_positions().items()
        return {one.partition: min(at, self._ends[one]) for one, at in sorted(places)}

    def _check_named(self, count: int) -> None:
        for bound in (self._start, self._end):
            strange = set(bound).difference(range(count)) if isinstance(bound, Mapping) else ()
            if strange:
                raise InvalidArgument(
                    f"topic {self._topic!r} has {count} partitions, not {sorted(strange)}",
                    hint="give offsets by partition number",
                )

    def _places(
        self,
        reader: Reader,
        bound: Bound,
        partitions: list[TopicPartition],
        missing: Mapping[TopicPartition, int],
        unnamed: Mapping[TopicPartition, int] | None = None,
    ) -> Waits[dict[TopicPartition, int]]:
        """`bound` as an offset per partition.

        `missing` is for partitions without a record that young, `unnamed` for those that a
        mapping leaves out.
        """
        if bound is None:
            return dict(missing)
        if isinstance(bound, int):
            found = yield from reader._do_find_times(dict.fromkeys(partitions, bound))
            return {one: missing[one] if at is None else at for one, at in found.items()}
        rest = unnamed or missing
        return {one: bound.get(one.partition, rest[one]) for one in partitions}


def _check_bound(name: str, bound: object) -> None:
    if isinstance(bound, Mapping):
        for partition, offset in bound.items():
            check_number(f"a partition of {name}", partition, 0, MAX_PARTITION)
            check_number(f"{name}[{partition}]", offset, 0, 2**63 - 1)
    elif isinstance(bound, bool) or not isinstance(bound, int | None):
        raise InvalidArgument(
            f"{name} is {bound!r}",
            hint="give offsets by partition, None, or a time as an integer: int(seconds * 1000)",
        )
    elif bound is not None:
        check_number(name, bound, 0, MAX_TIMESTAMP_MS)


def _place(record: Record) -> TopicPartition:
    return TopicPartition(record.topic, record.partition)
