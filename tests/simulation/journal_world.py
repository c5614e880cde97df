"""Simulates three logs that share a journal, with far more truncations and faults than Raft has.

The drivers, the journal, replay and recovery are the real ones. The simulation takes the place of
Raft, and runs the disk's work in random order. Every read must give what was appended, and whatever
a driver has reported as stored must survive.

    python -m tests.simulation.journal_world FIRST COUNT
"""

import errno
import random
import sys
from collections import Counter
from functools import partial
from uuid import UUID

from ringlog.broker.replicas.disk_io import RuntimeDisk
from ringlog.broker.replicas.journal import SharedJournal
from ringlog.broker.runtime.timers import TimerHeap
from ringlog.replication.driver import Driver
from ringlog.storage.errors import DiskFull, LogDirFailed, StorageError
from ringlog.storage.journal.format import MIN_JOURNAL_BYTES
from ringlog.storage.journal.replay import JournalReplay
from ringlog.storage.log.config import LogConfig
from ringlog.storage.log.recovery import create_partition, open_partition_log
from ringlog.storage.records.batch import iter_batches, read_header
from ringlog.storage.records.codec import decode_records, encode_batch
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.storage.state.last_run import begin_run
from ringlog.storage.state.partition_identity import PartitionIdentity
from ringlog.storage.state.raft_log import EntryKind
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import Call, SimulatedCrash, SimulatedDisk
from ringlog.tools.simulator.violation import Violation

CONFIG = LogConfig(segment_size_bytes=6000, index_interval_bytes=500, retention_ms=-1)


class Log:
    """One log across restarts, with what it must hold. It is its driver's replicator and owner."""

    def __init__(self, world, number):
        self.world = world
        self.identity = PartitionIdentity(
            topic="t", topic_uuid=UUID(int=1), partition=number, created_ms=0
        )
        self.values = {}
        self.stored = self.term = self.first = 0
        self.is_open = False

    def directory(self):
        return self.world.disk.directory().subdirectory(str(self.identity.topic_partition))

    def open(self, is_flushed=False):
        world = self.world
        world.replay.apply(self.identity.mark_key)
        self.log = open_partition_log(
            self.directory(), world.marks, self.identity, CONFIG, now_ms=0, is_flushed=is_flushed
        ).log
        found = self.read(self.log.log_start)
        if any(found.get(at) != self.values[at] for at in range(self.first, self.stored)):
            raise Violation("JO1", f"records below {self.stored} are lost or changed")
        self.values, self.stored = found, self.log.end.offset
        newest = [row.batches[-1].base_offset for row in self.log.producers.snapshot().producers]
        if newest != list(range(self.stored))[-1:]:
            raise Violation("JO2", f"the producer state ends at {newest}, the log at {self.stored}")
        disk = RuntimeDisk(world, self.identity, self.directory())
        self.driver = Driver(self.log, self, disk, flushed=True, group=None, journal=world.journal)
        self.driver.attach(self)
        self.is_open = True
        if not self.log.raft_log.last_term:
            self.begin_term()

    def read(self, offset):
        found, end = {}, self.log.written.offset
        while offset < end:
            result = self.log.read(offset, self.world.rng.choice((1, 900, 10**6)), end=end)
            assert result.next_offset > offset
            for at, header in iter_batches(result.data):
                found[header.base_offset] = decode_records(result.data, at, header)[0].value
            offset = result.next_offset
        return found

    # -- operations

    def append(self):
        rng, log = self.world.rng, self.log
        value = rng.randbytes(rng.choice((5, 5, 5, 300, 300, 700)))
        data = encode_batch([value], producer_id=1, producer_epoch=0, base_sequence=0)
        offset = log.append(data, read_header(data), leader_epoch=log.raft_log.last_term, now_ms=0)
        self.values[offset] = value

    def begin_term(self):
        self.term += 1
        self.log.append_own(EntryKind.TERM_OPENING, self.term, b"")

    def truncate(self):
        offset = max(self.first, self.log.end.offset - self.world.rng.randint(1, 4))
        self.stored = min(self.stored, offset)
        self.log.truncate(self.log.raft_log.highest_at(offset))
        self.begin_term()
        self.append()

    def delete_records(self):
        self.first = max(self.first, self.stored - self.world.rng.randint(0, 10))
        self.log.move_log_start(self.first)

    def reopen(self):
        self.is_open = False
        self.driver.abandon()
        self.driver.when_idle(lambda: self.world.calls.append(self.open))

    def check_read(self):
        found = self.read(max(self.first, self.log.written.offset - 5))
        if any(self.values[offset] != value for offset, value in found.items()):
            raise Violation("JO3", "a read returned other records than were appended")

    # -- called by the driver

    def on_stored(self, position):
        self.stored = position.offset
        self.world.counts["journaled" if self.log.tail else "flushed"] += 1
        return []

    def replicate(self):
        return []

    def next_deadline_ms(self):
        return None

    def on_released(self, size_bytes):
        pass

    def on_disk_full(self, error):
        self.world.calls.append(self.driver.retry)

    def on_storage_failed(self, error):
        raise error


OPERATIONS = {
    Log.append: 60,
    Log.check_read: 10,
    Log.truncate: 6,
    Log.begin_term: 1,
    Log.delete_records: 2,
    Log.reopen: 1,
}


class World:
    """The disk, and the runtime of the process that uses it."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.counts = Counter()
        self.clock_ms = 0
        self.disk = SimulatedDisk()
        self.disk.directory().create()
        self.logs = [Log(self, number) for number in range(3)]
        marks = DurableMarks.open(self.disk.directory())
        for log in self.logs:
            create_partition(log.directory(), marks, log.identity, configuration=["a"])

    def live(self):
        """Recover, then work until a crash."""
        rng, root = self.rng, self.disk.directory()
        self.calls, self.timers = [], TimerHeap()
        self.call_at = self.timers.call_at
        self.disk.crash_at(rng.randint(1, 500), after=rng.random() < 0.5)
        self.marks = DurableMarks.open(root)
        self.replay = JournalReplay.load(root, self.marks)
        if self.replay.copy_note or self.replay.damaged_parts:
            raise Violation("JO4", "a crash passes for damage or for a copy")
        start = begin_run(root, self.marks, sync_all=rng.random() < 0.5)
        if start.is_flushed:
            self.replay.apply_together()
        size_bytes = rng.choice((1, 4)) * MIN_JOURNAL_BYTES
        self.journal = SharedJournal(self, self.replay, rng, size_bytes=size_bytes)
        for log in self.logs:
            log.open(start.is_flushed)
        self.journal.start()
        for _ in range(rng.randint(0, 600)):
            self.step()

    def step(self):
        rng = self.rng
        log, draw = rng.choice(self.logs), rng.random()
        if draw < 0.35 and log.is_open:
            rng.choices(list(OPERATIONS), list(OPERATIONS.values()))[0](log)
            log.driver.pump()
        elif draw > 0.998:
            self.disk.fail(Call.SYNC, skip=rng.randint(0, 5))
        elif draw > 0.985:
            name, short = rng.choice(("journal", ".log")), rng.choice((0, 100, 200, 300))
            self.disk.fail(Call.WRITE, name=name, code=errno.ENOSPC, short=short)
        elif draw > 0.97:
            self.marks.flush()
        elif draw > 0.93:
            self.clock_ms += rng.choice((5, 20, 5000))
        elif self.calls:
            self.calls.pop(rng.randrange(len(self.calls)))()
        if rng.random() < 0.7:
            self.timers.run_due(self.clock_ms)

    # -- Runtime

    def monotonic_ms(self):
        return self.clock_ms

    def run(self, work, on_done):
        def call():
            try:
                self.calls.append(partial(on_done, work(), None))
            except StorageError as error:
                self.calls.append(partial(on_done, None, error))

        self.calls.append(call)

    def write_synced(self, file, data, position, on_done):
        if len(data.rstrip(b"\0")) > 1024 and self.rng.random() < 0.2:
            self.disk.crash_at(self.disk.call_count + 1, after=True)  # to tear this frame
        self.run(partial(file.write, data, position), lambda _, error: on_done(error))

    def flush(self, _partition, job, on_done, *, sync):
        assert sync
        self.run(lambda: (job.write(), job.sync(), job.mark()), lambda _, err: on_done(job, err))

    def fatal(self, error):
        raise error


def run(seed, crashes=10):
    """Simulate one seed and return its counts, or raise Violation."""
    world = World(seed)
    for _ in range(crashes):
        try:
            world.live()
        except (SimulatedCrash, LogDirFailed, DiskFull) as error:
            world.counts[type(error).__name__] += 1
        except (StorageError, AssertionError) as error:
            raise Violation("ERR", f"seed {seed}: {error!r}") from error
        modes = (CrashMode.KILL, CrashMode.POWER_CUT, CrashMode.POWER_CUT, CrashMode.LOSE_ALL)
        world.disk = world.disk.crash(world.rng, world.rng.choice(modes))
    return world.counts


if __name__ == "__main__":
    first, count = map(int, sys.argv[1:])
    sys.stdout.write(f"{sum(map(run, range(first, first + count)), Counter())}\n")
