"""Damage to a closed segment on one disk loses no data that another replica still has."""

from collections.abc import Callable
from functools import partial

import pytest

from ringlog.broker.replicas.damage import LOST_RETRY_MS
from ringlog.client.errors import PartitionDamaged
from ringlog.storage.errors import AccessRefused, DamagedLog, RemovedFile
from ringlog.storage.integrity.offline_repair import apply_repair, plan_repair
from ringlog.storage.integrity.scrub import SegmentCheck
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.segments.segment import CACHE_SUFFIXES, SEGMENT_SUFFIXES, segment_name
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.storage.types import Offset, ProducerId
from ringlog.tools.simulator.disk.files import SimulatedFile
from tests.faults.brokers import FIRST, SEGMENT_BYTES, VALUES, Brokers, served
from tests.unit.broker.core_bench import NOW_MS

SECOND = Offset(2)
PRODUCERS = ("producer-snapshot", "producer-snapshot-roll")


def remove(brokers: Brokers, *names: str) -> None:
    directory = brokers.disk(3).directory().subdirectory("t-0")
    for name in names:
        directory.unlink(name)
    directory.sync()


def resize(brokers: Brokers, size_bytes: int) -> None:
    file = brokers.disk(3).directory().subdirectory("t-0").open(segment_name(SECOND))
    file.truncate(size_bytes)
    file.sync()


def flip(brokers: Brokers, *without: str) -> None:
    brokers.flip(3, f"t-0/{segment_name(SECOND)}", 5_000)
    remove(brokers, *without)


CACHES = [segment_name(SECOND, suffix) for suffix in CACHE_SUFFIXES]
LOSSES: dict[str, Callable[[Brokers], None]] = {
    "the file": lambda brokers: remove(brokers, segment_name(SECOND)),
    "all its files": lambda brokers: remove(
        brokers, *(segment_name(SECOND, suffix) for suffix in SEGMENT_SUFFIXES)
    ),
    "its end": partial(resize, size_bytes=30_000),
    "its end at a batch": partial(resize, size_bytes=25_080),
    "all bytes": partial(resize, size_bytes=0),
    "nothing, but it has grown": partial(resize, size_bytes=2 * SEGMENT_BYTES),
    "a bit": flip,
    "a bit and the seal": lambda brokers: flip(brokers, CACHES[0]),
    "a bit and all caches": lambda brokers: flip(brokers, *CACHES),
    "a bit in the producer fields": lambda brokers: flip(brokers, *PRODUCERS),
    "the seal": lambda brokers: remove(brokers, CACHES[0]),
}


@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize("loss", LOSSES)
def test_damaged_closed_segment_is_restored(loss: str, *, is_killed: bool) -> None:
    """At the same time, the other replicas have lost batches that only this one has."""
    brokers = Brokers()
    for number in (1, 2):
        brokers.bench(number).disk.damage(FIRST, 5_000, b"damage")
    if not is_killed:
        brokers.bench(3).stop()
    brokers.kill(3)
    LOSSES[loss](brokers)
    brokers.start(3)
    for number in (3, 1, 2):
        brokers.until(partial(brokers.try_to_lead, number), 60_000)
        brokers.until(partial(brokers.serves, number), 60_000)
    assert [brokers.discarded_replicas(number) for number in (1, 2, 3)] == [0, 0, 0]
    assert brokers.flushed_file(3, FIRST) == brokers.flushed_file(1, FIRST)
    assert brokers.produce(b"more") is not None


def sent_by(producer: int) -> bytes:
    return encode_batch(
        [b"p" * 25_000],
        timestamps=NOW_MS,
        producer_id=ProducerId(producer),
        producer_epoch=0,
        base_sequence=0,
    )


@pytest.mark.parametrize("is_lost_on_all", [False, True])
def test_producer_state_is_rebuilt_after_the_repair(*, is_lost_on_all: bool) -> None:
    """A retry is deduplicated, and stored again only if every replica has lost the original."""
    brokers = Brokers()
    sent = sent_by(7)
    (offset,) = brokers.send(sent)
    later = brokers.send(sent_by(8)) + brokers.produce(*VALUES[:2])
    segment = brokers.partition_on(3).log.closed_segment(Offset(offset))
    assert segment is not None
    path = f"t-0/{segment_name(segment.segment.base_offset)}"
    if is_lost_on_all:
        for number in (1, 2):
            brokers.bench(number).disk.damage(path, 5_000, b"damage")
    brokers.kill(3)
    remove(brokers, *PRODUCERS)
    brokers.flip(3, path, 5_000)
    brokers.start(3)
    brokers.until(partial(brokers.try_to_lead, 3), 60_000)
    brokers.until(lambda: brokers.partition_on(3).log.knows_producers, 60_000)
    assert brokers.send(sent) == ([later[-1] + 1] if is_lost_on_all else [offset])
    assert [brokers.discarded_replicas(number) for number in (1, 2, 3)] == [0, 0, 0]


@pytest.mark.parametrize("count", [1, 3])
def test_scrub_finds_and_restores_a_deleted_file(
    count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The file is still open, so it can be restored even with a single replica."""
    brokers = Brokers(count)
    closed = brokers.partition_on(1).log.closed_segment(SECOND)
    assert closed is not None
    removed = [closed.segment.file(closed.files).name]
    monkeypatch.setattr(SimulatedFile, "has_name", lambda file: file.name not in removed)
    monkeypatch.setattr(SimulatedFile, "restore_name", lambda file: removed.remove(file.name))
    with pytest.raises(RemovedFile) as met:
        SegmentCheck(closed).run()
    brokers.bench(1).core.partitions.damage(brokers.partition_on(1), met.value)
    assert brokers.serves(1)
    brokers.settle()
    assert not removed
    assert SegmentCheck(closed).run()
    assert brokers.serves(1)


def test_segment_unproven_on_all_replicas_is_accepted_by_offline_repair() -> None:
    brokers = Brokers()
    for number in (1, 2, 3):
        brokers.kill(number)
        directory = brokers.disk(number).directory().subdirectory("t-0")
        for name in CACHES:
            directory.unlink(name)
        directory.sync()
    root = brokers.disk(3).directory()
    directory, marks = root.subdirectory("t-0"), DurableMarks.open(root)
    plan = plan_repair(directory, marks, replicated=True)
    assert plan is not None
    assert plan.raft_state is None, "nothing is dropped, so the replica keeps its vote"
    for number in (1, 2, 3):
        brokers.start(number)
    brokers.until(lambda: len(brokers.leaders()) == 1)
    brokers.advance(5_000)
    with pytest.raises(PartitionDamaged, match=r"cannot verify that offsets 2 to 4 ") as reported:
        served(brokers.bench(brokers.leader))
    assert "--repair --replicated" in reported.value.hint
    brokers.kill(3)
    root = brokers.disk(3).directory()
    directory, marks = root.subdirectory("t-0"), DurableMarks.open(root)
    plan = plan_repair(directory, marks, replicated=True)
    assert plan is not None
    apply_repair(directory, marks, plan)
    brokers.start(3)
    brokers.until(
        lambda: brokers.repaired_segments(1) == brokers.repaired_segments(2) == 1, 2 * LOST_RETRY_MS
    )
    for number in (1, 2, 3):
        brokers.until(partial(brokers.try_to_lead, number), 60_000)
        brokers.until(partial(brokers.serves, number), 60_000)


def test_open_log_that_must_be_discarded_keeps_its_closed_segments() -> None:
    """For example, a new leader cannot read a batch and does not know its commit position yet."""
    brokers = Brokers()
    for number in (1, 2):
        brokers.bench(number).disk.damage(FIRST, 5_000, b"damage")
    part = brokers.partition_on(3)
    error = DamagedLog(
        "met", path=FIRST, position=0, first_offset=SECOND, end_offset=Offset(SECOND + 2)
    )
    brokers.bench(3).core.partitions.damage_handler.close_partition(part, error)
    brokers.until(lambda: brokers.discarded_replicas(3) == 1)
    for number in (1, 2, 3):
        brokers.until(partial(brokers.try_to_lead, number), 60_000)
        brokers.until(partial(brokers.serves, number), 60_000)


def test_deleted_file_is_reported_even_though_it_is_restored(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    brokers = Brokers(1)
    closed = brokers.partition_on(1).log.closed_segment(SECOND)
    assert closed is not None
    monkeypatch.setattr(SimulatedFile, "has_name", lambda _file: False)
    with pytest.raises(RemovedFile) as met:
        SegmentCheck(closed).run()
    partitions = brokers.bench(1).core.partitions
    partitions.damage(brokers.partition_on(1), met.value)
    brokers.settle()
    assert len(partitions.damage_history.entries()) == 1
    assert segment_name(SECOND) in caplog.text
    assert "restored the deleted file" in caplog.text


@pytest.mark.parametrize("is_damaged", [False, True])
def test_directory_in_place_of_a_file_does_not_stop_the_broker(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, *, is_damaged: bool
) -> None:
    """The directory is found by a scrub, or during a repair of that segment."""
    brokers = Brokers()
    closed = brokers.partition_on(1).log.closed_segment(Offset(0))
    assert closed is not None

    def refuse(_file: SimulatedFile) -> None:
        raise AccessRefused("the path is a directory", hint="move it away")

    with monkeypatch.context() as patch:
        patch.setattr(SimulatedFile, "has_name", lambda _file: False)
        patch.setattr(SimulatedFile, "restore_name", refuse)
        if is_damaged:
            brokers.bench(1).disk.damage(FIRST, 5_000, b"damage")
        else:
            with pytest.raises(RemovedFile) as met:
                SegmentCheck(closed).run()
            brokers.bench(1).core.partitions.damage(brokers.partition_on(1), met.value)
        assert brokers.serves(1) != is_damaged
        brokers.advance(20_000)
    assert 0 < caplog.text.count("the path is a directory; move it away") < 3
    brokers.advance(5_000)
    assert brokers.serves(1)
    assert brokers.discarded_replicas(1) == 0
