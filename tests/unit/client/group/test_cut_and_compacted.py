"""A reader of ranges acks an offset unread only if the log has no record there.

Its batches are compacted, compressed and cut, its buffer is small, and leases, steps, responses
and deliveries come in any order.
"""

import contextlib
from itertools import pairwise
from random import Random

import pytest

from ringlog.client.consumer.record_decoder import RecordDecoder
from ringlog.client.fetch.fetcher import RESET_BY_OWNER, Fetcher
from ringlog.client.fetch.requests import FetchLimits
from ringlog.client.group.acks.in_flight import InFlightRecords
from ringlog.client.group.redelivery.key_order import Redelivery
from ringlog.client.group.redelivery.range_reader import RangeReader
from ringlog.client.runtime.backoff import Backoff
from ringlog.storage.records.batch import read_header
from ringlog.storage.records.codec import decode_records, encode_batch
from ringlog.storage.records.gaps import thin_batch
from ringlog.storage.types import TopicPartition
from tests.unit.client.fetch_world import UUID, Leader, metadata_of

ZERO = TopicPartition("t", 0)


def compacted_log(rng):
    """Return a leader, and the offsets that still have a record."""
    leader = Leader(1)
    stored = []
    while (base := leader.end[0]) < 200:
        count = rng.choice([1, 3, 10, 40])
        values = [rng.randbytes(5) + bytes(30) for _ in range(count)]
        batch = encode_batch(
            values,
            timestamps=[0] * count,
            base_offset=base,
            leader_epoch=1,
            compression=rng.choice([None, "lz4"]),
        )
        share = rng.choice([0, 0.2, 0.8, 1, 1])
        kept = [index for index in range(count) if rng.random() < share]
        batch = thin_batch(batch, read_header(batch), decode_records(batch), kept)
        leader.append(0, count)
        leader.batches[0][-1] = (base, count, batch)
        stored += [base + index for index in kept]
    return leader, stored


@pytest.mark.parametrize("seed", range(30))
def test_every_leased_record_is_delivered_once(seed):
    rng = Random(seed)
    leader, stored = compacted_log(rng)
    limits = FetchLimits(1, 500, 10_000, rng.choice([300, 3_000]), rng.choice([3_000, 100_000]))
    fetcher = Fetcher(limits, reset=RESET_BY_OWNER, backoff=Backoff(), rng=rng)
    in_flight = InFlightRecords()
    reader = RangeReader(in_flight.add_partition(ZERO), in_flight, UUID)
    decoder = RecordDecoder(fetcher, contextlib.nullcontext(), None, None)
    edges = [0, *sorted(rng.sample(range(1, 200), rng.choice([10, 80]))), leader.end[0]]
    disorder = rng.choice([10, 50, 1_000])
    leases = sorted(pairwise(edges), key=lambda one: one[0] + rng.randrange(disorder))
    requests = []
    found = []
    for now_ms in range(0, 5_000_000, 500):
        match rng.choice(["lease", "sort", "step", "request", "respond", "take"]):
            case "lease" if leases:
                add = rng.choice([reader.add_lease, reader.add_lease, reader.add_first])
                add(Redelivery(*leases.pop(0), 1))
            case "sort" if rng.random() < 0.2:
                reader.sort()
            case "step":
                reader.step(fetcher, ZERO, now_ms, is_suspended=rng.random() < 0.1)
            case "request":
                requests += fetcher.build_requests(now_ms, metadata_of(1))
            case "respond" if requests:
                request = requests.pop(rng.randrange(len(requests)))
                leader.cuts = rng.random() < 0.9  # as during a rolling upgrade
                fetcher.on_response(request, leader.answer(request, rng), now_ms)
            case "take":
                decoder.take(rng.choice([1, 3, 100]), found.extend)
        if not (leases or reader.pending):
            break
    assert not reader.pending
    assert sorted(record.offset for record in found) == stored
