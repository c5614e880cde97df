"""Nacks, seeks and restarts inside joined batches and across gaps, with a real broker."""

import random
import time

import pytest

from ringlog.client import Admin, Consumer
from tests.fixtures import gaps

RETRIES = {"retry_backoff_ms": 1, "max_attempts": 20}


def fill(address, rng):
    """Write small batches and compact them. Return the keys left, by offset, and the end offset."""
    batches = [
        [f"k{rng.randrange(120)}" for _ in range(rng.choice((1, 1, 1, 4)))] for _ in range(120)
    ]
    gaps.create(address, batches)
    gaps.compact(address)
    keys = [key for batch in batches for key in batch]
    latest = {key: offset for offset, key in enumerate(keys)}
    return {offset: key for key, offset in latest.items()}, len(keys)


def member(address, **settings):
    consumer = Consumer(bootstrap_servers=address, group_id="g", **RETRIES, **settings)
    consumer.subscribe(["t"])
    return consumer


def check_progress(admin, unfinished):
    committed = admin.describe_group("g").partitions[0].committed
    assert not unfinished or committed is None or committed <= min(unfinished)


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize(
    "settings", [{}, {"group_mode": "shared"}, {"retry_order": "key"}], ids=str
)
def test_the_group_passes_every_gap_and_no_unfinished_record(broker, seed, settings):
    rng = random.Random(seed)
    kept, end = fill(broker.address, rng)
    unfinished = set(kept)

    def work(consumer):
        records = consumer.poll(0.1, max_records=rng.choice((3, 25)))
        for record in rng.sample(records, len(records)):
            assert record.key.decode() == kept[record.offset]
            if record.attempt == 1 and rng.random() < 0.15:
                consumer.nack(record)
            else:
                consumer.ack(record)
                unfinished.discard(record.offset)
        return records

    with Admin(broker.address) as admin:
        for _ in range(2):
            with member(broker.address, **settings) as consumer:
                while not (records := work(consumer)):
                    pass
                if "group_mode" not in settings:
                    consumer.seek("t", 0, rng.randint(0, records[0].offset))
                work(consumer)
                consumer.poll(0.1, max_records=10)  # and leave these in flight
            check_progress(admin, unfinished)
        with member(broker.address, **settings) as consumer:
            deadline = time.monotonic() + 60
            while admin.describe_group("g").partitions[0].committed != end:
                assert time.monotonic() < deadline, unfinished
                work(consumer)
                check_progress(admin, unfinished)
    assert not unfinished


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_a_split_batch_is_decoded_again_from_its_own_records(broker, mode):
    kept, end = fill(broker.address, random.Random(0))
    bad, handled = sorted(kept)[40], []

    def handle(records):
        if any(record.offset == bad and record.attempt == 1 for record in records):
            raise ValueError("bad")
        handled.extend((record.offset, record.key, record.value) for record in records)

    text = {"key_deserializer": bytes.decode, "value_deserializer": bytes.decode}
    with member(broker.address, group_mode=mode, **text) as consumer:
        consumer.run_batches(handle, until_end=True)
    assert sorted(handled) == [(offset, key, f"[{key}]") for offset, key in sorted(kept.items())]
    gaps.finished(broker.address, end=end)


def test_several_handlers_get_each_record_once_and_gaps_are_not_counted(broker):
    kept, end = fill(broker.address, random.Random(0))
    handled = []
    with member(broker.address, key_deserializer=bytes.decode) as consumer:
        consumer.run(handled.append, concurrency=4, until_end=True)
        assert consumer.metrics().records_acked == len(kept)
    assert sorted((record.offset, record.key) for record in handled) == sorted(kept.items())
    gaps.finished(broker.address, end=end)
