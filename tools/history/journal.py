"""The format and the writer of history files, which record one client event per line.

The first line is a JSON object: `{"history": 1, "topic": NAME, ...}`. Its `keeps_ms` is the time
from the start of the run during which no record may be deleted. If it is -1 or absent, records may
never be deleted.

Every other line is a JSON array: the milliseconds since the start of the run, the event kind, and
the fields listed below. A record is identified by its producer, its partition and its sequence
number there. One line covers `count` records with consecutive numbers and offsets.

    send     producer partition number count            passed to a producer
    stored   producer partition number count offset     acknowledged; offset -1 if not reported
    failed   producer partition number count            definitely not stored
    unknown  producer partition number count            may or may not be stored
    read     reader partition offset producer number count      received by a reader, in order
    given    member partition offset producer number count      received by a group member
    gone     reader partition begin end                 the reader found [begin, end) deleted
    back     reader partition offset end                the log ended before the reader's offset
    start    partition offset                           log start, at first and after each phase
    there    partition offset producer number count     found by the read-back after a phase
    rest     partition begin end                        the read-back covered [begin, end)
    judge                                               check all events up to here
    note     text                                       a comment, ignored by the checker

If a record cannot have come from any producer of the run, `producer` holds the start of its value
and `number` is -1.

Lines are in causal order: `send` is written before the record is sent, and other events after the
response has arrived. Lines are never interleaved, so a killed run leaves at most its last line
incomplete.

Source: the histories of Jepsen.
"""

import json
import threading
from collections.abc import Callable, Iterable
from pathlib import Path
from types import TracebackType
from typing import NamedTuple, Self

VERSION = 1
FOREIGN = -1
"""The sequence number given to a record that no producer of the run sent."""

FOREVER = -1
"""The `keeps_ms` value that forbids all deletion."""


class RecordId(NamedTuple):
    """The identity of a record: its producer, its partition and its zero-based number there."""

    producer: str
    partition: int
    number: int


def value_of(record: RecordId, size_bytes: int) -> bytes:
    """Return the record's value: its identity repeated to fill `size_bytes`, at least once."""
    name = b"%s/%d/%d|" % (record.producer.encode(), record.partition, record.number)
    return (name * (size_bytes // len(name) + 1))[: max(size_bytes, len(name))]


def parse_record_id(value: bytes | None, partition: int) -> RecordId:
    """Parse a record's identity from its value. A corrupt value gets the number `FOREIGN`."""
    data = value or b""
    name = data.partition(b"|")[0].split(b"/")
    if len(name) == 3 and name[1].isdigit() and name[2].isdigit():
        record = RecordId(name[0].decode(errors="replace"), int(name[1]), int(name[2]))
        if record.partition == partition and value_of(record, len(data)) == data:
            return record
    return RecordId(data[:64].decode(errors="replace"), partition, FOREIGN)


class Journal:
    """A thread-safe writer of one history file. Use it as a context manager."""

    def __init__(
        self, path: Path, topic: str, now_ms: Callable[[], int], **more: str | int
    ) -> None:
        """Create or truncate the file, and write its header. `more` holds extra header fields."""
        self.path = path
        self._now_ms = now_ms
        self._began_ms = now_ms()
        self._lock = threading.Lock()
        self._file = path.open("w", encoding="utf-8")
        self._file.write(json.dumps({"history": VERSION, "topic": topic, **more}) + "\n")

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        with self._lock:
            self._file.close()

    def add(self, kind: str, *what: str | int) -> None:
        """Append one event."""
        line = json.dumps([self._now_ms() - self._began_ms, kind, *what]) + "\n"
        with self._lock:
            self._file.write(line)

    def flush(self) -> None:
        """Flush buffered events, so that readers of the file can see them."""
        with self._lock:
            self._file.flush()

    def add_read(self, kind: str, client: str, rows: Iterable[tuple[int, int, RecordId]]) -> None:
        """Append `read`, `given` or `there` events for rows of (partition, offset, record).

        Consecutive records are merged into one line. `client` is empty for `there` events.
        """
        begin: tuple[int, int, RecordId] | None = None
        count = 0
        for row in rows:
            if begin is not None and _continues_run(begin, count, row):
                count += 1
                continue
            self._add_run(kind, client, begin, count)
            begin, count = row, 1
        self._add_run(kind, client, begin, count)

    def _add_run(
        self, kind: str, client: str, begin: tuple[int, int, RecordId] | None, count: int
    ) -> None:
        if begin is None:
            return
        partition, offset, record = begin
        names = (client,) if client else ()
        self.add(kind, *names, partition, offset, record.producer, record.number, count)


def _continues_run(
    begin: tuple[int, int, RecordId], count: int, row: tuple[int, int, RecordId]
) -> bool:
    partition, offset, record = begin
    return record.number != FOREIGN and row == (
        partition,
        offset + count,
        RecordId(record.producer, record.partition, record.number + count),
    )
