"""Bits are flipped below the durable mark, so recovery sees corruption and not a torn tail."""

import random
from uuid import UUID

import pytest

from ringlog.storage.errors import DamagedLog
from ringlog.storage.log.config import LogConfig
from ringlog.storage.log.recovery import create_partition, open_partition_log
from ringlog.storage.records.batch import read_header
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.storage.state.partition_identity import PartitionIdentity
from ringlog.storage.types import LeaderEpoch
from ringlog.tools.simulator.cluster.corruption import flip
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import SimulatedDisk

DIRECTORY = "t-0"
IDENTITY = PartitionIdentity(topic="t", topic_uuid=UUID(int=1), partition=0, created_ms=0)
LOG_CONFIG = LogConfig(segment_size_bytes=200)


def filled(batches: int) -> SimulatedDisk:
    """Return a disk with a flushed log of the given number of batches."""
    disk = SimulatedDisk()
    root = disk.directory()
    root.create()
    marks = DurableMarks.open(root)
    directory = root.subdirectory(DIRECTORY)
    create_partition(directory, marks, IDENTITY, configuration=["d1"])
    log = open_partition_log(directory, marks, IDENTITY, LOG_CONFIG, now_ms=0).log
    for number in range(batches):
        batch = encode_batch([b"value %d" % number], timestamps=1)
        log.append(batch, read_header(batch), leader_epoch=LeaderEpoch(0), now_ms=1)
        job = log.take_job()
        assert job is not None
        job.write()
        job.sync()
        job.mark()
        log.on_job_done(job)
    marks.flush()
    return disk


def recover(disk: SimulatedDisk) -> None:
    root = disk.directory()
    marks = DurableMarks.open(root)
    open_partition_log(root.subdirectory(DIRECTORY), marks, IDENTITY, LOG_CONFIG, now_ms=2)


def test_recovery_reports_a_flipped_bit_as_corruption() -> None:
    hits = 0
    for seed in range(40):
        disk = filled(3)
        name = flip(disk, DIRECTORY, random.Random(seed))
        assert name
        survivor = disk.crash(random.Random(seed), CrashMode.LOSE_ALL)
        if name.endswith(".log"):
            hits += 1
            with pytest.raises(DamagedLog):
                recover(survivor)
        else:
            recover(survivor)  # the second copy is intact
    assert hits > 5


def test_nothing_is_flipped_without_flushed_data() -> None:
    assert flip(SimulatedDisk(), DIRECTORY, random.Random(0)) == ""
    for seed in range(10):
        assert flip(filled(0), DIRECTORY, random.Random(seed)) in {"", "raft-state"}
