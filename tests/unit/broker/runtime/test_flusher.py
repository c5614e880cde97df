"""Tests for group commit on a simulated disk: ordering, shared flushes and failures."""

import threading
from collections.abc import Callable, Iterator, Sequence

import pytest

from ringlog.broker.runtime.flusher import WRITER_THREADS, Flusher
from ringlog.storage.errors import DamagedState, DiskFull, LogDirFailed, StorageError
from ringlog.storage.fs.interface import File
from ringlog.storage.log.write_job import JobKind
from ringlog.storage.types import TopicPartition
from ringlog.tools.simulator.disk.files import Call, SimulatedDisk
from tests.fixtures.waiting import until


class WatchedFile:
    """A file that records its flushes."""

    def __init__(self, file: File, events: list[str]) -> None:
        self._file = file
        self._events = events
        self.name = file.name
        self.pread = file.pread
        self.pread_cached = file.pread_cached
        self.pread_once = file.pread_once
        self.pwrite = file.pwrite
        self.truncate = file.truncate
        self.size_bytes = file.size_bytes
        self.has_name = file.has_name
        self.restore_name = file.restore_name
        self.close = file.close

    def sync(self) -> None:
        self._events.append(f"flush {self._file.name.rpartition('/')[2]}")
        self._file.sync()


class WriteJob:
    """A job that appends its text to a file and records each step in `story`."""

    kind = JobKind.APPEND

    def __init__(self, bench: Bench, name: str, text: bytes) -> None:
        self.bench = bench
        self.name = name
        self.text = text
        self.file = bench.file(name)
        self.before_write: Callable[[], object] = list
        self.write_error: StorageError | None = None
        self.mark_error: StorageError | None = None

    def begin(self):
        return None

    def write(self) -> None:
        self.bench.events.append(f"write {self.name}")
        self.before_write()
        if self.write_error is not None:
            raise self.write_error
        self.file.pwrite([self.text], self.file.size_bytes())

    def files_to_sync(self) -> Sequence[File]:
        return [self.file]

    def mark(self) -> None:
        # The data must be on disk before its durable mark is written.
        assert self.bench.disk.durable_bytes(self.name) == self.bench.content(self.name)
        self.bench.events.append(f"mark {self.name}")
        if self.mark_error is not None:
            raise self.mark_error


class Bench:
    """A flusher without its thread. The test calls `run_round` itself."""

    def __init__(self) -> None:
        self.disk = SimulatedDisk()
        self.disk.directory().create()
        self.events: list[str] = []
        self.files: dict[str, File] = {}
        self.marks_error: StorageError | None = None
        self.failures: list[Exception] = []
        self.flusher = Flusher(
            self.post, flush_marks=self.flush_marks, on_failure=self.fail, sync_threads=2
        )

    def file(self, name: str) -> File:
        if name not in self.files:
            file = self.disk.directory().open(name, create=True)
            self.files[name] = WatchedFile(file, self.events)
            self.disk.directory().sync()
        return self.files[name]

    def content(self, name: str) -> bytes:
        return self.files[name].pread(1000, 0)

    def post(self, call: Callable[[], None]) -> None:
        call()

    def flush_marks(self) -> None:
        if self.marks_error is not None:
            raise self.marks_error
        self.events.append("marks flushed")

    def fail(self, error: Exception) -> None:
        self.events.append("fatal")
        self.failures.append(error)

    def submit(self, job: WriteJob, *, sync: bool = True) -> None:
        def done(_job: WriteJob, error: Exception | None) -> None:
            self.events.append(f"{'failed' if error else 'done'} {job.name}")

        self.flusher.submit(TopicPartition(job.name, 0), job, done, sync=sync)

    def round(self) -> list[str]:
        """Run one round, flush the marks, and return the events since the previous call."""
        self.flusher.run_round()
        if self.flusher.failure is None and self.marks_error is None:
            self.flusher.finish_marks()
        events = self.events.copy()
        self.events.clear()
        return events


@pytest.fixture
def bench() -> Iterator[Bench]:
    bench = Bench()
    yield bench
    bench.flusher.close()


class TwoPartJob(WriteJob):
    """A job whose first write, to another file, must be durable before its second."""

    begin_error = None

    def begin(self):
        if self.begin_error is not None:
            raise self.begin_error
        first = self.bench.file(f"{self.name}-first")
        first.pwrite([b"term"], 0)
        return first.sync


def test_first_writes_are_flushed_before_any_job_goes_on(bench: Bench) -> None:
    for name in "ab":
        bench.submit(TwoPartJob(bench, name, b"x"))
    events = bench.round()
    assert sorted(events[:2]) == ["flush a-first", "flush b-first"]
    assert events[2:4] == ["write a", "write b"]


def test_first_write_on_a_full_disk_fails_only_its_job(bench: Bench) -> None:
    full = TwoPartJob(bench, "a", b"x")
    full.begin_error = DiskFull("full")
    bench.submit(full)
    bench.submit(TwoPartJob(bench, "b", b"x"))
    events = bench.round()
    assert {"failed a", "done b"} <= set(events)
    assert "write a" not in events


def test_job_completes_after_write_flush_and_mark(bench: Bench) -> None:
    bench.submit(WriteJob(bench, "a", b"x"))
    assert [line for line in bench.round() if line != "marks flushed"] == [
        "write a", "flush a", "mark a", "done a",
    ]  # fmt: skip
    assert bench.disk.durable_bytes("a") == b"x"


def test_many_jobs_share_one_round_and_files_are_flushed_once(bench: Bench) -> None:
    for _ in range(10):
        for name in ("a", "b", "c"):
            bench.submit(WriteJob(bench, name, b"x"))
    events = bench.round()
    assert bench.flusher.rounds == 1
    assert sorted(line for line in events if line.startswith("flush")) == [
        "flush a", "flush b", "flush c",
    ]  # fmt: skip
    assert sum(line.startswith("done") for line in events) == 30


def test_jobs_are_written_in_submission_order(bench: Bench) -> None:
    for text in (b"1", b"2", b"3"):
        bench.submit(WriteJob(bench, "a", text))
    bench.round()
    assert bench.disk.durable_bytes("a") == b"123"


def test_job_submitted_during_a_round_waits_for_the_next(bench: Bench) -> None:
    first = WriteJob(bench, "a", b"1")
    late = WriteJob(bench, "b", b"2")
    first.before_write = lambda: bench.submit(late)
    bench.submit(first)
    assert "write b" not in bench.round()
    assert "done b" in bench.round()
    assert not bench.flusher.run_round()


def test_job_without_sync_is_only_written(bench: Bench) -> None:
    bench.submit(WriteJob(bench, "a", b"x"), sync=False)
    assert bench.round() == ["write a", "done a"]
    assert bench.content("a") == b"x"
    assert bench.disk.durable_bytes("a") == b""


@pytest.mark.parametrize("call", [Call.WRITE, Call.SYNC])
def test_a_failed_write_or_flush_is_fatal_and_nothing_is_acknowledged(
    bench: Bench, call: Call
) -> None:
    for name in ("a", "b", "c"):
        bench.submit(WriteJob(bench, name, b"x"))
    bench.disk.fail(call, name="b")
    events = bench.round()
    assert not any(line.startswith(("done", "mark")) for line in events)
    assert isinstance(bench.failures[0], LogDirFailed)
    # `on_failure` is called before any job's callback.
    assert events.index("fatal") < events.index("failed a")
    assert [line for line in events if line.startswith("failed")] == [
        "failed a", "failed b", "failed c",
    ]  # fmt: skip


def test_after_a_failure_nothing_is_written_or_flushed_again(bench: Bench) -> None:
    bench.submit(WriteJob(bench, "a", b"x"))
    bench.disk.fail(Call.SYNC, name="a")
    bench.round()
    bench.submit(WriteJob(bench, "a", b"y"))
    bench.submit(WriteJob(bench, "b", b"y"))
    assert bench.round() == ["failed a", "failed b"]
    assert len(bench.failures) == 1


def test_an_unexpected_error_is_fatal_too(bench: Bench) -> None:
    job = WriteJob(bench, "a", b"x")
    job.before_write = lambda: 1 // 0
    bench.submit(job)
    assert bench.round() == ["write a", "fatal", "failed a"]


@pytest.mark.parametrize("error", [DiskFull("full"), DamagedState("bad", path="a/start-state")])
def test_full_disk_or_damage_fails_only_that_job(bench: Bench, error: StorageError) -> None:
    unlucky = WriteJob(bench, "a", b"x")
    unlucky.write_error = error
    bench.submit(unlucky)
    bench.submit(WriteJob(bench, "b", b"x"))
    events = bench.round()
    assert "mark a" not in events
    assert [line for line in events if line.split()[0] in {"failed", "done", "fatal"}] == [
        "failed a", "done b",
    ]  # fmt: skip


def test_full_disk_during_mark_fails_only_that_job(bench: Bench) -> None:
    unlucky = WriteJob(bench, "a", b"x")
    unlucky.mark_error = DiskFull("no room for a new slot")
    bench.submit(unlucky)
    bench.submit(WriteJob(bench, "b", b"x"))
    events = bench.round()
    assert [line for line in events if line.split()[0] in {"failed", "done", "fatal"}] == [
        "failed a", "done b",
    ]  # fmt: skip


def test_marks_are_flushed_before_the_next_round_writes_its_marks(bench: Bench) -> None:
    for _ in range(3):
        bench.submit(WriteJob(bench, "a", b"x"))
        bench.flusher.run_round()
    bench.flusher.finish_marks()
    steps = [line for line in bench.events if line in {"mark a", "marks flushed"}]
    assert steps == ["mark a", "marks flushed"] * 3


def test_marks_are_flushed_after_completions_when_the_queue_is_empty(bench: Bench) -> None:
    threads: list[int] = []
    flush_marks = bench.flusher._flush_marks

    def flush() -> None:
        threads.append(threading.get_ident())
        flush_marks()

    bench.flusher._flush_marks = flush
    bench.submit(WriteJob(bench, "a", b"x"))
    bench.flusher.run_round()
    assert bench.events[-2:] == ["done a", "marks flushed"]
    assert threads == [threading.get_ident()], "another thread was woken while the reactor answers"


def test_marks_are_flushed_in_the_background_when_jobs_are_queued(bench: Bench) -> None:
    first = WriteJob(bench, "a", b"1")
    first.before_write = lambda: bench.submit(WriteJob(bench, "b", b"2"))
    bench.submit(first)
    may_flush = threading.Event()
    flush_marks = bench.flusher._flush_marks
    bench.flusher._flush_marks = lambda: flush_marks() if may_flush.wait(20) else None
    bench.flusher.run_round()
    assert bench.events[-1] == "done a", "the round did not wait for its marks"
    may_flush.set()
    bench.flusher.run_round()
    assert bench.events.index("marks flushed") < bench.events.index("mark b")


def test_failed_marks_flush_is_fatal_immediately_when_the_queue_is_empty(bench: Bench) -> None:
    bench.marks_error = LogDirFailed("durable-marks: EIO")
    bench.submit(WriteJob(bench, "a", b"x"))
    assert bench.round()[-2:] == ["done a", "fatal"]
    bench.submit(WriteJob(bench, "a", b"y"))
    assert bench.round() == ["failed a"]


def test_failed_background_marks_flush_is_fatal_in_the_next_round(bench: Bench) -> None:
    bench.marks_error = LogDirFailed("durable-marks: EIO")
    first = WriteJob(bench, "a", b"x")
    first.before_write = lambda: bench.submit(WriteJob(bench, "a", b"y"))
    bench.submit(first)
    assert "done a" in bench.round()
    events = bench.round()
    assert "fatal" in events
    assert "failed a" in events


def test_close_finishes_all_jobs_and_flushes_the_last_marks(bench: Bench) -> None:
    under_way = threading.Event()
    running, waiting = WriteJob(bench, "a", b"x"), WriteJob(bench, "b", b"x")

    def until_close_begins() -> None:
        under_way.set()
        while not bench.flusher._closing:
            pass

    running.before_write = until_close_begins
    bench.flusher.start()
    bench.submit(running)
    assert under_way.wait(20)
    bench.submit(waiting)
    bench.flusher.close()
    bench.flusher.close()
    assert bench.events.index("done a") < bench.events.index("done b")
    assert bench.events.count("marks flushed") == 2
    bench.submit(WriteJob(bench, "c", b"x"))
    assert bench.events[-1] == "failed c"


def test_close_reports_a_failed_flush_of_the_last_marks(bench: Bench) -> None:
    bench.marks_error = LogDirFailed("durable-marks: EIO")
    bench.submit(WriteJob(bench, "a", b"x"))
    bench.flusher.start()
    bench.flusher.close()
    assert bench.flusher.failure is bench.marks_error


def test_close_during_the_last_round_reports_a_failed_marks_flush(bench: Bench) -> None:
    bench.marks_error = LogDirFailed("durable-marks: EIO")
    last = WriteJob(bench, "a", b"x")
    last.before_write = lambda: bench.flusher._entries.put(None)  # as `close` does
    bench.submit(last)
    bench.flusher.start()
    bench.flusher.close()
    assert bench.failures == [bench.marks_error]


def test_rounds_within_the_interval_share_a_flush_of_the_marks(bench: Bench) -> None:
    bench.flusher._marks_interval_s = 3600
    for _ in range(5):
        bench.submit(WriteJob(bench, "a", b"x"))
        bench.flusher.run_round()
    assert (bench.events.count("mark a"), bench.events.count("marks flushed")) == (5, 1)
    bench.flusher.start()
    bench.flusher.close()
    assert bench.events[-1] == "marks flushed"


def test_postponed_marks_are_flushed_without_another_job(bench: Bench) -> None:
    bench.flusher._marks_interval_s = 0.05
    for _ in range(2):
        bench.submit(WriteJob(bench, "a", b"x"))
        bench.flusher.run_round()
    bench.flusher.start()
    until(lambda: bench.events[-1] == "marks flushed")
    bench.flusher.close()


def test_a_round_wakes_the_reactor_once_and_survives_a_failing_callback(bench: Bench) -> None:
    posted: list[Callable[[], None]] = []
    bench.flusher = Flusher(posted.append, flush_marks=list, on_failure=bench.fail, sync_threads=1)
    bench.submit(WriteJob(bench, "a", b"1"), sync=False)
    bench.flusher.submit(
        TopicPartition("b", 0), WriteJob(bench, "b", b"2"), lambda *_: 1 // 0, sync=False
    )
    bench.submit(WriteJob(bench, "c", b"3"), sync=False)
    bench.round()
    assert len(posted) == 1
    with pytest.raises(ZeroDivisionError):
        posted.pop()()
    posted.pop()()
    assert (bench.events, posted) == (["done a", "done c"], [])


def test_slow_jobs_hold_up_no_quicker_kind_and_are_not_blamed_on_the_disk(bench):
    may_end = threading.Event()
    bench.flusher.start()
    try:
        for kind in reversed(JobKind):
            quick = WriteJob(bench, kind.name, b"x")
            quick.kind = kind
            bench.submit(quick)
            until(lambda: f"done {kind.name}" in bench.events)  # noqa: B023  called at once
            for number in range(WRITER_THREADS.get(kind, 0)):
                slow = WriteJob(bench, f"slow-{kind.name}-{number}", b"x")
                slow.kind = kind
                slow.write = may_end.wait
                bench.submit(slow)
        assert bench.flusher.wait.elapsed_ms() == 0
    finally:
        may_end.set()
        bench.flusher.close()
    assert sum("done slow" in event for event in bench.events) == sum(WRITER_THREADS.values())


@pytest.mark.parametrize(("error", "fatal"), [(DiskFull("x"), []), (LogDirFailed("x"), ["fatal"])])
def test_a_job_that_fails_on_another_thread_is_not_marked(bench, error, fatal):
    job = WriteJob(bench, "a", b"x")
    job.kind = JobKind.HOUSEKEEPING
    job.write_error = error
    bench.submit(job)
    bench.flusher.run_round(wait=True)
    bench.flusher.close()
    assert bench.events == ["write a", *fatal, "failed a"]
