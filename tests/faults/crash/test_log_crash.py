"""Crash a random workload at every file operation, and check that no acknowledged data is lost."""

import contextlib
import random
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from ringlog.storage.log import deleted_segments
from ringlog.storage.log.write_job import LogJob
from ringlog.storage.state.start_state import StartState
from ringlog.tools.simulator.disk.files import Call, SimulatedCrash, SimulatedDisk
from tests.faults.crash.log_harness import (
    KILL,
    LOSE_ALL,
    POWER_CUT,
    Harness,
    check,
    open_on,
    random_step,
)
from tests.fixtures.seeds import seeds

STEPS = 200


class WatchedDisk(SimulatedDisk):
    """A disk that notifies a watcher before each mutating call."""

    def __init__(self) -> None:
        super().__init__()
        self.watch: Callable[[], None] | None = None

    @contextlib.contextmanager
    def counted(self, call: Call, path: str) -> Iterator[Any]:
        if self.watch is not None:
            self.watch()
        with super().counted(call, path) as fault:
            yield fault


def recover_and_check(
    image: SimulatedDisk, harness: Harness, rng: random.Random, *, killed: bool
) -> None:
    """Recover, crash again losing all unflushed data, and check that the same log is recovered."""
    expected = harness.model.versions()
    _marks, opened = open_on(image)
    check(opened.log, expected, killed=killed)
    first = opened.log
    again = image.crash(rng, LOSE_ALL)
    _marks, opened = open_on(again)
    second = opened.log
    assert (second.end, second.log_start, second.base) == (first.end, first.log_start, first.base)
    second.deleted.remove_all()
    check(second, expected, killed=killed)
    assert min(second.files.directory.names()).startswith(f"{second.base.offset:020}")


def crash_in_recovery(
    image: SimulatedDisk, spare: SimulatedDisk, harness: Harness, rng: random.Random
) -> None:
    """Crash recovery at a random call, and check that the next recovery loses no acked data."""
    _marks, opened = open_on(spare)
    calls = spare.call_count
    if not calls:
        return
    image.crash_at(rng.randint(1, calls), after=bool(rng.getrandbits(1)))
    with pytest.raises(SimulatedCrash):
        open_on(image)
    _marks, opened = open_on(image.crash(rng, rng.choice([KILL, POWER_CUT, LOSE_ALL])))
    check(opened.log, harness.model.versions())


class CrashInjector:
    """Simulates a crash between every two disk calls."""

    def __init__(self, disk: WatchedDisk, seed: int) -> None:
        self.harness = Harness(disk)
        self.cuts = 0
        self._disk = disk
        self._rng = random.Random(seed)

    def begin(self) -> None:
        """Start injecting crashes."""
        self._disk.watch = self.cut

    def cut(self) -> None:
        """Check recovery from three kinds of crash, and from a further crash during recovery."""
        self.cuts += 1
        rng, disk = self._rng, self._disk
        for mode in (KILL, LOSE_ALL, POWER_CUT):
            image = disk.image(rng, mode)
            recover_and_check(image, self.harness, rng, killed=mode is KILL)
        seed = rng.getrandbits(32)
        crash_in_recovery(
            disk.image(random.Random(seed), POWER_CUT),
            disk.image(random.Random(seed), POWER_CUT),
            self.harness,
            rng,
        )


def run_script(seed: int, steps: int) -> tuple[int, set[str]]:
    """Run `steps` operations, crashing at every call. Return the crash count and the step kinds."""
    rng, cutter = random.Random(seed), CrashInjector(WatchedDisk(), seed + 1)
    harness = cutter.harness
    cutter.begin()
    harness.start()
    for _step in range(steps):
        random_step(harness, rng)
    harness.flush()
    cutter.cut()
    return cutter.cuts, set(harness.seen)


ALL_STEPS = {
    "WriteControlEntries", "WriteBatches", "Roll", "FindProducers", "Truncate",
    "MoveLogStart", "MoveBase", "Reset",
}  # fmt: skip


@pytest.mark.timeout(400)
def test_crash_at_every_call_of_every_kind_of_step() -> None:
    """Each call is tested with three kinds of crash."""
    cuts, kinds = run_script(seed=3, steps=140)
    assert cuts > 500
    assert kinds == ALL_STEPS


@pytest.mark.parametrize("ahead", [-9, -8, -1, 0, 3])
def test_crash_at_every_call_of_a_reset(ahead: int) -> None:
    """Includes an old log that extends beyond the new log's base."""
    cutter = CrashInjector(WatchedDisk(), seed=ahead + 20)
    harness = cutter.harness
    harness.start()
    for _i in range(5):
        harness.append(2, 1, 1, 200)
    harness.append_own()
    harness.flush()
    harness.reset(ahead, 2, 1)
    cutter.begin()
    harness.flush()
    harness.append(1, 1, 1)
    harness.flush()
    cutter.cut()
    assert cutter.cuts > 20


@pytest.mark.parametrize("then", ["append", "restart", "reset"])
def test_crash_at_every_call_of_a_deletion_in_pieces(then, monkeypatch):
    """The reset begins the log again at the name of a segment that waits for its removal."""
    monkeypatch.setattr(deleted_segments, "PIECE_BYTES", 1)
    cutter = CrashInjector(WatchedDisk(), seed=5)
    harness = cutter.harness
    harness.start()
    for producer in (1, 2, 1, None, 2):
        harness.append(1, producer, 1, 500)
        harness.append_own()
    harness.restart_cleanly()
    cutter.begin()
    harness.delete_records(4)
    harness.flush()
    harness.log.deleted.remove_piece()
    if then == "restart":
        harness.restart_cleanly()
    assert harness.log.deleted
    if then == "reset":
        start = StartState(base_offset=2, base_own=9, log_start=2, term_before=harness.term)
        harness.log.reset(start, now_ms=harness.now_ms)
        harness.model.reset(start)
    for _ in range(3):
        harness.append(1, 2, 1)
        harness.flush()
        harness.log.deleted.remove_piece()
    cutter.cut()
    assert not harness.log.deleted
    assert cutter.cuts > 30


@seeds()
def test_crash_at_every_call_of_a_random_workload(seed):
    run_script(seed, STEPS)


def test_crash_at_every_call_of_recovery() -> None:
    """The following recovery crashes too, and acknowledged data must survive each time."""
    harness = Harness(SimulatedDisk())
    harness.start()
    rng = random.Random(7)
    for _step in range(150):
        random_step(harness, rng)
    for _turn in range(3):
        harness.append(2, 1, 5, 200)
        harness.append_own()
    harness.drain()
    harness.job = harness.log.take_job()
    assert harness.job is not None
    harness.job.write()
    for mode, seed in ((KILL, 0), (POWER_CUT, 1), (POWER_CUT, 2), (POWER_CUT, 3)):
        spare = harness.disk.image(random.Random(seed), mode)
        open_on(spare)
        for call in range(1, spare.call_count + 1):
            for after in (False, True):
                image = harness.disk.image(random.Random(seed), mode)
                image.crash_at(call, after=after)
                with pytest.raises(SimulatedCrash):
                    open_on(image)
                again = image.crash(random.Random(call), POWER_CUT)
                _marks, opened = open_on(again)
                check(opened.log, harness.model.versions())


def test_crash_sweep_detects_loss_when_jobs_skip_the_flush(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shows that the other tests in this file are able to fail."""
    monkeypatch.setattr(LogJob, "sync", lambda _job: None)
    with pytest.raises(AssertionError, match="acknowledged entries are missing"):
        run_script(1, STEPS)
