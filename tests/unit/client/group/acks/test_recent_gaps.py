"""A partition remembers its latest gaps, whether they lie inside blocks or between them."""

import random

from ringlog.client import Record
from ringlog.client.group.acks.in_flight import InFlightRecords
from ringlog.client.group.acks.in_flight_blocks import PartitionDeliveries
from ringlog.client.group.acks.recent_gaps import RECENT_GAPS
from ringlog.storage.types import TopicPartition

WHERE = TopicPartition("orders", 0)


def test_the_latest_gaps_are_listed_newest_first():
    rng = random.Random(1)
    in_flight = InFlightRecords()
    deliveries = PartitionDeliveries(WHERE)
    gaps = []
    end = 0

    def expect(start, stop):
        if gaps and gaps[-1].stop == start:
            start = gaps.pop().start
        gaps.append(range(start, stop))

    for _ in range(200):
        if rng.random() < 0.5:
            start = end
            end += rng.randint(1, 3)
            deliveries.add_gap(start, end, is_lost=False)
            expect(start, end)
        else:
            records = [Record(*WHERE, end)]
            for _ in range(rng.choice((0, 2, 30, 2 * RECENT_GAPS))):
                offset = records[-1].offset + 1
                if skipped := rng.randrange(3):
                    expect(offset, offset + skipped)
                records.append(Record(*WHERE, offset + skipped))
            in_flight.add_records(deliveries, records, spans_gaps=True)
            end = records[-1].offset + 1
        assert list(deliveries.recent_gaps.newest_first()) == gaps[: -RECENT_GAPS - 1 : -1]
    assert len(gaps) > 10 * RECENT_GAPS
