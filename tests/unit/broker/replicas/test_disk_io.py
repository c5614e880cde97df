"""Write jobs go to the flusher and Raft state goes to a worker. Both complete asynchronously."""

import errno
from collections.abc import Callable
from uuid import UUID

import pytest

from ringlog.broker.replicas.disk_io import RuntimeDisk
from ringlog.storage.errors import DiskFull
from ringlog.storage.log.read import ReadResult
from ringlog.storage.log.write_job import LogJob
from ringlog.storage.state.partition_identity import PartitionIdentity
from ringlog.storage.state.raft_state import RaftState, load_raft_state
from ringlog.storage.types import LeaderEpoch, Offset
from ringlog.tools.simulator.disk.files import Call
from tests.unit.broker.core_bench import Bench, batch

IDENTITY = PartitionIdentity(topic="t", topic_uuid=UUID(int=1), partition=0, created_ms=0)


@pytest.mark.parametrize("full", [False, True])
def test_save_state_calls_back_once_and_asynchronously(full: bool) -> None:
    bench = Bench()
    directory = bench.disk.directory().subdirectory("t-0")
    directory.create()
    if full:
        bench.disk.fail(Call.WRITE, name="raft-state", code=errno.ENOSPC)
    reported: list[Exception | None] = []
    state = RaftState(term=LeaderEpoch(7))
    RuntimeDisk(bench, IDENTITY, directory).save_state(state, reported.append)
    assert reported == []
    bench.settle()
    (error,) = reported
    if full:
        assert isinstance(error, DiskFull)
    else:
        assert error is None
        assert load_raft_state(directory, seed=IDENTITY.checksum_seed) == state


@pytest.mark.parametrize("sync", [False, True])
def test_job_is_flushed_only_on_request(sync: bool) -> None:
    bench = Bench()
    bench.create()
    partition = bench.partition()
    directory = bench.disk.directory().subdirectory("t-0")
    done: list[tuple[LogJob, Exception | None]] = []
    job = partition.close_job()
    RuntimeDisk(bench, IDENTITY, directory).store(job, lambda *ended: done.append(ended), sync=sync)
    assert done == []
    bench.settle()
    assert done == [(job, None)]
    assert job.flushed is sync


@pytest.mark.parametrize("is_filling", [False, True])
def test_only_reads_for_a_new_replica_are_throttled(is_filling: bool) -> None:
    bench = Bench()
    bench.create()
    bench.produce(batch(b"v"))
    directory = bench.disk.directory().subdirectory("t-0")
    asked: list[tuple[int, Callable[[], None]]] = []
    read: list[ReadResult | None] = []
    disk = RuntimeDisk(bench, IDENTITY, directory, lambda *ask: asked.append(ask))
    plan = bench.partition().log.plan_read(Offset(0), 1000, end=Offset(1), from_base=True)
    assert plan is not None
    disk.read(plan, lambda result, _error: read.append(result), is_filling=is_filling)
    bench.settle()
    assert len(read) == (not is_filling)
    for size_bytes, then in asked:
        assert size_bytes == len(batch(b"v"))
        then()
    (result,) = read
    assert result is not None
    assert result.next_offset == 1
