"""Routine work costs the same on a log of ten times the size, and deleting reads no records."""

import errno
import sys
from collections import Counter

import pytest

from ringlog.storage.log import deleted_segments
from ringlog.storage.log.write_job import JobKind, LogJob
from ringlog.storage.state.idle_producers import BLOCK_ROWS
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import Call, SimulatedDirectory, SimulatedFile
from tests.unit.broker.core_bench import NOW_MS, Bench, batch, sized
from tests.unit.broker.replicated import Replicated
from tests.unit.broker.test_freeing_space import delete


@pytest.fixture(autouse=True)
def _pieces_of_one_segment(monkeypatch):
    monkeypatch.setattr(deleted_segments, "PIECE_BYTES", 1)


def sent_by(producer, sequence=0):
    return batch(b"v", producer_id=producer, producer_epoch=0, base_sequence=sequence)


def grown(segments):
    """Return a broker whose log has that many closed segments, and as many control entries."""
    bench = Bench(scrub_bytes_per_second=0)
    bench.create()
    bench.produce(batch(*[b"v"] * 1000))
    for number in range(segments):
        bench.produce(sent_by(1, number))
        bench.partition().close_segment(NOW_MS)
        bench.delete_records(number + 1)
    return bench


def segment_files(bench):
    return [name for name in bench.disk.directory().subdirectory("t-0").names() if name[0] == "0"]


def cost_of(action, bench):
    """Count lines of Python and file calls, apart for the threads that all partitions wait for."""
    counts = Counter()
    place = ["shared"]

    def aside(call):
        place.append("aside")
        try:
            return call()
        finally:
            place.pop()

    def counting(name, real):
        def call(target, *arguments):
            counts[place[-1], name] += 1
            if name == "pread" and target.name.endswith(".log"):
                counts["reads of records"] += 1
            if name == "pwrite":
                counts[place[-1], "bytes"] += sum(map(len, arguments[0]))
            return real(target, *arguments)

        return call

    def trace(frame, _event, _argument):
        if "simulator" in frame.f_code.co_filename or "memory.py" in frame.f_code.co_filename:
            return None
        counts[place[-1], "lines"] += 1
        return trace

    def write(job, real=LogJob.write):
        return real(job) if job.kind is JobKind.APPEND else aside(lambda: real(job))

    with pytest.MonkeyPatch.context() as patch:
        for owner, names in [(SimulatedFile, "pread pwrite"), (SimulatedDirectory, "names unlink")]:
            for name in names.split():
                patch.setattr(owner, name, counting(name, getattr(owner, name)))
        patch.setattr(LogJob, "write", write)
        patch.setattr(bench, "run", lambda fn, done: Bench.run(bench, lambda: aside(fn), done))
        before = sys.gettrace()
        sys.settrace(trace)
        try:
            action(bench)
            bench.settle()
        finally:
            sys.settrace(before)
    return counts


ROUTINE = {
    "append": lambda bench: bench.produce(sized(50_000)),
    "roll": lambda bench: (bench.produce(batch()), bench.partition().close_segment(NOW_MS)),
    "fetch": lambda bench: bench.fetch(1005),
    "search": lambda bench: bench.offset_at(NOW_MS + 1),
    "describe": lambda bench: bench.describe(),
    "epochs": lambda bench: bench.partition().log.raft_log.epoch_starts(),
    "retention check": lambda bench: bench.partition().apply_retention(NOW_MS),
    "delete in a segment": lambda bench: bench.delete_records(900),
    "delete three segments": lambda bench: bench.delete_records(1003),
    "delete the topic": lambda bench: bench.delete(),
}


def test_the_reactor_and_the_flush_thread_do_no_more_for_a_larger_log():
    small = grown(20)
    large = grown(200)
    for name, action in ROUTINE.items():
        little = cost_of(action, small)
        much = cost_of(action, large)
        assert 0 < much["shared", "lines"] <= little["shared", "lines"] + 100, name
        for call in ("pread", "pwrite", "bytes", "names", "unlink"):
            assert much["shared", call] <= little["shared", call], (name, call)


DELETIONS = {
    "retention": lambda bench: (bench.alter(retention_bytes="0"), bench.advance(80_000)),
    "request": lambda bench: bench.delete_records(-1),
    "local retention": lambda bench: bench.partition().expire_below(1020),
}


@pytest.mark.parametrize("restart", [lambda bench: bench, Bench.restarted, Bench.crashed])
@pytest.mark.parametrize("how", DELETIONS)
def test_deleting_reads_no_records_and_forgets_no_retry(how, restart):
    bench = restart(grown(20))
    cost = cost_of(DELETIONS[how], bench)
    assert len(segment_files(bench)) <= 3
    assert (cost["reads of records"], cost["shared", "unlink"]) == (0, 0)
    for name in ("producer-snapshot", "producer-snapshot-roll"):
        bench.partition().log.files.directory.unlink(name)
    assert bench.crashed(CrashMode.KILL).produce(sent_by(1, 4), sent_by(1, 20)) == [1004, 1020]


def test_deleting_a_topic_reads_no_records():
    bench = grown(20).restarted()
    assert cost_of(lambda bench: bench.fetch(1005), bench)["reads of records"]
    assert not cost_of(Bench.delete, bench)["reads of records"]


def test_dead_producers_add_little_to_a_deletion():
    bench = grown(0)
    for first in range(0, 20 * BLOCK_ROWS, BLOCK_ROWS):
        bench.produce(*map(sent_by, range(first, first + BLOCK_ROWS)))
    bench.partition().close_segment(NOW_MS)
    bench.advance(150_000)
    cost = cost_of(DELETIONS["request"], bench)
    baseline = cost_of(DELETIONS["request"], grown(1))
    for place in ("shared", "aside"):
        assert cost[place, "lines"] - baseline[place, "lines"] < 10 * BLOCK_ROWS
    assert bench.crashed().produce(sent_by(7)) == [1007]


def test_a_reset_replica_recognises_the_retry_of_a_deleted_batch():
    cluster = Replicated()
    for one in (sent_by(1), sent_by(2), sent_by(2, 1)):
        cluster.bench(1).send_produce(one)
        cluster.partition_on(1).close_segment(NOW_MS)
        cluster.advance(200)
    cluster.crash_all(CrashMode.LOSE_ALL)
    for number in (1, 2, 3):
        cluster.start(number)
    cluster.advance(10_000)
    delete(cluster, 2)
    cluster.refetch(2 if cluster.leader == 1 else 1)
    cluster.advance(10_000)
    for number in (1, 2, 3):
        rows = cluster.partition_on(number).log.producers.snapshot().producers
        assert [[one.base_offset for one in row.batches] for row in rows] == [[0], [1, 2]]


def removing():
    """Return a broker whose worker has not yet begun to remove 20 deleted segments."""
    bench = grown(20)
    bench.hold_calls = True
    assert bench.delete_records(-1) == 1020
    assert len(segment_files(bench)) > 80
    return bench


def test_appends_do_not_wait_for_the_removal_of_files():
    assert removing().produce(batch()) == [1020]


@pytest.mark.parametrize("restart", [Bench.restarted, Bench.crashed])
def test_the_removal_continues_after_a_restart(restart):
    bench = removing()
    bench.hold_calls = False
    bench = restart(bench)
    assert {name[:20] for name in segment_files(bench)} == {f"{1020:020}"}


def test_a_directory_is_not_given_up_while_a_worker_removes_its_files():
    bench = removing()
    idle = []
    bench.partition().abandon()
    bench.partition().when_idle(lambda: idle.append(segment_files(bench)))
    assert not idle
    bench.hold_calls = False
    bench.settle()
    assert idle == [segment_files(bench)]
    assert len(idle[0]) > 70


def test_a_removal_that_finds_the_disk_full_is_repeated():
    bench = removing()
    bench.disk.fail(Call.UNLINK, code=errno.ENOSPC)
    bench.hold_calls = False
    bench.settle()
    assert len(segment_files(bench)) > 80
    bench.advance(1000)
    assert len(segment_files(bench)) == 1
    assert bench.failure is None
