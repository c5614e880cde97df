"""The C extension releases every reference, whether it accepts its input or declines it."""

import gc
import random
import sys

import pytest

from ringlog import speedups
from ringlog.storage.records.codec import Record
from tests.speedups.comparison import damage, random_batch
from tests.speedups.test_append import NOW_MS, make_send_path, send

VALUE, NAME = bytes(20), "näme" * 3
WATCHED = (VALUE, NAME, Record, None)
ROUNDS = 2_000


def decode(rng):
    batch = random_batch(rng)
    for _ in range(ROUNDS):
        data, header = damage(rng, batch)
        speedups.decode(data, Record, header, 0, 1000)


def encode(_rng):
    for last in (VALUE, "not bytes") * ROUNDS:
        speedups.encode([VALUE, None, last], [1, 0, 0], None, None)


def append(rng):
    send_path = make_send_path()
    send(send_path, "t", VALUE, VALUE, {NAME: VALUE}, 0, NOW_MS)
    fields = (None, VALUE, NAME, "\ud800", 7, bytes(5000))
    for _ in range(5 * ROUNDS):
        value, key, content = rng.choices(fields, k=3)
        headers = rng.choice((None, {NAME: content}, [(NAME, VALUE), (NAME, content)]))
        send_path.append("t", value, key, headers, rng.choice((None, 0, 9)), NOW_MS)


@pytest.mark.parametrize("work", [decode, encode, append])
def test_no_objects_or_references_are_left(work):
    def counts():
        work(random.Random(1))
        gc.collect()
        return sys.getallocatedblocks(), *map(sys.getrefcount, WATCHED)

    before, after = counts(), counts()
    # Threads left by other tests may allocate a little. A leak would grow with ROUNDS.
    assert all(abs(one - other) < 100 for one, other in zip(before, after, strict=True))
