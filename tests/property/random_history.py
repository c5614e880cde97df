"""Random histories of a correct cluster, and anomalies to inject into them."""

import itertools
import random
from collections.abc import Callable
from pathlib import Path

from ringlog.tools.history.journal import FOREIGN, FOREVER, Journal, RecordId

PRODUCERS = ("p1", "p2", "p3")
PARTITIONS = 3

Event = tuple[str, tuple[str | int, ...]]


class RandomHistory:
    """A random sequence of client operations, and the log that results from it.

    Attributes:
        log: The records of each partition by offset, as the final read finds them.
        keeps_ms: The retention time. 0 means that records may be deleted.
        seen: The (offset, record) pairs in the order received, by reader and partition.
    """

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.log: list[list[RecordId]] = [[] for _ in range(PARTITIONS)]
        self.begins = [0] * PARTITIONS
        self.keeps_ms = 0
        self.acked: list[tuple[int, RecordId]] = []
        self.refused: list[RecordId] = []
        self.events: list[Event] = []
        self.seen: dict[tuple[str, int], list[tuple[int, RecordId]]] = {}
        self._next = dict.fromkeys(((p, n) for p in PRODUCERS for n in range(PARTITIONS)), 0)
        late: list[Event] = []
        for _ in range(rng.randrange(20, 60)):
            late.append(self._send())
            while late and rng.random() < 0.6:  # responses arrive in any order
                self.events.append(late.pop(rng.randrange(len(late))))
        self.events += late
        self._read()

    def _send(self) -> Event:
        """Send a batch of a few records, and return the event that reports its outcome."""
        rng = self.rng
        producer, partition = rng.choice(PRODUCERS), rng.randrange(PARTITIONS)
        first, count = self._next[producer, partition], rng.randrange(1, 5)
        self._next[producer, partition] += count
        what = (producer, partition, first, count)
        records = [RecordId(producer, partition, first + step) for step in range(count)]
        self.events.append(("send", what))
        outcome = rng.choice(("stored", "stored", "stored", "failed", "unknown", "unknown there"))
        log = self.log[partition]
        offset = len(log)
        if outcome == "failed":
            self.refused += records
        elif outcome != "unknown":
            log += records
        if outcome != "stored":
            return outcome.split()[0], what
        self.acked += [(offset + step, record) for step, record in enumerate(records)]
        return "stored", (*what, offset)

    def _read(self) -> None:
        """Add two readers, a group member that gets some duplicates, and some deletions."""
        for partition, log in enumerate(self.log):
            rows = list(enumerate(log))
            for reader in ("r1", "r2"):
                self.seen[reader, partition] = rows[: self.rng.randrange(len(rows) + 1)]
            again = self.rng.sample(rows, len(rows) // 5)
            self.seen["m1", partition] = sorted(rows + again, key=lambda row: row[0])
            if self.rng.random() < 0.3:
                self.begins[partition] = self.rng.randrange(len(log) // 3 + 1)

    def write(self, path: Path) -> None:
        """Write the history to a journal file, as the soak test's clients do."""
        with Journal(path, "soak", lambda: 0, group="g", keeps_ms=self.keeps_ms) as journal:
            for partition in range(PARTITIONS):
                journal.add("start", partition, 0)
            for kind, what in self.events:
                journal.add(kind, *what)
            for (reader, partition), rows in self.seen.items():
                kind = "given" if reader.startswith("m") else "read"
                journal.add_read(kind, reader, [(partition, *row) for row in rows])
            for partition, log in enumerate(self.log):
                begin = self.begins[partition]
                rows = list(enumerate(log))[begin:]
                journal.add_read("there", "", [(partition, *row) for row in rows])
                journal.add("start", partition, begin)
                journal.add("rest", partition, begin, len(log))
            journal.add("judge")


def _kept(history: RandomHistory) -> list[tuple[int, RecordId]]:
    """Return the acknowledged records that were not deleted."""
    return [row for row in history.acked if row[0] >= history.begins[row[1].partition]]


def _lose(history: RandomHistory) -> None:
    offset, record = history.rng.choice(_kept(history))
    log = history.log[record.partition]
    if history.rng.random() < 0.5:
        del log[offset:]  # as if the log was truncated
    else:
        del log[offset]


def _delete(history: RandomHistory) -> None:
    """Move the log start past a record although retention is unlimited."""
    offset, record = history.rng.choice(_kept(history))
    history.begins[record.partition] = offset + 1
    history.keeps_ms = FOREVER


def _invent(history: RandomHistory) -> None:
    strange = RecordId("somebody's", 0, FOREIGN)
    record = history.rng.choice([*history.refused, strange])
    history.log[record.partition].append(record)


def _swap(history: RandomHistory) -> None:
    """Swap two records of one producer."""
    pairs = [
        (log, *pair)
        for log, begin in zip(history.log, history.begins, strict=True)
        for pair in itertools.combinations(range(begin, len(log)), 2)
        if log[pair[0]].producer == log[pair[1]].producer
    ]
    log, first, second = history.rng.choice(pairs)
    log[first], log[second] = log[second], log[first]


def _duplicate(history: RandomHistory) -> None:
    _, record = history.rng.choice(_kept(history))
    history.log[record.partition].append(record)


def _rows(history: RandomHistory, reader: str, least: int) -> list[tuple[int, RecordId]]:
    """Return a reader's longest sequence of records, replacing it if shorter than `least`."""
    rows = max(
        (rows for (name, _), rows in history.seen.items() if name == reader), key=len, default=[]
    )
    log = max(history.log, key=len)
    partition = history.log.index(log)
    if len(rows) < least:
        rows = history.seen[reader, partition] = list(enumerate(log))
    return rows


def _differ(history: RandomHistory) -> None:
    """Give one reader the wrong record at an offset."""
    rows = _rows(history, "r1", 2)
    place = history.rng.randrange(len(rows))
    offset, record = rows[place]
    rows[place] = offset, rows[place - 1][1] if place else record._replace(number=FOREIGN)


def _skip(history: RandomHistory) -> None:
    rows = _rows(history, "r1", 3)
    del rows[history.rng.randrange(1, len(rows) - 1)]


def _go_back(history: RandomHistory) -> None:
    rows = _rows(history, "r1", 3)
    place = history.rng.randrange(1, len(rows))
    rows.insert(place, rows[history.rng.randrange(place)])


def _miss(history: RandomHistory) -> None:
    offset, record = history.rng.choice(_kept(history))
    rows = history.seen["m1", record.partition]
    rows[:] = [row for row in rows if row[0] != offset]


ANOMALIES: dict[str, Callable[[RandomHistory], None]] = {
    "lost": _lose,
    "deleted": _delete,
    "phantom": _invent,
    "reorder": _swap,
    "duplicate": _duplicate,
    "inconsistent": _differ,
    "skip": _skip,
    "backwards": _go_back,
    "missed": _miss,
}
"""Functions that inject an anomaly, by the kind that the checker should report."""
