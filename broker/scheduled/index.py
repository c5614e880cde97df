"""The pending records of one companion topic, ordered by due time.

The index is a cache in SQLite, which each leadership term builds anew from the log. Its file is
unlinked at once, so it is never flushed and nothing is left after a crash. Use it from one thread
at a time, and never from the reactor.

It holds a copy of each pending record, and shrinks as they leave, so that deliveries free space.
"""

import sqlite3
import weakref
from collections.abc import Collection
from contextlib import suppress
from typing import NamedTuple

import msgspec

from ringlog.client.producer.partitioners import NAMED_PARTITIONERS, crc32_partition
from ringlog.client.protocol.scheduled import RESERVED_PREFIX, Header, partitioner_name, pending_of
from ringlog.storage.fs.interface import Directory
from ringlog.storage.records.batch import iter_batches
from ringlog.storage.records.codec import decode_records
from ringlog.storage.types import Buffer

OUTBOX = RESERVED_PREFIX + b"outbox "
"""Followed by a target partition's number, the key of the batch that is being delivered to it."""

TAKEN_RECORDS = 1_000
RECORD_OVERHEAD_BYTES = 100

_SCHEMA = """
    PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA locking_mode = EXCLUSIVE;
    PRAGMA cache_size = -8192; PRAGMA auto_vacuum = FULL;
    CREATE TABLE pending (
        position INTEGER PRIMARY KEY, id BLOB UNIQUE, due INTEGER, target INTEGER, content BLOB
    );
    CREATE INDEX by_due ON pending (due, position, target);
"""

Content = tuple[bytes | None, bytes, list[Header]]
"""The key, value and headers to deliver."""
_decode = msgspec.msgpack.Decoder(Content).decode


class Due(NamedTuple):
    """A record that is due."""

    id: bytes
    due_ms: int
    partition: int
    content: Content


class Index:
    """Holds what the companion's log says below `position`. Methods raise sqlite3.Error."""

    def __init__(self, directory: Directory, name: str) -> None:
        self.position = self.count = 0
        self.outbox: dict[int, bytes] | None = {}
        """The undelivered batches, by target partition. Set it to None to stop tracking them."""
        self._database = sqlite3.connect(f"{directory.path}/{name}", check_same_thread=False)
        self.close = weakref.finalize(self, self._database.close)
        try:
            self._database.executescript(_SCHEMA)
        finally:
            directory.unlink(name)

    def apply(self, batches: Buffer, partitions: int) -> None:
        """Take in the log's next batches. The target topic has `partitions` partitions."""
        rows: dict[bytes, tuple[int, bytes, int, int, bytes] | None] = {}
        for at, header in iter_batches(batches):
            for record in decode_records(batches, at, header, from_offset=self.position):
                record_id, value = record.key or b"", record.value
                if record_id.startswith(OUTBOX):
                    self._note_outbox(int(record_id.removeprefix(OUTBOX)), value)
                    continue
                rows.pop(record_id, None)
                rows[record_id] = None
                with suppress(ValueError):  # only an import can store a malformed record
                    if value is not None:
                        due_ms, number, key, headers = pending_of(record_id, record.headers)
                        named = NAMED_PARTITIONERS.get(partitioner_name(record.headers))
                        if named or number is None:
                            choose = named or crc32_partition
                            number = choose(record_id if key is None else key, partitions)
                        content = msgspec.msgpack.encode((key, value, headers))
                        place = (due_ms, number % partitions)
                        rows[record_id] = (record.offset, record_id, *place, content)
            self.position = header.next_offset
        with self._database as database:
            gone = database.executemany("DELETE FROM pending WHERE id = ?", zip(rows)).rowcount
            new = [row for row in rows.values() if row]
            database.executemany("INSERT INTO pending VALUES (?, ?, ?, ?, ?)", new)
        self.count += len(new) - gone

    def _note_outbox(self, number: int, batch: bytes | None) -> None:
        if self.outbox is not None:
            self.outbox.pop(number, None)
            self.outbox.update({} if batch is None else {number: batch})

    def trim(self, log_start: int) -> None:
        """Forget the records below the log start."""
        self.position = max(self.position, log_start)
        with self._database as database:
            query = "DELETE FROM pending WHERE position < ?"
            self.count -= database.execute(query, [log_start]).rowcount

    def size_bytes(self) -> int:
        """Return the disk space that the index needs."""
        pages: int = self._database.execute("PRAGMA page_count").fetchone()[0]
        page_bytes: int = self._database.execute("PRAGMA page_size").fetchone()[0]
        return pages * page_bytes

    def first_due_ms(self, after_ms: int = -1) -> int | None:
        """Return the earliest due time after `after_ms`, if there is one."""
        query = "SELECT min(due) FROM pending WHERE due > ?"
        found: int | None = self._database.execute(query, [after_ms]).fetchone()[0]
        return found

    def due(self, now_ms: int, busy: Collection[int], max_bytes: int) -> list[Due]:
        """Return the first records that are due, except those for the `busy` partitions."""
        query = (
            "SELECT id, due, target, content FROM pending INDEXED BY by_due "  # noqa: S608 numbers
            f"WHERE due <= ? AND target NOT IN ({','.join(map(str, busy))}) "
            "ORDER BY due, position LIMIT ?"
        )
        found, rows = list[Due](), self._database.execute(query, [now_ms, TAKEN_RECORDS])
        for record_id, due_ms, number, content in rows:
            max_bytes -= len(record_id) + len(content) + RECORD_OVERHEAD_BYTES
            if found and max_bytes < 0:
                break
            found.append(Due(record_id, due_ms, number, _decode(content)))
        rows.close()
        return found
