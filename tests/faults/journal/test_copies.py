"""File copies of a running broker, whose files are read in any order."""

import itertools
import random

import pytest

from ringlog.broker.replicas.journal import CHECKPOINT_INTERVAL_MS, MARK_INTERVAL_MS
from ringlog.client.errors import PartitionDamaged
from ringlog.storage.errors import DamagedState
from ringlog.storage.journal.replay import JournalReplay
from ringlog.storage.journal.scan import scan_journal
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.tools.simulator.disk.crash_images import CrashMode
from tests.faults.journal.benches import journaling, values_of, write

pytestmark = pytest.mark.usefixtures("rare_health_checks")

MARKS, JOURNAL, PARTITIONS = "durable-marks", "journal", "partitions"
ORDERS = list(itertools.permutations([MARKS, JOURNAL, PARTITIONS]))
MARKS_FIRST = [order for order in ORDERS if order.index(MARKS) < order.index(PARTITIONS)]


class Source:
    """A broker that takes records while it is copied."""

    def __init__(self):
        self.bench = journaling(journal_bytes=1 << 20, inode=1)
        self.sent = []
        self.small()

    def small(self):
        for _ in range(3):
            self.sent.append(b"%d" % len(self.sent))
            write(self.bench, self.sent[-1])
        self.bench.advance(2 * MARK_INTERVAL_MS)

    def large(self):
        self.sent.append(b"x" * 20_000)
        write(self.bench, self.sent[-1])
        self.small()

    def minute(self):
        self.bench.advance(6 * CHECKPOINT_INTERVAL_MS)
        self.small()

    def checkpoint(self):
        self.bench.advance(CHECKPOINT_INTERVAL_MS)
        self.small()

    def copy(self, order, *between):
        images = {}
        for name, work in itertools.zip_longest(order, between):
            images[name] = self.bench.disk.image(random.Random(0), CrashMode.SURVIVE_ALL)
            if work:
                getattr(self, work)()
        disk = images[PARTITIONS]
        for name in (MARKS, JOURNAL):
            disk.damage(name, 0, images[name].durable_bytes(name))
        disk.inode = 2
        return disk


@pytest.mark.parametrize(
    ("order", "between"),
    [
        *itertools.product(ORDERS, [("small", "small")]),
        *itertools.product(
            MARKS_FIRST,
            [("small", "large"), ("large", "large"), ("minute", "minute"), ("small", "checkpoint")],
        ),
    ],
    ids="-".join,
)
def test_a_copy_has_all_that_was_acknowledged_before_it(order, between):
    source = Source()
    before = len(source.sent)
    after = source.bench.restart_on(source.copy(order, *between))
    found = values_of(after)
    assert len(found) >= before
    assert found == source.sent[: len(found)]
    write(after, b"new")
    assert values_of(after.crashed()) == [*found, b"new"]


def test_a_copy_that_lacks_earlier_records_is_damaged():
    source = Source()
    disk = source.copy([MARKS, PARTITIONS, JOURNAL], "small", "minute")
    root = disk.directory()
    assert scan_journal(root, DurableMarks.open(root)).incomplete == ["t-0"]
    with pytest.raises(PartitionDamaged):
        values_of(source.bench.restart_on(disk))


def test_an_outdated_journal_in_the_original_directory_is_damage():
    source = Source()
    disk = source.copy([JOURNAL, MARKS, PARTITIONS], "small", "small")
    disk.inode = source.bench.disk.inode
    with pytest.raises(DamagedState, match="missing from its end"):
        source.bench.restart_on(disk)


def test_entries_after_a_hole_are_gone_before_a_partition_opens():
    source = Source()
    root = source.copy([MARKS, PARTITIONS, JOURNAL], "small", "large").directory()
    JournalReplay.load(root, DurableMarks.open(root))
    scan = scan_journal(root, DurableMarks.open(root))
    assert not scan.ends_at_gap
    assert sum(found.entry.directory == "t-0" for found in scan.entries) == 6
