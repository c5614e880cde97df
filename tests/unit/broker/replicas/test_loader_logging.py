"""Log messages about partition recovery and log start changes."""

import logging

import pytest

from ringlog.broker.replicas.loader import PartitionEventLogger
from ringlog.storage.log.segment_recovery import RecoveryReport
from ringlog.storage.types import LOG_BEGIN, Offset, Position, TopicPartition
from tests.unit.broker.cluster.test_controller import create
from tests.unit.broker.cluster_bench import ClusterBench
from tests.unit.broker.core_bench import Bench, batch

WHOLE = RecoveryReport(clean=False, end=Position(Offset(4), 2), mark=LOG_BEGIN, rewritten_bytes=9)
CUT = RecoveryReport(
    clean=False, end=Position(Offset(4), 2), mark=LOG_BEGIN, cut_bytes=7, cut_reason="too short"
)
CLEAN = RecoveryReport(clean=True, end=LOG_BEGIN, mark=LOG_BEGIN, rebuilt=["x.index"])


@pytest.fixture(autouse=True)
def _info(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "ringlog.broker")


def lines(caplog: pytest.LogCaptureFixture, level: int) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno == level]


def test_recoveries_without_truncation_share_one_line(caplog: pytest.LogCaptureFixture) -> None:
    news = PartitionEventLogger(lambda: 0)
    for number in range(50):
        news.opened(TopicPartition("t", number), WHOLE)
    news.opened(TopicPartition("t", 50), CLEAN)
    assert caplog.records == []
    news.started()
    news.started()
    (line,) = lines(caplog, logging.INFO)
    assert line.startswith("partitions recovered after an unclean shutdown: 50;")
    assert lines(caplog, logging.WARNING) == []


def test_truncation_is_logged_as_a_readable_warning(caplog: pytest.LogCaptureFixture) -> None:
    news = PartitionEventLogger(lambda: 0)
    news.opened(TopicPartition("t", 3), CUT)
    news.started()
    assert lines(caplog, logging.INFO) == []
    (line,) = lines(caplog, logging.WARNING)
    assert line.startswith("partition t-3: truncated 7 bytes and 0 control entries")
    assert line.endswith("too short; the log ends at offset 4")


def test_messages_contain_no_position_repr() -> None:
    notes = " ".join([*WHOLE.notes(), *CUT.notes(), *CLEAN.notes()])
    assert "Position(" not in notes
    assert "flushed up to offset 0, recovered to offset 4" in notes


def test_log_start_changes_are_rate_limited(caplog: pytest.LogCaptureFixture) -> None:
    now_ms = 0
    news = PartitionEventLogger(lambda: now_ms)
    for number in range(100):
        news.log_start_moved(TopicPartition("t", number), Offset(9), cause="retention")
    reported = lines(caplog, logging.INFO)
    assert reported[0] == "partition t-0: retention removed the records below offset 9"
    assert len(reported) == 5
    now_ms = 60_000
    news.log_start_moved(TopicPartition("t", 7), Offset(10), cause="a request")
    assert lines(caplog, logging.WARNING) == [
        "suppressed 95 more log lines (log start offset changes)"
    ]
    assert lines(caplog, logging.INFO)[-1].startswith("partition t-7: a request removed")


def test_killed_broker_logs_one_recovery_summary(
    caplog: pytest.LogCaptureFixture,
) -> None:
    bench = Bench()
    bench.create(partitions=8)
    bench.produce(batch())
    caplog.clear()
    after = bench.crashed()
    assert after.fetch() == [0]
    assert caplog.text.count("unclean shutdown: 8;") == 1
    assert lines(caplog, logging.WARNING) == []


def test_delete_records_and_retention_are_distinguished(
    caplog: pytest.LogCaptureFixture,
) -> None:
    bench = Bench(retention_check_interval_ms=1000)
    bench.create(retention_ms="60000", segment_ms="1000")
    bench.produce(batch(), batch())
    bench.delete_records(1)
    assert "partition t-0: a request removed the records below offset 1" in caplog.text
    bench.advance(600_000)
    assert "partition t-0: retention removed the records below offset 2" in caplog.text


def test_re_replication_is_not_logged_as_retention(
    caplog: pytest.LogCaptureFixture,
) -> None:
    cluster = ClusterBench(3)
    create(cluster, partitions=1, factor=3)
    cluster.advance(1000)
    victim = max(cluster.brokers.keys() - {cluster.owner()})
    cluster.kill(victim)
    cluster.wipe(victim)
    cluster.advance(1000)
    cluster.start(victim)
    caplog.clear()
    cluster.advance(60_000)
    slot = next(iter(cluster.brokers[victim].core.partitions.slots()))
    assert slot.partition is not None
    assert not slot.partition.log.is_blank
    reported = lines(caplog, logging.INFO)
    assert [line for line in reported if "removed the records" in line] == []
