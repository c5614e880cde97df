"""The fetcher delivers each record once and in order, or reports the gap, despite faulty leaders.

The modelled leader delays, loses and fails responses, deletes old records and appends new ones.
Leadership moves independently for each partition, former leaders redirect to arbitrary brokers, and
metadata may be stale. Between responses, the application takes records, pauses, resumes, seeks and
rewinds.
"""

import contextlib
import random

from hypothesis import given
from hypothesis import strategies as st

from ringlog.client.consumer.record_decoder import RecordDecoder
from ringlog.client.fetch.fetcher import Fetcher
from ringlog.client.fetch.gaps import Lost
from ringlog.client.fetch.requests import FetchLimits, LeaderRequest
from ringlog.client.network.routing.metadata import MetadataCache
from ringlog.client.protocol.messages import (
    EARLIEST,
    BrokerEndpoint,
    MetadataResponse,
    PartitionMetadata,
    TopicMetadata,
)
from ringlog.client.record import Record
from ringlog.client.runtime.backoff import Backoff
from ringlog.storage.types import TopicPartition
from ringlog.tools.simulator.cluster.groups.full_scan import check_fetcher
from tests.unit.client.fetch_world import UUID, Leader, metadata_of

LARGEST_BATCH_BYTES = 200
"""An upper bound on the size of a batch of eight short records."""

MAX_ITERATIONS = 2_000
"""The iteration limit for reading to the end, far more than the batches in any log."""


class Reader:
    """An application that checks each record against the offset it expects next."""

    def __init__(self, leader: Leader, fetcher: Fetcher) -> None:
        self.leader = leader
        self.fetcher = fetcher
        self.hand_out = RecordDecoder(fetcher, contextlib.nullcontext(), None, None)
        self.next: dict[int, int] = {}
        """The next expected offset by partition, absent until the first record or seek."""
        self.gaps: set[tuple[int, int, int]] = set()

    def take(self, count: int) -> None:
        records: list[Record] = []
        assert self.hand_out.take(count, records.extend) == len(records) <= count
        for event in self.fetcher.lost:
            assert isinstance(event, Lost), "this test never seeks past the end"
            self.gaps.add((event.partition.partition, event.from_offset, event.to_offset))
        self.fetcher.lost.clear()
        for record in records:
            self.check(record)

    def check(self, record: Record) -> None:
        number = record.partition
        assert record.value == b"%d:%d" % (number, record.offset)
        assert not self.fetcher.states[TopicPartition("t", number)].paused
        # Every skipped range must have been reported. Several gaps can be adjacent.
        if number not in self.next:
            # The first record is at the log start, which may have advanced since the offset lookup.
            assert record.offset <= self.leader.start[number]
            self.next[number] = record.offset
        while self.next[number] != record.offset:
            ends = [
                end for at, start, end in self.gaps if (at, start) == (number, self.next[number])
            ]
            assert ends, f"jumped from {self.next[number]} to {record.offset} in silence"
            self.next[number] = max(ends)
        self.next[number] = record.offset + 1


def check_memory(fetcher: Fetcher, limits: FetchLimits, due: list[LeaderRequest]) -> None:
    """Assert that the buffer limit is exceeded by at most one batch per partition."""
    if any(request.max_bytes for request in due):
        # A fetch is sent only if its response fits in the buffer.
        used_bytes = fetcher.buffered_bytes + fetcher.rewind_cache.size_bytes
        assert used_bytes + fetcher.requested_bytes <= limits.buffer_bytes
    slots = fetcher.states.values()
    buffered = sum(len(chunk.data) for slot in slots for chunk in slot.chunks)
    assert fetcher.buffered_bytes == buffered
    assert fetcher.requested_bytes >= 0
    first_batches = LARGEST_BATCH_BYTES * len(fetcher.states)
    assert buffered + fetcher.requested_bytes <= limits.buffer_bytes + first_batches


def refresh_metadata(metadata: MetadataCache, leader: Leader, draw: random.Random | None) -> None:
    """Apply a metadata response. With `draw`, it may name a stale leader or none."""
    rows = []
    for number, led in enumerate(leader.leader_history):
        broker_id, epoch = led[-1] if draw is None or draw.random() < 0.7 else draw.choice(led)
        if draw is not None and draw.random() < 0.2:
            broker_id = -1
        rows.append(PartitionMetadata(number, broker_id, epoch, [0, 1, 2]))
    brokers = [BrokerEndpoint(number, f"broker{number}:1") for number in range(3)]
    metadata.apply(MetadataResponse("c", 0, brokers, [TopicMetadata("t", UUID, rows)]))


def read_to_the_end(
    reader: Reader, metadata: MetadataCache, under_way: list[LeaderRequest], now_ms: int
) -> None:
    """Stop all faults, and read every partition to its end."""
    leader, fetcher = reader.leader, reader.fetcher
    for slot in fetcher.states.values():
        slot.paused = False
    for _ in range(MAX_ITERATIONS):
        if all(slot.position == leader.end[at.partition] for at, slot in fetcher.states.items()):
            break
        now_ms += 60
        if fetcher.stale_topics:
            refresh_metadata(metadata, leader, None)
            fetcher.stale_topics.clear()
        under_way += fetcher.build_requests(now_ms, metadata)
        waits = under_way or fetcher.next_chunk() or fetcher.stale_topics
        assert waits, "nothing is asked for and nothing is buffered"
        for request in under_way:
            fetcher.on_response(request, leader.answer(request), now_ms)
        under_way.clear()
        reader.take(50)
    else:
        raise AssertionError("the fetcher never reached the end")


@given(st.integers(0, 2**32), st.integers(1, 5), st.sampled_from([60, 400, 4000]))
def test_every_record_is_delivered_once_and_in_order(
    seed: int, partitions: int, partition_bytes: int
) -> None:
    draw = random.Random(seed)
    leader = Leader(partitions)
    limits = FetchLimits(1, 500, 10_000, partition_bytes, 3 * partition_bytes)
    fetcher = Fetcher(limits, reset="earliest", backoff=Backoff(5, 50), rng=random.Random(seed))
    reader = Reader(leader, fetcher)
    metadata = metadata_of(partitions)
    fetcher.assign([TopicPartition("t", number) for number in range(partitions)], EARLIEST)
    under_way: list[LeaderRequest] = []
    now_ms = 0
    for step in range(400):
        calm = step >= 250
        now_ms += draw.randrange(20)
        due = fetcher.build_requests(now_ms, metadata)
        under_way += due
        check_memory(fetcher, limits, due)
        check_fetcher(fetcher)
        slot = fetcher.states[TopicPartition("t", draw.randrange(partitions))]
        number = slot.partition.partition
        match draw.randrange(11):
            case 0 | 1 if not calm:
                leader.append(number, draw.randrange(1, 9))
            case 2 if not calm:
                leader.delete(number, draw.randrange(leader.end[number] + 1))
            case 3 if not calm and slot.position >= 0:
                near = max(0, slot.position - draw.randrange(12))
                target = draw.choice((near, draw.randrange(leader.end[number] + 1)))
                draw.choice((fetcher.seek, fetcher.rewind, fetcher.rewind))(slot, target)
                reader.next[number] = target
            case 4:
                slot.paused = not slot.paused and not calm
            case 5:
                reader.take(draw.randrange(1, 20))
            case 6 if not calm:
                leader.move(number, draw.randrange(3))
            case 7:
                refresh_metadata(metadata, leader, None if calm else draw)
                fetcher.stale_topics.clear()
            case _ if under_way:
                request = under_way.pop(draw.randrange(len(under_way)))
                reply = leader.answer(request, None if calm else draw)
                fetcher.on_response(request, reply, now_ms)
                assert fetcher.take_error() is None
            case _:
                pass
    read_to_the_end(reader, metadata, under_way, now_ms)
    for number in range(partitions):
        assert max(reader.next.get(number, 0), leader.start[number]) == leader.end[number]
    assert fetcher.next_chunk() is None
    assert fetcher.buffered_bytes == 0
    assert fetcher.requested_bytes == sum(request.max_bytes for request in under_way)
