"""D4 and D6: all brokers lose power at once; the last batch was being written meanwhile.

Power cuts in an order that broke others are in `test_known_fault_schedules`.
"""

import random

from ringlog.storage.fs.interface import File
from ringlog.storage.segments.segment import segment_name
from ringlog.storage.types import Offset
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import Call, SimulatedDisk
from tests.faults.brokers import VALUES, Brokers, served
from tests.unit.broker.core_bench import Bench, batch

NOWHERE = random.Random(0)  # a kill loses nothing, so nothing is drawn
SEGMENT = f"t-0/{segment_name(Offset(0))}"


def test_d04_all_brokers_lose_power_at_once_and_every_acked_record_is_there() -> None:
    brokers = Brokers()
    brokers.crash_all(CrashMode.LOSE_ALL)
    for number in (1, 2, 3):
        brokers.start(number)
    brokers.until(lambda: brokers.leaders() and brokers.serves(brokers.leader))
    assert brokers.produce(b"next") == [len(VALUES)]


def test_d06_a_tail_torn_at_any_byte_or_full_of_garbage_costs_nothing_that_was_acked() -> None:
    bench = Bench()
    bench.create()
    bench.produce(batch(b"acked"))
    begin = len(bench.disk.durable_bytes(SEGMENT) or b"")
    bench.disk.fail(Call.SYNC, name=SEGMENT)
    bench.send_produce(batch(b"open"))
    bench.settle()
    tail = file_of(bench.disk.crash(NOWHERE, CrashMode.KILL)).pread(1 << 20, begin)
    assert b"open" in tail
    for length in range(len(tail) + 1):
        for filler in (b"", b"\0", b"\xff") if length % 8 == 0 else (b"",):
            disk = bench.disk.crash(NOWHERE, CrashMode.KILL)
            file = file_of(disk)
            file.truncate(begin)
            file.pwrite([tail[:length] + filler * 70], begin)
            after = Bench(disk, life=9)
            after.produce(batch(b"next"))
            kept = [b"acked", b"open"] if length == len(tail) else [b"acked"]
            assert served(after.crashed()) == [*kept, b"next"]


def file_of(disk: SimulatedDisk) -> File:
    """The only segment."""
    return disk.directory().subdirectory("t-0").open(segment_name(Offset(0)))
