"""Topic life cycle across restarts. Each step is durable, so that startup can finish the rest."""

import contextlib
import errno
import logging
import random
from pathlib import Path

import pytest

from ringlog.client.errors import (
    BrokerError,
    DiskFull,
    OffsetOutOfRange,
    PartitionDamaged,
    UnknownTopic,
)
from ringlog.client.protocol import messages as m
from ringlog.registry.features import FEATURE_LEVEL
from ringlog.registry.model import RegistryState, TopicState
from ringlog.storage.errors import StorageError
from ringlog.storage.fs.local import RealDirectory
from ringlog.storage.fs.state_file import write_state
from ringlog.storage.state.offset_ceiling import MIN_RESERVE
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import Call
from tests.unit.broker.core_bench import Bench, batch, sized


def names(bench: Bench) -> list[str]:
    kept = {"durable-marks", "registry.json", "damage-notes"}
    return [name for name in bench.disk.directory().names() if name not in kept]


def state_of(bench: Bench) -> TopicState | None:
    topic = bench.registry.view().topics.get("t")
    return topic.state if topic is not None else None


@pytest.mark.parametrize("name", ["t-1", "registry.json"])
def test_create_on_a_full_disk_is_rolled_back(name: str) -> None:
    bench = Bench()
    skip = 1 if name == "registry.json" else 0  # fail the second write, which sets it online
    bench.disk.fail(Call.CREATE, name=name, code=errno.ENOSPC, skip=skip)
    with pytest.raises(DiskFull):
        bench.create(partitions=3)
    assert state_of(bench) is None
    assert names(bench) == []
    bench.create(partitions=3)
    assert bench.produce(batch(), partition=1) == [0]


def test_failed_registry_write_stops_the_broker() -> None:
    bench = Bench()
    bench.disk.fail(Call.SYNC, name="registry.json")
    with pytest.raises(BrokerError):
        bench.create()
    assert isinstance(bench.failure, StorageError)


def test_directory_of_another_topic_is_never_overwritten() -> None:
    bench = Bench()
    bench.create()
    bench.produce(batch(b"precious"))
    bench.stop()
    # Simulate a restored registry: the topic is unknown, but its files exist.
    write_state(bench.disk.directory(), "registry.json", RegistryState(), format=FEATURE_LEVEL)
    after = bench.restart_on(bench.disk.crash(random.Random(0), CrashMode.SURVIVE_ALL))
    with pytest.raises(PartitionDamaged, match="holds partition 0 of topic t"):
        after.create()
    assert after.disk.directory().exists("t-0")
    assert state_of(after) is None


def test_broker_starts_with_a_damaged_partition() -> None:
    bench = Bench()
    bench.create(partitions=2)
    bench.produce(batch(b"bad"))
    bench.produce(batch(b"good"), partition=1)
    bench.disk.damage(f"t-0/{0:020d}.log", 65, b"\xff\xff")
    after = bench.crashed()
    assert after.start_error is None
    with pytest.raises(PartitionDamaged, match="t-0") as caught:
        after.produce(batch())
    assert "at byte 0" in str(caught.value)
    assert "ringlog log verify" in caught.value.hint
    assert after.fetch(partition=1) == [0]
    assert after.produce(batch(), partition=1) == [1]
    # The damaged partition is left unchanged, even by a clean shutdown.
    assert after.restarted().core.partitions.damaged()[0][0] == ("t", 0)


def test_a_damaged_topic_can_be_deleted() -> None:
    bench = Bench()
    bench.create()
    bench.produce(batch(b"bad"))
    bench.disk.damage(f"t-0/{0:020d}.log", 65, b"\xff\xff")
    after = bench.crashed()
    after.delete()
    assert names(after) == []
    after.create()
    assert after.produce(batch()) == [0]


def test_partition_opens_later_if_the_disk_is_full_at_startup() -> None:
    bench = Bench()
    bench.create()
    bench.produce(batch())
    disk = bench.disk.crash(random.Random(0), CrashMode.KILL)
    disk.fail(Call.CREATE, name="t-0", code=errno.ENOSPC)
    after = Bench(disk)
    assert after.start_error is None
    with pytest.raises(DiskFull):
        after.fetch()
    after.advance(10_000)
    assert after.fetch() == [0]


def test_topic_can_be_deleted_while_its_write_waits_for_space() -> None:
    bench = Bench()
    bench.create()
    bench.disk.fail(Call.WRITE, name=".log", code=errno.ENOSPC)
    reply = bench.send_produce(batch())
    bench.settle()
    bench.delete()
    assert reply.done
    bench.advance(1000)
    assert bench.core.metrics.unstored_bytes_now == 0
    with pytest.raises(UnknownTopic):
        bench.fetch()


def test_memory_topic_loses_records_on_restart_but_continues_its_offsets() -> None:
    bench = Bench()
    bench.create(storage="memory")
    assert bench.produce(batch(b"a"), batch(b"b")) == [0, 1]
    assert bench.fetch() == [0, 1]
    assert names(bench) == []
    after = bench.restarted()
    with pytest.raises(OffsetOutOfRange):
        after.fetch()
    assert after.fetch(2) == []
    assert after.produce(batch()) == [2]
    assert after.fetch(2) == [2]
    after.delete()
    assert after.marks.keys() == []


@pytest.mark.parametrize("policy", ["majority", "os"])
@pytest.mark.parametrize("count", [1, 2 * MIN_RESERVE])
def test_memory_topic_reuses_no_offset_after_a_power_loss(policy: str, count: int) -> None:
    bench = Bench()
    bench.create(storage="memory", flush_policy=policy)
    end = 0
    for _ in range(2):
        assert bench.produce(batch(b"a")) == [end]
        bench.produce(batch(*[b"b"] * count))
        used = end + 1 + count
        bench = bench.crashed()
        end = bench.offset_at(m.EARLIEST)
        assert used <= end <= used + max(1 + count, MIN_RESERVE)
        bench = bench.crashed()
        assert bench.offset_at(m.LATEST) == end, "a run without records skips no offsets"


def test_memory_topic_rarely_waits_for_the_disk() -> None:
    bench = Bench()
    bench.create(storage="memory")
    before = bench.disk.flush_count
    for _ in range(14):
        bench.produce(batch(*[b"a"] * (MIN_RESERVE // 2)))
    assert bench.disk.flush_count - before == 3


def test_memory_topics_share_one_size_limit() -> None:
    bench = Bench(max_memory_topic_bytes=1 << 20)
    bench.create("a", storage="memory", segment_bytes="16384", retention_bytes="0")
    bench.create("b", storage="memory")
    fill(bench, "a", 20)
    fill(bench, "b", 20)
    with pytest.raises(DiskFull, match="max_memory_topic_bytes"):
        fill(bench, "b", 20)
    assert bench.failure is None
    # Removing a topic's records frees memory for new ones.
    bench.advance(100_000)
    bench.produce(sized(20_000), topic="b")
    bench.delete("a")
    bench.delete("b")
    bench.create("c", storage="memory")
    fill(bench, "c", 40)


def fill(bench: Bench, topic: str, count: int) -> None:
    for _ in range(count):
        bench.produce(sized(20_000), topic=topic)


def open_below(directory: Path) -> list[Path]:
    """Return this process's open files under `directory`, including deleted ones."""
    found = []
    for descriptor in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            target = descriptor.readlink()
            if target.is_relative_to(directory) and target.parent != directory:
                found.append(target)
    return found


def test_a_deleted_topic_leaves_no_file_open(tmp_path: Path) -> None:
    root = RealDirectory(str(tmp_path / "data"))
    bench = Bench(directory=root)
    bench.create(partitions=3)
    for number in range(3):
        bench.produce(batch(), partition=number)
    assert open_below(tmp_path / "data")
    bench.delete()
    assert open_below(tmp_path / "data") == []
    bench.stop()


def test_non_durable_topics_log_a_warning_at_startup(caplog: pytest.LogCaptureFixture) -> None:
    bench = Bench()
    bench.create("m", storage="memory")
    bench.create("i", flush_policy="interval")
    bench.create("o", flush_policy="os")
    bench.create("safe")
    caplog.clear()
    after = bench.restarted()
    for text in ("topic m: storage=memory", "topic i: flush.policy=interval", "topic o: flush"):
        assert text in caplog.text
    assert "topic safe" not in caplog.text
    body = m.DescribeBrokerRequest()
    described = after.request(m.ApiKey.DESCRIBE_BROKER, body, m.DescribeBrokerResponse)
    assert len(described.warnings) == 3


def test_topic_life_cycle_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    for name in ("cluster.controller", "cluster.topic_lifecycle"):
        caplog.set_level(logging.INFO, f"ringlog.broker.{name}")
    bench = Bench()
    bench.create(partitions=2)
    bench.request(m.ApiKey.ADD_PARTITIONS, m.AddPartitionsRequest("t", 5, 1000), m.Done)
    bench.alter(retention_ms="5000", flush_policy="os")
    bench.alter(retention_ms=None)
    bench.delete()
    assert [record.getMessage() for record in caplog.records] == [
        "topic t created, partitions: 2, replication factor: 1",
        "topic t grew, partitions: 5",
        "topic t altered: retention.ms=5000, flush.policy=os",
        "topic t: flush.policy=os; a power loss may lose acknowledged records",
        "topic t altered: retention.ms=604800000",
        "topic t deleted",
    ]
    assert caplog.records[3].levelno == logging.WARNING
