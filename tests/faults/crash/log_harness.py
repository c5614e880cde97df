"""A harness that drives a log on a simulated disk together with a reference model.

The crash tests and the stateful property test use the model to check recovered logs. It keeps all
appended entries in order, as well as older versions of the log whose truncation may not be durable
yet.
"""

import random
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from uuid import UUID

from ringlog.storage.errors import DiskFull
from ringlog.storage.log.config import LogConfig
from ringlog.storage.log.partition_log import PartitionLog
from ringlog.storage.log.recovery import OpenedLog, create_partition, open_partition_log
from ringlog.storage.log.write_job import LogJob
from ringlog.storage.records.batch import BatchHeader, assign, read_header
from ringlog.storage.records.codec import decode_records, encode_batch
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.storage.state.partition_identity import PARTITION_IDENTITY_NAME, PartitionIdentity
from ringlog.storage.state.producer_state import ProducerTable, TableSnapshot
from ringlog.storage.state.raft_log import ControlEntry, EntryKind
from ringlog.storage.state.start_state import StartState
from ringlog.storage.state.voters import decode_voters, encode_voters
from ringlog.storage.types import LOG_BEGIN, LeaderEpoch, Offset, Position, ProducerId
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import SimulatedDisk

IDENTITY = PartitionIdentity(topic="orders", topic_uuid=UUID(int=77), partition=3, created_ms=1_000)
NAME = "orders-3"
FIRST_VOTERS = ("a",)
CONFIG = LogConfig(
    segment_size_bytes=700, segment_age_ms=10_000, retention_ms=-1, index_interval_bytes=150
)


@dataclass(frozen=True)
class Entry:
    """A control entry or a batch, with its start and end positions."""

    end: Position
    begin: Position
    own: ControlEntry | None = None
    data: bytes = b""
    header: BatchHeader | None = None


@dataclass(frozen=True)
class Version:
    """A state of the log that may survive a crash, possibly shortened as far as `acked`."""

    origin: StartState
    entries: tuple[Entry, ...]
    acked: Position
    written: Position
    """The lowest allowed end after a process kill, which preserves the page cache."""
    lowest_start: Offset
    highest_start: Offset
    displaced_before: frozenset[int]

    def displaced(self):
        """Return the offsets of the batches that the producer state has ever forgotten."""
        offsets = {one.base_offset for _, one in remembered(self.origin.producers)}
        offsets |= {entry.begin.offset for entry in self.entries if entry.header}
        offsets -= {one.base_offset for _, one in remembered(replay(self.origin, self.entries))}
        return self.displaced_before | offsets


def replay(origin: StartState, entries: Iterable[Entry]) -> TableSnapshot:
    """Return the producer state after applying `entries` to `origin`."""
    table = ProducerTable()
    table.restore(origin.producers)
    for entry in entries:
        if entry.header is not None:
            table.note(entry.header, entry.begin.offset)
    return table.snapshot()


def remembered(table):
    return {(row.producer_id, one) for row in table.expanded().producers for one in row.batches}


@dataclass
class Model:
    """The reference model: the log as a list of entries."""

    origin: StartState = field(default_factory=lambda: StartState(configuration=FIRST_VOTERS))
    entries: list[Entry] = field(default_factory=list)
    older: list[Version] = field(default_factory=list)
    acked: Position = LOG_BEGIN
    written: Position = LOG_BEGIN
    log_start: Offset = LOG_BEGIN.offset
    settled_start: Offset = LOG_BEGIN.offset
    displaced: frozenset[int] = frozenset()

    @property
    def end(self) -> Position:
        return self.entries[-1].end if self.entries else self.origin.base

    def version(self) -> Version:
        return Version(
            self.origin, tuple(self.entries), self.acked, self.written, self.settled_start,
            self.log_start, self.displaced,
        )  # fmt: skip

    def versions(self) -> tuple[Version, ...]:
        """Return the current version, then older ones that may still be on disk."""
        return (self.version(), *self.older)

    def truncate(self, position: Position) -> None:
        self.acked = min(self.acked, position)
        self.written = min(self.written, position)
        self.older = [
            replace(old, acked=min(old.acked, position), written=min(old.written, position))
            for old in self.older
        ]
        self.older.append(self.version())
        self.displaced = self.version().displaced()
        self.entries = [entry for entry in self.entries if entry.end <= position]

    def reset(self, start: StartState) -> None:
        self.older.append(self.version())
        self.origin, self.entries = start, []
        self.acked = self.written = start.base
        self.log_start = self.settled_start = start.log_start

    def edges(self) -> list[Position]:
        return [self.origin.base] + [entry.end for entry in self.entries]


class Harness:
    """Applies each operation to both a real log and the model, across restarts."""

    def __init__(self, disk: SimulatedDisk, config: LogConfig = CONFIG) -> None:
        self.disk = disk
        self.config = config
        self.model = Model()
        self.term = LeaderEpoch(0)
        self.now_ms = 1_000
        self.sequences: dict[int, int] = {}
        self.job: LogJob | None = None
        self._job_state = 0
        self._job_start = Offset(0)
        self.seen: Counter[str] = Counter()
        """Number of job steps taken, by class name."""
        self.full = 0
        """Number of DiskFull errors so far."""
        self.marks: DurableMarks
        self.log: PartitionLog

    def start(self) -> OpenedLog:
        """Open the partition, creating it if needed."""
        self.marks, opened = open_on(self.disk, self.config, now_ms=self.now_ms)
        self.log = opened.log
        self.job = None
        return opened

    # -- operations

    def append(self, count: int, producer: int | None, time_ms: int, padding: int = 0) -> None:
        if not self.term:
            self.append_own()
        sequence = -1 if producer is None else self.sequences.get(producer, 0)
        payload = encode_batch(
            [b"%d-%d" % (self.log.end.offset, i) + b"." * padding for i in range(count)],
            timestamps=time_ms,
            producer_id=ProducerId(-1 if producer is None else producer),
            producer_epoch=-1 if producer is None else 0,
            base_sequence=sequence,
        )
        if producer is not None:
            self.sequences[producer] = sequence + count
        header = read_header(payload)
        begin = self.model.end
        offset = self.log.append(payload, header, leader_epoch=self.term, now_ms=self.now_ms)
        assert offset == begin.offset
        data = assign(offset, self.term, len(payload)) + payload[16:]
        end = Position(Offset(offset + count), begin.own)
        self.model.entries.append(Entry(end, begin, data=data, header=header))
        assert self.log.end == end

    def append_own(self, kind: EntryKind = EntryKind.TERM_OPENING, body: bytes = b"") -> None:
        if kind is EntryKind.TERM_OPENING:
            self.term = LeaderEpoch(self.term + 1)
        begin = self.model.end
        end = self.log.append_own(kind, self.term, body)
        own = ControlEntry(begin.own, begin.offset, self.term, kind, body)
        self.model.entries.append(Entry(end, begin, own=own))
        assert end == Position(begin.offset, begin.own + 1)

    def append_voters(self, voters: list[str]) -> None:
        if self.term:
            self.append_own(EntryKind.CONFIGURATION, encode_voters(voters, ["l", *voters[:1]]))

    def truncate(self, position: Position) -> None:
        if position < self.log.base or position == self.model.end:
            return
        self.log.truncate(position)
        self.model.truncate(position)
        self.append_own()

    def move_log_start(self, offset: Offset) -> None:
        self.log.move_log_start(offset)
        self.model.log_start = max(self.model.log_start, offset)

    def delete_records(self, offset: Offset) -> None:
        """Move the log start and drop deleted segments, as the Raft driver does."""
        self.move_log_start(offset)
        self.log.drop_deleted()

    def reset(self, ahead: int, own: int, inside: int) -> None:
        """Reset to a leader's log whose base is `ahead` offsets after this log's end.

        A negative `ahead` models a longer log that has diverged from the leader's.
        """
        end = self.model.end
        offset = max(self.log.base.offset, end.offset + ahead)
        base = Position(Offset(offset), end.own + own)
        below = [entry for entry in self.model.entries if entry.end.offset <= offset]
        start = StartState(
            base_offset=base.offset,
            base_own=base.own,
            term_before=LeaderEpoch(self.term + 1),
            configuration=("a", "z"),
            learners=("y",),
            producers=replay(self.model.origin, below),
            log_start=Offset(base.offset + inside),
        )
        self.log.reset(start, now_ms=self.now_ms)
        self.model.reset(start)
        self.term = start.term_before

    def advance_job(self) -> None:
        """Run the current job's next phase or take a new job.

        After DiskFull, a later call retries.
        """
        try:
            self._advance_job()
        except DiskFull:
            self.full += 1

    def _advance_job(self) -> None:
        if self.job is None:
            self._take(flush=False)
        elif self._job_state == 0:
            self.job.write()
            self._job_state = 1
        elif self._job_state == 1:
            self.job.sync()
            self._job_state = 2
        else:
            self.job.mark()
            self._finish()

    def _take(self, *, flush: bool) -> None:
        self.job, self._job_state = self.log.take_job(flush=flush), 0
        self._job_start = self.model.log_start
        if self.job is not None:
            self.seen.update(type(step).__name__ for step in self.job.steps)

    def _finish(self) -> None:
        assert self.job is not None
        job, self.job = self.job, None
        self.log.on_job_done(job)
        if job.truncations == self.log.truncations:
            self.model.older.clear()
            self.model.settled_start = self._job_start
            self.model.written = self.log.written
            self.model.acked = self.log.durable

    def write_only(self) -> None:
        """Run a job without flushing it, as the `interval` and `os` flush policies do."""
        self.drain()
        self.advance_job()
        while self.job is not None and self._job_state == 0:
            self.advance_job()
        if self.job is not None:
            self._finish()

    def drain(self) -> None:
        while self.job is not None:
            self.advance_job()

    def flush(self) -> None:
        """Flush the previous marks, then write, flush and acknowledge all pending changes."""
        self.drain()
        self.marks.flush()
        self._take(flush=True)
        self.drain()

    def restart_cleanly(self) -> OpenedLog:
        self.drain()
        self.job = self.log.close_job()
        self._job_start, self._job_state = self.model.log_start, 0
        self.drain()
        self.log.close()
        self.marks.flush()
        self.marks.close()
        return self.start()

    def take_over(self, opened: OpenedLog, marks: DurableMarks, disk: SimulatedDisk) -> None:
        """Check a log that was recovered after a crash, and continue with it."""
        version = check(opened.log, self.model.versions())
        self.disk, self.marks, self.log = disk, marks, opened.log
        end = opened.log.end
        self.model = Model(
            origin=version.origin,
            entries=[entry for entry in version.entries if entry.end <= end],
            acked=end,
            written=end,
            log_start=opened.log.log_start,
            settled_start=opened.log.log_start,
            displaced=version.displaced(),
        )
        self.term = opened.log.raft_log.last_term
        self.sequences.clear()
        for row in opened.log.producers.snapshot().producers:
            self.sequences[row.producer_id] = row.batches[-1].last_sequence + 1
        self.job = None


def open_on(
    disk: SimulatedDisk, config: LogConfig = CONFIG, *, now_ms: int = 1_000
) -> tuple[DurableMarks, OpenedLog]:
    """Open the partition on `disk`, creating it if it is missing or incomplete."""
    root = disk.directory()
    root.create()
    marks = DurableMarks.open(root)
    directory = root.subdirectory(NAME)
    if not directory.exists(PARTITION_IDENTITY_NAME):
        create_partition(directory, marks, IDENTITY, configuration=FIRST_VOTERS)
    return marks, open_partition_log(directory, marks, IDENTITY, config, now_ms=now_ms)


def read_all(log: PartitionLog, begin: Offset, max_bytes: int = 300) -> bytes:
    """Read the log in chunks from the batch boundary `begin` to its end."""
    parts, offset = [], begin
    while offset < log.end.offset:
        result = log.read(offset, max_bytes, end=log.end.offset, from_base=True)
        assert result is not None
        assert result.next_offset > offset
        parts.append(result.data)
        offset = result.next_offset
    return b"".join(parts)


def check(log: PartitionLog, versions: tuple[Version, ...], *, killed: bool = False) -> Version:
    """Assert that the recovered `log` matches one of `versions`, and return that version."""
    assert log.end == log.durable == log.written
    data = read_all(log, log.base.offset)
    own = list(log.raft_log.entries)
    failure = AssertionError(f"{log.end} is not a prefix of what was appended: {own} {data!r}")
    for version in versions:
        kept = [entry for entry in version.entries if entry.end <= log.end]
        end = kept[-1].end if kept else version.origin.base
        upper = [e for e in kept if e.begin.offset >= log.base.offset]
        if (
            end == log.end
            and log.base >= version.origin.base
            and b"".join(e.data for e in upper if e.own is None) == data
            and [e.own for e in upper if e.own is not None] == own
        ):
            try:
                check_version(log, version, kept, versions[0], killed=killed)
            except AssertionError as error:
                # Another version may have the same prefix.
                failure = error
            else:
                return version
    raise failure


def check_version(
    log: PartitionLog, version: Version, kept: list[Entry], current: Version, *, killed: bool
) -> None:
    """Assert that no acknowledged entry was lost or replaced, and derived state matches `kept`."""
    lowest = version.written if killed else version.acked
    assert log.end >= lowest, f"acknowledged entries are missing: {log.end} < {lowest}"
    assert version.lowest_start <= log.log_start <= version.highest_start
    if version.origin == current.origin:
        acked = [entry for entry in current.entries if entry.end <= lowest]
        assert kept[: len(acked)] == acked, "acknowledged entries were replaced"
    origin = version.origin
    lower = [entry for entry in kept if entry.begin.offset < log.base.offset]
    owns = [entry.own for entry in lower if entry.own is not None]
    assert log.base.own == origin.base_own + len(owns)
    start = log.start_state
    assert start is not None
    assert start.log_start == log.log_start
    assert remembered(start.producers) <= remembered(replay(origin, lower))
    expected = replay(origin, kept)
    for table in (log.producers.snapshot(), replay(start, kept[len(lower) :])):
        if table != expected:
            # A truncation does not bring back a batch that was both displaced and deleted.
            different = {one.base_offset for _, one in remembered(table) ^ remembered(expected)}
            assert different <= version.displaced()
            assert all(offset < log.base.offset for offset in different)
    assert start.term_before == (owns[-1].term if owns else origin.term_before)
    members = [decode_voters(own.body) for own in owns if own.kind is EntryKind.CONFIGURATION]
    actual = (start.configuration, start.learners, start.generation)
    assert actual == (
        members[-1] if members else (origin.configuration, origin.learners, origin.generation)
    )


def check_by_time(log: PartitionLog, entries: list[Entry], time_ms: int) -> None:
    """Assert that a timestamp search agrees with a linear scan of all records."""
    wanted = None
    for entry in entries:
        if entry.own is None and wanted is None and entry.end.offset > log.log_start:
            for record in decode_records(entry.data):
                if record.offset >= log.log_start and record.timestamp >= time_ms:
                    wanted = (record.offset, record.timestamp)
                    break
    assert log.offset_for_timestamp(time_ms, end=log.written.offset) == wanted


def random_step(harness: Harness, rng: random.Random) -> None:
    """Apply one random operation to the harness."""
    harness.now_ms += rng.randrange(300)
    roll = rng.random()
    model = harness.model
    if roll < 0.38:
        producer = rng.choice([None, 1, 1, 2])
        harness.append(rng.randrange(1, 4), producer, rng.randrange(500), rng.choice([0, 0, 90]))
    elif roll < 0.44:
        harness.append_own()
    elif roll < 0.48:
        harness.append_voters(rng.sample(["a", "b", "c"], 2))
    elif roll < 0.78:
        harness.advance_job()
    elif roll < 0.86:
        harness.flush()
    elif roll < 0.88:
        harness.write_only()
    elif roll < 0.92:
        # Entries that only this replica acknowledged may be truncated, unlike committed ones.
        harness.truncate(rng.choice(model.edges()[-8:]))
    elif roll < 0.925:
        harness.reset(rng.randrange(-12, 4), rng.randrange(3), rng.choice([0, 0, 2]))
    elif roll < 0.97:
        lowest, highest = model.log_start, model.acked.offset
        if lowest < highest:
            harness.delete_records(Offset(rng.randrange(lowest, highest + 1)))
    else:
        harness.restart_cleanly()


KILL, POWER_CUT, LOSE_ALL = CrashMode.KILL, CrashMode.POWER_CUT, CrashMode.LOSE_ALL
