"""A backup keeps all of a group's acked ranges."""

import pytest

from ringlog.client import Consumer
from tests.fixtures.clients import make_topic
from tests.fixtures.redrive_gaps import leave_gaps, pending


@pytest.mark.parametrize(
    "gaps", [1_000, 1_001, 3_000, pytest.param(150_000, marks=pytest.mark.long)]
)
def test_redriven_dead_letters_stay_redriven(site, gaps):
    with site.source() as source:
        left = leave_gaps(source.address, gaps)
        site.now(source)
    with site.target() as target:
        site.restore(target, "--offset-gap", 1_000_000)
        assert pending(target.address) == left


def test_a_group_gets_only_the_records_that_it_had_not_acked(site):
    settings = {"group_id": "g", "ack_policy": "manual"}
    with site.source() as source:
        make_topic(source.address, "t", 5_000)
        with Consumer("t", bootstrap_servers=source.address, **settings) as consumer:
            seen = 0
            while seen < 5_000:
                for record in consumer.poll(0.1):
                    if record.offset % 2:
                        consumer.ack(record)
                    else:
                        consumer.nack(record, delay_ms=3_600_000)
                    seen += 1
            consumer.commit()
        site.now(source)
    with site.target() as target:
        site.restore(target)
        offsets = []
        with Consumer("t", group_id="g", bootstrap_servers=target.address) as consumer:
            consumer.run(lambda record: offsets.append(record.offset), until_end=True)
        assert sorted(offsets) == list(range(0, 5_000, 2))
