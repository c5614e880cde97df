"""The leader's disk suddenly becomes read-only, or flushes hang.

`test_real_disks.py` covers real file systems and file descriptor limits.
"""

import errno

from ringlog.storage.errors import LogDirFailed
from ringlog.tools.simulator.disk.files import Call
from tests.faults.brokers import VALUES, Brokers
from tests.unit.broker.core_bench import batch


def test_leader_with_a_read_only_disk_stops_and_loses_no_acked_record() -> None:
    brokers = Brokers()
    bench = brokers.bench(1)
    for call in (Call.WRITE, Call.SYNC, Call.RENAME, Call.CREATE):
        bench.disk.fail(call, code=errno.EROFS)
    reply = bench.send_produce(batch(b"open"))
    bench.settle()
    assert isinstance(bench.failure, LogDirFailed)
    assert "EROFS" in str(bench.failure)
    assert not reply.done
    brokers.kill(1)  # a real process would exit on this error
    brokers.until(lambda: brokers.leaders() and brokers.count_served(brokers.leader) >= len(VALUES))
    assert brokers.produce(b"next")[0] >= len(VALUES)


def test_followers_commit_while_the_leaders_flush_hangs() -> None:
    brokers = Brokers()
    bench = brokers.bench(1)
    bench.hold_flushes = True
    assert brokers.leader == 1
    assert brokers.produce(b"next") == [len(VALUES)]
    assert brokers.partition_on(1).log.durable.offset == len(VALUES), "not by its own flush"
    brokers.advance(10_000)
    assert brokers.leader == 1
    bench.hold_flushes = False
    brokers.until(lambda: brokers.partition_on(1).log.durable.offset == len(VALUES) + 1)


def test_nothing_is_acked_while_flushes_hang_on_a_majority() -> None:
    brokers = Brokers()
    for number in (2, 3):
        brokers.bench(number).hold_flushes = True
    reply = brokers.bench(1).send_produce(batch(b"next"), timeout_ms=3_000)
    brokers.advance(2_000)
    assert not reply.done
    brokers.until(lambda: reply.done, patience_ms=2_000)  # the request times out
    for number in (2, 3):
        brokers.bench(number).hold_flushes = False
    brokers.until(lambda: brokers.partition_on(1).high_watermark == len(VALUES) + 1)
