"""A broker core with a small journal on a simulated disk."""

import random

from ringlog.client.protocol import messages as m
from ringlog.storage.journal.format import MIN_JOURNAL_BYTES
from ringlog.storage.records.batch import iter_batches
from ringlog.storage.records.codec import decode_records
from ringlog.tools.simulator.disk.crash_images import CrashMode
from tests.unit.broker.core_bench import Bench, batch, ok

SEGMENT = f"{0:020d}.log"


def journaling(partitions=2, journal_bytes=4 * MIN_JOURNAL_BYTES, inode=0, **config):
    """Return a broker with the empty topic `t`, whose journal is open."""
    bench = Bench(journal_bytes=journal_bytes)
    bench.disk.inode = inode
    bench.create("t", partitions, **config)
    bench.create("warm")
    while not bench.core.partitions.journal.is_open:
        bench.produce(batch(), topic="warm")
    return bench


def write(bench, *values, partition=0):
    for value in values:
        bench.produce(batch(value), partition=partition)


def values_of(bench, partition=0, offset=0, **options):
    values = []
    while True:
        reply = bench.send_fetch(offset, partition=partition, **options)
        bench.settle()
        result = ok(reply.result(m.FetchResponse).results[0])
        if result.frame < 0:
            return values
        data = reply.frames[result.frame]
        for at, header in iter_batches(data):
            values += [record.value for record in decode_records(data, at, header)]
            offset = header.next_offset


def power_cut(bench):
    """Return the disk after a power cut, once the broker has been idle for a moment."""
    bench.advance(20)
    return bench.disk.image(random.Random(0), CrashMode.LOSE_ALL)
