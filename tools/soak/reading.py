"""The last reading: what is there when nothing moves any more.

Owns how it is read, and its lines in the journal. Must not know who wrote it.

Invariants:
    SL1 A client that took no part reads it from the leaders, up to an end that they confirmed.
"""

import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from ringlog.client import Consumer
from ringlog.client.errors import DeadlineExceeded
from ringlog.client.fetch.fetcher import Lost
from ringlog.storage.types import TopicPartition
from ringlog.tools.history.journal import Journal, Sent
from ringlog.tools.soak.load import Load
from ringlog.tools.soak.reader import row_of


class Bounds(NamedTuple):
    """Of a topic, by partition: log starts, and where each log ends now."""

    starts: tuple[int, ...]
    ends: tuple[int, ...]


class Found(NamedTuple):
    """Records of a topic from given offsets on, by partition and offset."""

    begins: tuple[int, ...]
    """Of each partition; later than asked for where records were deleted."""
    ends: tuple[int, ...]
    log_starts: tuple[int, ...]
    """Behind the reading."""
    rows: list[tuple[int, int, Sent]]

    def write(self, journal: Journal) -> None:
        """Let everything so far be judged."""
        write_starts(journal, self.log_starts)
        journal.add_read("there", "", self.rows)
        for number, (begin, end) in enumerate(zip(self.begins, self.ends, strict=True)):
            journal.add("rest", number, min(begin, end), end)
        journal.add("judge")


def write_starts(journal: Journal, log_starts: Sequence[int]) -> None:
    """Where each partition begins: nobody moves that unless records may be deleted."""
    for number, log_start in enumerate(log_starts):
        journal.add("start", number, log_start)


def bounds_of(load: Load) -> Bounds:
    """Where each partition begins and ends now. Raises what `Consumer.end_offsets` raises."""
    with _consumer(load) as consumer:
        consumer.subscribe(load.topic)
        wanted = sorted(consumer.assignment)
        starts, ends = consumer.beginning_offsets(wanted), consumer.end_offsets(wanted)
    return Bounds(tuple(starts[one] for one in wanted), tuple(ends[one] for one in wanted))


def read_from(load: Load, begins: Sequence[int]) -> Found:
    """Everything from `begins` on.

    Raises:
        DeadlineExceeded: the load's patience is over.
        RinglogError: what `Consumer.poll` raises.
    """
    ends, starts = bounds_of(load).ends, list(begins)
    wanted = [TopicPartition(load.topic, number) for number in range(len(ends))]
    rows: list[tuple[int, int, Sent]] = []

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
    return Found(tuple(starts), ends, log_starts, [row for row in rows if row[1] < ends[row[0]]])


def _consumer(load: Load, on_lost: Callable[[Lost], object] | None = None) -> Consumer:
    return Consumer(
        bootstrap_servers=load.bootstrap_servers,
        client_id=f"{load.run}-soak",
        auto_offset_reset="earliest",
        on_lost=on_lost,
    )
