"""The background scrubber: rate, order, restarts and the handling of damage."""

from typing import Any
from unittest import mock

import pytest

from ringlog.broker.replicas.scrubber import STARTUP_DELAY_MS, STATE_NAME
from ringlog.client.errors import PartitionDamaged
from ringlog.client.protocol import messages as m
from ringlog.storage.errors import AccessRefused, LogDirFailed
from ringlog.storage.integrity.scrub import SegmentCheck
from ringlog.storage.segments.segment import segment_name
from ringlog.storage.types import Offset
from ringlog.tools.simulator.disk.files import Call
from tests.unit.broker.core_bench import NOW_MS, Bench, batch
from tests.unit.broker.replicated import Replicated

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS


def filled(**settings: Any) -> Bench:
    """Set up two topics with several closed segments each, before any scrub pass."""
    quiet: dict[str, Any] = {
        "disk_check_interval_ms": 600_000,
        "retention_check_interval_ms": DAY_MS,
    }
    bench = Bench(**{**quiet, **settings})
    for name in ("a", "b"):
        bench.create(name, segment_bytes="65536")
        for _ in range(6):
            bench.produce(batch(b"x" * 30_000), topic=name)
    return bench


def flip(bench: Bench, path: str, at: int = 100) -> None:
    data = bench.disk.durable_bytes(path)
    assert data is not None
    bench.disk.damage(path, at, bytes([data[at] ^ 1]))


def closed_bytes(bench: Bench) -> int:
    parts = [bench.partition(name) for name in ("a", "b")]
    return sum(segment.size_bytes for part in parts for segment in list(part.log._segments)[:-1])


def test_pass_reads_each_closed_segment_once_and_the_next_waits() -> None:
    bench = filled(scrub_interval_ms=HOUR_MS)
    assert bench.core.metrics.scrubbed_bytes == 0
    bench.advance(HOUR_MS // 2)
    assert bench.core.metrics.scrubbed_bytes == closed_bytes(bench) > 200_000
    bench.advance(HOUR_MS)
    assert bench.core.metrics.scrubbed_bytes == 2 * closed_bytes(bench)
    answer = bench.request(
        m.ApiKey.DESCRIBE_BROKER, m.DescribeBrokerRequest(), m.DescribeBrokerResponse
    )
    assert answer.checked_ms > NOW_MS + HOUR_MS // 2


def test_rate_limit_is_respected() -> None:
    bench = filled(scrub_bytes_per_second=1000)
    bench.advance(2 * STARTUP_DELAY_MS)
    begun = bench.core.metrics.scrubbed_bytes
    bench.advance(100_000)
    assert 0 < bench.core.metrics.scrubbed_bytes - begun <= 100_000 + 65_536


def test_rate_of_0_disables_scrubbing() -> None:
    bench = filled(scrub_bytes_per_second=0)
    bench.advance(2 * HOUR_MS)
    assert bench.core.metrics.scrubbed_bytes == 0


def test_damage_is_reported_and_takes_a_sole_replica_offline() -> None:
    bench = filled()
    flip(bench, f"a-0/{segment_name(Offset(0))}")
    bench.advance(HOUR_MS)
    assert bench.core.metrics.scrub_damage == 1
    answer = bench.request(
        m.ApiKey.DESCRIBE_BROKER, m.DescribeBrokerRequest(), m.DescribeBrokerResponse
    )
    (reported,) = answer.damaged
    assert "byte 0" in reported
    assert "offsets 0 to " in reported
    with pytest.raises(PartitionDamaged):
        bench.fetch(5, topic="a")
    assert bench.fetch(5, topic="b")


def test_damaged_replica_is_repaired_before_a_client_reads_it() -> None:
    cluster = Replicated()
    controller = cluster.registries[cluster.shared.controller_id]
    controller.alter_topic("t", b"", {"segment.bytes": "65536"})
    cluster.settle()
    for _ in range(4):
        cluster.produce(b"x" * 30_000)
    cluster.until(lambda: cluster.partition_on(3).high_watermark == 4)
    flip(cluster.bench(3), f"t-0/{segment_name(Offset(0))}")
    cluster.advance(2 * STARTUP_DELAY_MS)
    cluster.until(lambda: cluster.partition_on(3).high_watermark == 4)
    assert cluster.bench(3).core.metrics.mended_segments == 1
    assert cluster.bench(3).core.metrics.renewed_replicas == 0


def test_restart_resumes_at_the_current_segment() -> None:
    bench = filled(scrub_bytes_per_second=1000)
    while bench.core._scrubber.state.topic != "b":
        bench.advance(30_000)
    bench = bench.restarted()
    bench.advance(HOUR_MS)
    _read, left, _active = bench.partition("b").log._segments
    assert bench.core.metrics.scrubbed_bytes == left.size_bytes


@pytest.mark.parametrize("restarts", [False, True])
def test_fast_growing_partition_does_not_starve_the_others(*, restarts: bool) -> None:
    bench = filled(scrub_bytes_per_second=1000)
    flip(bench, f"b-0/{segment_name(Offset(0))}")
    # Allow time to scrub one or two segments, while three are added.
    for _ in range(8):
        bench.advance(3 * STARTUP_DELAY_MS)
        if bench.core.metrics.scrub_damage:
            return
        for _ in range(6):
            bench.produce(batch(b"x" * 30_000), topic="a")
        if restarts:
            bench = bench.restarted()
    pytest.fail("`b` was never read")


@pytest.mark.parametrize("years", [-10, 10])
def test_clock_jump_neither_stops_nor_repeats_passes(years: int) -> None:
    bench = filled(scrub_interval_ms=HOUR_MS)
    bench.advance(HOUR_MS // 2)
    assert bench.core.metrics.scrub_rounds == 1
    bench.wall_ms += years * 365 * DAY_MS
    bench.advance(8 * HOUR_MS)
    assert 5 <= bench.core.metrics.scrub_rounds <= 10


def test_lost_position_starts_a_new_pass() -> None:
    bench = filled()
    bench.advance(HOUR_MS)
    flip(bench, STATE_NAME, 3)
    size = len(bench.disk.durable_bytes(STATE_NAME) or b"")
    flip(bench, STATE_NAME, size // 2 + 3)
    bench = bench.restarted()
    bench.advance(HOUR_MS)
    assert bench.core.metrics.scrub_rounds == 1


def test_partition_that_cannot_be_scrubbed_now_is_skipped(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ringlog.broker.replicas.scrubber.PARTITIONS_AT_ONCE", 1)
    bench = filled(scrub_interval_ms=HOUR_MS)
    # Each topic has two closed segments. Reading the second one of `a` fails.
    with mock.patch.object(SegmentCheck, "run", side_effect=[0, AccessRefused("no"), 0, 0]) as run:
        bench.advance(HOUR_MS // 2)
    metrics = bench.core.metrics
    assert (run.call_count, metrics.scrub_rounds, metrics.scrub_damage) == (4, 1, 0)
    assert "a-0 cannot be scrubbed now" in caplog.text


def test_disk_failure_while_saving_the_position_stops_the_broker() -> None:
    bench = filled(scrub_interval_ms=HOUR_MS)
    bench.disk.fail(Call.SYNC, name=STATE_NAME)
    bench.advance(HOUR_MS // 2)
    assert isinstance(bench.failure, LogDirFailed)
