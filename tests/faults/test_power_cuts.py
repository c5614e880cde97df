"""All brokers lose power at once, or power fails while the last batch is being written.

`test_known_fault_schedules.py` has sequences of power cuts that broke other systems.
"""

import random

from ringlog.storage.fs.interface import File
from ringlog.storage.segments.segment import segment_name
from ringlog.storage.types import Offset
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import Call, SimulatedDisk
from tests.faults.brokers import VALUES, Brokers, served
from tests.unit.broker.core_bench import Bench, batch

UNUSED_RNG = random.Random(0)  # never used, because a kill loses no data
SEGMENT = f"t-0/{segment_name(Offset(0))}"


def test_acked_records_survive_a_power_cut_on_all_brokers() -> None:
    brokers = Brokers()
    brokers.crash_all(CrashMode.LOSE_ALL)
    for number in (1, 2, 3):
        brokers.start(number)
    brokers.until(lambda: brokers.leaders() and brokers.serves(brokers.leader))
    assert brokers.produce(b"next") == [len(VALUES)]


def test_torn_or_garbage_tail_loses_no_acked_record() -> None:
    bench = Bench()
    bench.create()
    bench.produce(batch(b"acked"))
    begin = len(bench.disk.durable_bytes(SEGMENT) or b"")
    bench.disk.fail(Call.SYNC, name=SEGMENT)
    bench.send_produce(batch(b"open"))
    bench.settle()
    tail = file_of(bench.disk.crash(UNUSED_RNG, CrashMode.KILL)).pread(1 << 20, begin)
    assert b"open" in tail
    for length in range(len(tail) + 1):
        for filler in (b"", b"\0", b"\xff") if length % 8 == 0 else (b"",):
            disk = bench.disk.crash(UNUSED_RNG, CrashMode.KILL)
            file = file_of(disk)
            file.truncate(begin)
            file.pwrite([tail[:length] + filler * 70], begin)
            after = Bench(disk, life=9)
            after.produce(batch(b"next"))
            kept = [b"acked", b"open"] if length == len(tail) else [b"acked"]
            assert served(after.crashed()) == [*kept, b"next"]


def file_of(disk: SimulatedDisk) -> File:
    """Open the partition's only segment file."""
    return disk.directory().subdirectory("t-0").open(segment_name(Offset(0)))
