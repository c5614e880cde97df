"""Read a topic back after a phase of the soak test, to get its final contents.

A new consumer, separate from the workload's clients, reads each partition from its leader up to the
end offset that the leader reported.
"""

import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from ringlog.client import Consumer
from ringlog.client.errors import DeadlineExceeded
from ringlog.client.fetch.gaps import Lost
from ringlog.storage.types import TopicPartition
from ringlog.tools.history.journal import Journal, RecordId
from ringlog.tools.soak.load import Load
from ringlog.tools.soak.reader import row_of


class Bounds(NamedTuple):
    """The log start offset and end offset of each partition of a topic."""

    starts: tuple[int, ...]
    ends: tuple[int, ...]


class ReadBack(NamedTuple):
    """The records and offsets found by reading a topic back. Tuples are indexed by partition."""

    begins: tuple[int, ...]
    """First offsets read. They are higher than requested if records were deleted."""
    ends: tuple[int, ...]
    log_starts: tuple[int, ...]
    """Log start offsets, queried after the records were read."""
    rows: list[tuple[int, int, RecordId]]

    def write(self, journal: Journal) -> None:
        """Journal these contents, then a `judge` event that triggers the check of the phase."""
        write_starts(journal, self.log_starts)
        journal.add_read("there", "", self.rows)
        for number, (begin, end) in enumerate(zip(self.begins, self.ends, strict=True)):
            journal.add("rest", number, min(begin, end), end)
        journal.add("judge")


def write_starts(journal: Journal, log_starts: Sequence[int]) -> None:
    """Journal each partition's log start offset, which may advance only if deletion is allowed."""
    for number, log_start in enumerate(log_starts):
        journal.add("start", number, log_start)


def bounds_of(load: Load) -> Bounds:
    """Return the current start and end offset of each partition of the soak topic."""
    with _consumer(load) as consumer:
        consumer.subscribe(load.topic)
        wanted = sorted(consumer.assignment)
        starts, ends = consumer.beginning_offsets(wanted), consumer.end_offsets(wanted)
    return Bounds(tuple(starts[one] for one in wanted), tuple(ends[one] for one in wanted))


def read_from(load: Load, begins: Sequence[int]) -> ReadBack:
    """Read all records from the offsets in `begins` to the current end of each partition.

    Raises:
        DeadlineExceeded: Reading took longer than `load.patience_s`.
        RinglogError: `Consumer.poll` failed.
    """
    ends, starts = bounds_of(load).ends, list(begins)
    wanted = [TopicPartition(load.topic, number) for number in range(len(ends))]
    rows: list[tuple[int, int, RecordId]] = []

    def on_lost(lost: Lost) -> None:
        starts[lost.partition.partition] = lost.to_offset

    deadline = time.monotonic() + load.patience_s
    with _consumer(load, on_lost) as consumer:
        consumer.assign(wanted)
        for partition, begin in zip(wanted, begins, strict=True):
            consumer.seek(load.topic, partition.partition, begin)
        while any(consumer.position(*one) < ends[one.partition] for one in wanted):
            if time.monotonic() > deadline:
                raise DeadlineExceeded(
                    f"{load.topic} cannot be read up to {ends}",
                    hint="`ringlog topic describe` says what is wrong",
                )
            rows += map(row_of, consumer.poll(1.0, 10_000))
        found = consumer.beginning_offsets(wanted)
    log_starts = tuple(found[one] for one in wanted)
    return ReadBack(tuple(starts), ends, log_starts, [row for row in rows if row[1] < ends[row[0]]])


def _consumer(load: Load, on_lost: Callable[[Lost], object] | None = None) -> Consumer:
    return Consumer(
        bootstrap_servers=load.bootstrap_servers,
        client_id=f"{load.run}-soak",
        auto_offset_reset="earliest",
        on_lost=on_lost,
    )
