"""Nacks, seeks and crashes inside joined batches and across gaps, with a real broker."""

import random
import subprocess
import sys
import time

import pytest

from ringlog.client import Admin, Consumer
from tests.fixtures import gaps

RETRIES = {"retry_backoff_ms": 1, "max_attempts": 20}


@pytest.fixture
def joined():
    with gaps.JoinedBatches() as found:
        yield found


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
def test_the_group_passes_every_gap_and_no_unfinished_record(broker, joined, seed, settings):
    rng = random.Random(seed)
    kept, end = fill(broker.address, rng)
    unfinished = set(kept)
    nacked = []

    def work(consumer):
        records = consumer.poll(0.1, max_records=rng.choice((3, 25)))
        for record in rng.sample(records, len(records)):
            assert record.key.decode() == kept[record.offset]
            if record.attempt == 1 and rng.random() < 0.15:
                consumer.nack(record)
                nacked.append(record.offset)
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
    assert any(map(joined.has_inside, nacked))


def test_a_seek_to_any_offset_of_a_joined_batch_gives_the_next_record(broker, joined):
    rng = random.Random(0)
    kept, end = fill(broker.address, rng)
    hit_a_record = set()
    with member(broker.address) as consumer:
        assert consumer.poll(60)
        for offset in rng.sample(range(end), 25):
            if joined.has_inside(offset):
                hit_a_record.add(offset in kept)
            consumer.seek("t", 0, offset)
            found = [record.offset for record in consumer.poll(60, max_records=20)]
            assert found == sorted(at for at in kept if at >= offset)[: len(found) or 1]
    assert hit_a_record == {True, False}


CRASHING_MEMBER = """
import os, random, sys
from tests.fixtures.gaps import JoinedBatches
from tests.fixtures.waiting import until
from tests.property.test_gaps_in_deliveries import member

with JoinedBatches() as joined:
    consumer = member(sys.argv[1], group_mode=sys.argv[2], session_timeout_ms=3000)
    rng, acked = random.Random(0), 0
    while records := consumer.poll(60, max_records=30):
        left = [one for one in records if joined.has_inside(one.offset) and rng.random() < 0.5]
        for record in records:
            if record not in left:
                consumer.ack(record)
                print(record.offset, flush=True)
        acked += len(records) - len(left)
        if left:
            until(lambda: consumer.metrics().records_acked >= acked)
            os._exit(9)
"""


@pytest.mark.usefixtures("joined")
@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_a_crash_inside_a_joined_batch_repeats_only_the_unfinished_records(broker, mode):
    kept, end = fill(broker.address, random.Random(0))
    command = [sys.executable, "-c", CRASHING_MEMBER, broker.address, mode]
    crashed = subprocess.run(command, capture_output=True, text=True, check=False)
    assert crashed.returncode == 9, crashed.stderr
    unfinished = kept.keys() - set(map(int, crashed.stdout.split()))
    received = set()
    with member(broker.address, group_mode=mode, session_timeout_ms=3000) as consumer:
        while not received >= unfinished and (records := consumer.poll(60)):
            for record in records:
                received.add(record.offset)
                consumer.ack(record)
        assert received == unfinished
        gaps.finished(broker.address, end=end)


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
