"""Crash a compaction at every file operation, and check that no key changes its value."""

import contextlib
import errno
import random

import pytest

from ringlog.storage.compaction.compaction_pass import CompactionPass
from ringlog.storage.compaction.key_map import ENTRY_BYTES
from ringlog.storage.errors import DiskFull
from ringlog.storage.integrity.findings import Severity
from ringlog.storage.integrity.verify import verify_data_directory
from ringlog.storage.segments.rewrite import is_rewrite_file
from ringlog.storage.state.start_state import load_start_state
from ringlog.tools.simulator.disk.files import Call, SimulatedCrash
from tests.faults.crash.log_harness import IDENTITY, KILL, LOSE_ALL, NAME, POWER_CUT
from tests.faults.crash.test_log_crash import WatchedDisk
from tests.fixtures.compaction import KeyedLog, batches_of, compact_log, latest_values, records_of


def filled_log(rng):
    one = KeyedLog(WatchedDisk())
    for index in range(24):
        rows = [(b"%d" % rng.randrange(8), rng.choice([None, b"%040d" % index])) for _ in range(2)]
        one.append(rows, producer=rng.choice([None, None, 1]))
        if index % 10 == 9:
            one.new_term()
    return one


def contents(node):
    """Return all that a recovery can read in a tree of the simulated disk."""
    if hasattr(node, "entries"):
        return tuple((name, contents(one)) for name, one in sorted(node.entries.items()))
    return bytes(node.content)


def write_without_marking(log):
    """Run a job as `flush.policy=os` does, which leaves the durable mark in an old segment."""
    if (job := log.take_job()) is not None:
        job.write()
        log.on_job_done(job)


@pytest.mark.parametrize("is_marked", [True, pytest.param(False, marks=pytest.mark.long)])
@pytest.mark.parametrize("max_keys", [5, 100])
def test_a_crash_at_any_step_leaves_the_old_segments_or_the_new(max_keys, is_marked):
    rng = random.Random(max_keys)
    one = filled_log(rng)
    before, producers = records_of(one.log), one.log.producers.snapshot()
    sizes, seen = set(), set()

    def is_new(purpose, image):
        """Most calls change nothing that survives a power cut, so most images repeat."""
        count = len(seen)
        seen.add((purpose, one.log.end, contents(image.root)))
        return len(seen) > count

    def check(image):
        (report,) = verify_data_directory(image.directory())
        assert all(found.severity is not Severity.DAMAGE for found in report.findings)
        log = KeyedLog(image).log
        records, directory = records_of(log), image.directory().subdirectory(NAME)
        assert set(records) <= set(before)
        assert latest_values(records) == latest_values(before)
        assert (log.end, log.producers.snapshot()) == (one.log.end, producers)
        assert not any(map(is_rewrite_file, directory.names()))
        if any(header.has_gaps for header, _data in batches_of(log)):
            assert load_start_state(directory, seed=IDENTITY.checksum_seed).compaction
        sizes.add(len(records))
        return log

    def crash():
        for mode in (KILL, LOSE_ALL):
            if is_new("check", image := one.disk.image(rng, mode)):
                check(image)
        # Crash the recovery too, and finish the compaction after the second restart.
        recovering = one.disk.image(rng, POWER_CUT)
        recovering.crash_at(rng.randint(1, 12), after=True)
        with contextlib.suppress(SimulatedCrash):
            KeyedLog(recovering)
        if is_new("finish", image := recovering.crash(rng, POWER_CUT)):
            log = check(image)
            compact_log(log, purge=True)
            assert len(records_of(log)) == len(latest_values(before))

    one.disk.watch = crash
    flush = None if is_marked else lambda: write_without_marking(one.log)
    compact_log(one.log, purge=True, memory_bytes=max_keys * ENTRY_BYTES, flush=flush)
    assert (min(sizes), max(sizes)) == (len(latest_values(before)), len(before))
    assert len(sizes) > 3, "the crashes should have found partly compacted logs"


@pytest.mark.parametrize("call", [Call.CREATE, Call.WRITE, Call.RENAME])
def test_a_full_disk_at_any_step_loses_nothing_and_leaves_no_files(call):
    for skip in range(12):
        one = filled_log(random.Random(1))
        log, expected = one.log, latest_values(records_of(one.log))
        log.set_compaction(log.compaction.advanced(log.end.offset, 0))
        log.roll(0)
        one.flush()
        one.disk.fail(call, skip=skip, code=errno.ENOSPC)
        while log.compaction.is_due:
            current = CompactionPass.plan(log, 1 << 20)
            with contextlib.suppress(DiskFull):
                while not current.is_done:
                    current.run()
                    current.apply(0)
                    flush_until_there_is_space(log)
            current.close()
        assert not any(map(is_rewrite_file, log.files.directory.names()))
        recovered = records_of(KeyedLog(one.crashed(LOSE_ALL)).log)
        assert latest_values(recovered) == expected
        assert len(recovered) == len({record.key for record in recovered})


def flush_until_there_is_space(log):
    if (job := log.take_job()) is not None:
        for step in (job.write, job.sync, job.mark):
            try:
                step()
            except DiskFull:
                step()
        log.on_job_done(job)
