"""Test harness with a fetcher, in-memory logs and a fake leader, without I/O or a real clock."""

import contextlib
import random
from collections.abc import Sequence

from ringlog.client.consumer.config import Deserializer
from ringlog.client.consumer.record_decoder import RecordDecoder
from ringlog.client.errors import (
    BrokerError,
    Busy,
    ErrorInfo,
    NoBrokerReachable,
    NotLeader,
    OffsetOutOfRange,
    PartitionDamaged,
    RinglogError,
)
from ringlog.client.fetch.fetcher import Fetcher
from ringlog.client.fetch.partition_state import FetchState
from ringlog.client.fetch.requests import FetchLimits, LeaderRequest
from ringlog.client.network.requests import Response
from ringlog.client.network.routing.metadata import MetadataCache
from ringlog.client.protocol.messages import (
    EARLIEST,
    LATEST,
    FetchPartition,
    FetchRequest,
    FetchResponse,
    FetchResult,
    ListOffsetsPartition,
    ListOffsetsResponse,
    ListOffsetsResult,
    MetadataResponse,
    PartitionMetadata,
    TopicMetadata,
)
from ringlog.client.record import Record
from ringlog.client.runtime.backoff import Backoff
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.records.range_cutter import RangeCutter
from ringlog.storage.types import TopicPartition

UUID = b"u" * 16
LIMITS = FetchLimits(1, 500, 10_000, 1_000, 100_000)


class Leader:
    """The logs of topic `t`, served by fake leaders. A batch is (base offset, count, bytes).

    Each record has the value `<partition>:<offset>` and the timestamp 1,000 x offset.
    """

    def __init__(self, partitions: int) -> None:
        self.batches: list[list[tuple[int, int, bytes]]] = [[] for _ in range(partitions)]
        self.epochs: list[list[int]] = [[] for _ in range(partitions)]
        """The leader epoch of each offset, by partition."""
        self.start = [0] * partitions
        self.end = [0] * partitions
        self.keys = 0
        """The number of distinct record keys. With 0, records have no key."""
        self.leader_history = [[(number % 2, 1)] for number in range(partitions)]
        """Each partition's history of (leader id, epoch), with the current leader last."""
        self.unavailable: set[int] = set()
        """Partitions whose fetches fail with Busy."""
        self.damaged: set[tuple[int, int]] = set()
        """The (partition, base offset) of batches whose fetches fail with PartitionDamaged."""
        self.cuts = True
        """False for a broker before 0.8.0, which ignores the ranges of a fetch."""

    def append(self, partition: int, count: int, padding: int = 0) -> None:
        base = self.end[partition]
        offsets = range(base, base + count)
        values = [b"%d:%d" % (partition, offset) + b"." * padding for offset in offsets]
        times = [1_000 * offset for offset in offsets]
        epoch = self.leader_history[partition][-1][1]
        keys = [b"%d" % (offset % self.keys) for offset in offsets] if self.keys else None
        batch = encode_batch(
            values, keys=keys, timestamps=times, base_offset=base, leader_epoch=epoch
        )
        self.batches[partition].append((base, count, batch))
        self.epochs[partition] += [epoch] * count
        self.end[partition] += count

    def delete(self, partition: int, before: int) -> None:
        self.start[partition] = max(self.start[partition], min(before, self.end[partition]))

    def move(self, partition: int, broker_id: int) -> None:
        self.leader_history[partition].append(
            (broker_id, self.leader_history[partition][-1][1] + 1)
        )

    def not_leader_error(
        self, partition: int, broker_id: int, fault_rng: random.Random | None
    ) -> ErrorInfo:
        """Return a non-leader's NotLeader error. With `fault_rng`, it may name the wrong leader."""
        leader, epoch = self.leader_history[partition][-1]
        match 0 if fault_rng is None else fault_rng.randrange(6):
            case 3:
                leader, epoch = (
                    fault_rng.choice(self.leader_history[partition])
                    if fault_rng
                    else (leader, epoch)
                )
            case 4:
                leader = broker_id
            case 5:
                leader = -1
            case _:
                pass
        return NotLeader(
            "not the leader", broker_id=leader, endpoint=f"broker{leader}:1", leader_epoch=epoch
        ).info()

    def fetch(self, row: FetchPartition, frames: list[bytes], left: int) -> FetchResult:
        """Fetch from one partition, with `left` bytes remaining in the response.

        The partition's first batch may exceed the partition limit, and the response's first batch
        may exceed both limits.
        """
        at, start, end = row.partition, self.start[row.partition], self.end[row.partition]
        if at in self.unavailable:
            return FetchResult(-1, -1, -1, Busy("the broker is unreachable").info())
        if row.leader_epoch >= 0:
            assert row.leader_epoch == self.epochs[at][row.offset - 1], "wrong leader epoch"
        if not start <= row.offset <= end:
            return FetchResult(end, start, -1, OffsetOutOfRange("gone").info())
        limit = min(row.max_bytes, left)
        data = b""
        for base, count, batch in self.batches[at]:
            if base + count <= row.offset:
                continue
            if (at, base) in self.damaged:
                if data:
                    break
                return FetchResult(end, start, -1, PartitionDamaged("it is lost").info())
            if (data or frames) and len(data) + len(batch) > (limit if data else left):
                break
            data += batch
        if not data:
            return FetchResult(end, start, -1)
        parts = ()
        if row.ranges and self.cuts:
            cutter = RangeCutter(row.ranges, [], max_bytes=limit, max_batch_bytes=1 << 24)
            cut = cutter.from_read(data, is_quick=False)
            data = cut.joined(data)
            parts = tuple(cut.parts)
        frames.append(data)
        return FetchResult(end, start, len(frames) - 1, parts=parts)

    def list_offset(self, row: ListOffsetsPartition) -> ListOffsetsResult:
        start, end = self.start[row.partition], self.end[row.partition]
        if row.timestamp_ms == EARLIEST:
            return ListOffsetsResult(start, -1)
        if row.timestamp_ms == LATEST:
            return ListOffsetsResult(end, -1)
        offset = max(start, -(-row.timestamp_ms // 1_000))
        return ListOffsetsResult(offset if offset < end else -1, -1)

    def answer(self, request: LeaderRequest, trouble: random.Random | None = None) -> Response:
        """Return the broker's response to a request, with random faults if `fault_rng` is given."""
        if trouble is not None and trouble.random() < 0.15:
            return Response(error=NoBrokerReachable("cut"), lost=True)
        if not isinstance(request.body, FetchRequest):
            rows = [
                self.list_offset(row)
                if self.leader_history[row.partition][-1][0] == request.broker_id
                else ListOffsetsResult(
                    -1, -1, self.not_leader_error(row.partition, request.broker_id, trouble)
                )
                for row in request.body.partitions
            ]
            return Response(ListOffsetsResponse(rows))
        frames: list[bytes] = []
        results = []
        for row in request.body.partitions:
            if trouble is not None and trouble.random() < 0.1:
                error: BrokerError = trouble.choice((NotLeader("moved"), Busy("full")))
                results.append(FetchResult(-1, -1, -1, error.info()))
            elif self.leader_history[row.partition][-1][0] != request.broker_id:
                info = self.not_leader_error(row.partition, request.broker_id, trouble)
                results.append(FetchResult(-1, -1, -1, info))
            else:
                left = request.body.max_bytes - sum(map(len, frames))
                results.append(self.fetch(row, frames, left))
        return Response(FetchResponse(results), frames)


def topic_metadata(partitions: int, topic: str = "t", uuid: bytes = UUID) -> TopicMetadata:
    """Return topic metadata in which brokers 0 and 1 lead alternate partitions."""
    rows = [PartitionMetadata(number, number % 2, 1, [number % 2]) for number in range(partitions)]
    return TopicMetadata(topic, uuid, rows)


def metadata_of(partitions: int) -> MetadataCache:
    cache = MetadataCache()
    cache.apply(MetadataResponse("c", 0, [], [topic_metadata(partitions)]))
    return cache


class FetchWorld:
    """A fetcher and a fake leader, stepped by the test. Partitions of `t` are given by number."""

    def __init__(
        self,
        partitions: int = 1,
        *,
        reset: str = "earliest",
        limits: FetchLimits = LIMITS,
        key: Deserializer | None = None,
        value: Deserializer | None = None,
    ) -> None:
        self.leader = Leader(partitions)
        self.metadata = metadata_of(partitions)
        self.fetcher = Fetcher(limits, reset=reset, backoff=Backoff(), rng=random.Random(1))
        self.decoder = RecordDecoder(self.fetcher, contextlib.nullcontext(), key, value)
        self.now_ms = 0

    def assign(self, *numbers: int, target_ms: int = EARLIEST) -> None:
        self.fetcher.assign([TopicPartition("t", number) for number in numbers], target_ms)

    def partition_state(self, number: int = 0) -> FetchState:
        return self.fetcher.states[TopicPartition("t", number)]

    def due_requests(self) -> list[LeaderRequest]:
        """Advance the clock past the longest backoff, and return the requests that are due."""
        self.now_ms += 2_000
        return self.fetcher.build_requests(self.now_ms, self.metadata)

    def only_request(self) -> LeaderRequest:
        (request,) = self.due_requests()
        return request

    def reply(self, request: LeaderRequest, answer: Response | None = None) -> None:
        """Deliver the given response, or by default a healthy leader's response."""
        self.fetcher.on_response(request, answer or self.leader.answer(request), self.now_ms)

    def refuse(self, request: LeaderRequest, error: RinglogError) -> None:
        self.reply(request, Response(error=error))

    def exchange(self, rounds: int = 2) -> None:
        """Exchange requests and responses. Two rounds look up a position and fetch from it."""
        for _ in range(rounds):
            for request in self.due_requests():
                self.reply(request)

    def take(self, most: int = 1_000) -> list[Record]:
        records: list[Record] = []
        assert self.decoder.take(most, records.extend) == len(records)
        return records

    def offsets(self, most: int = 1_000) -> list[int]:
        return [record.offset for record in self.take(most)]


def fetched(*results: FetchResult, frames: Sequence[bytes] = ()) -> Response:
    return Response(FetchResponse(list(results)), list(frames), address="b:1")


def ready(records: int = 10, **settings: str) -> FetchWorld:
    """Return a harness with one batch in one partition, whose position is already resolved."""
    world = FetchWorld(1, **settings)  # type: ignore[arg-type]  # kwargs
    world.leader.append(0, records)
    world.assign(0)
    world.exchange(1)
    return world


def with_topic(uuid: bytes, partitions: int = 1) -> MetadataResponse:
    return MetadataResponse("c", 0, [], [topic_metadata(partitions, uuid=uuid)])
