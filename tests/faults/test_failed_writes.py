"""A write fails, possibly partway, or a flush fails once and would succeed if retried."""

import pytest

from ringlog.storage.errors import LogDirFailed
from ringlog.storage.records.batch import HEADER_SIZE
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import Call
from tests.faults.brokers import served
from tests.unit.broker.core_bench import Bench, FakeReply, batch


@pytest.fixture
def bench() -> Bench:
    made = Bench()
    made.create()
    made.produce(batch(b"acked"))
    return made


def fails_to_store(bench: Bench) -> FakeReply:
    """Produce a record, and assert that the broker fails without acknowledging it."""
    reply = bench.send_produce(batch(b"open"))
    bench.settle()
    assert isinstance(bench.failure, LogDirFailed)
    assert "t-0" in str(bench.failure)
    assert not reply.done
    return reply


@pytest.mark.parametrize("written_bytes", [0, 7, HEADER_SIZE, HEADER_SIZE + 3])
def test_failed_write_is_not_acknowledged_and_stops_the_broker(
    bench: Bench, written_bytes: int
) -> None:
    bench.disk.fail(Call.WRITE, name=".log", short=written_bytes)
    fails_to_store(bench)
    after = bench.crashed(CrashMode.KILL)
    assert served(after) == [b"acked"]
    after.produce(batch(b"next"))
    assert served(after.crashed()) == [b"acked", b"next"]


def test_failed_flush_is_not_retried_and_the_page_cache_is_not_trusted(bench: Bench) -> None:
    bench.disk.fail(Call.SYNC, name=".log")
    fails_to_store(bench)
    assert not bench.flushes, "no second attempt: it would report success"
    # The record is still in the page cache, but not on the disk.
    after = bench.crashed(CrashMode.KILL)
    shown = served(after)
    assert shown == [b"acked"]
    assert served(after.crashed(CrashMode.LOSE_ALL)) == shown
