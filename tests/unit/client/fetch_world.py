"""Logs, a leader that answers from them, and a fetcher that asks: all values, no clock."""

import contextlib
import random
from collections.abc import Sequence

from ringlog.client.consumer.config import Deserializer
from ringlog.client.consumer.record_decoder import HandOut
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
from ringlog.client.fetch.partition_state import Slot
from ringlog.client.fetch.requests import FetchLimits, Outgoing
from ringlog.client.network.metadata import MetadataCache
from ringlog.client.network.requests import Answer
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
from ringlog.storage.types import TopicPartition

UUID = b"u" * 16
LIMITS = FetchLimits(1, 500, 10_000, 1_000, 100_000)


class Leader:
    """The true logs of topic `t`. A batch is (base offset, record count, bytes).

    The value of a record is `<partition>:<offset>`, its timestamp 1,000 x offset.
    """

    def __init__(self, partitions: int) -> None:
        self.batches: list[list[tuple[int, int, bytes]]] = [[] for _ in range(partitions)]
        self.epochs: list[list[int]] = [[] for _ in range(partitions)]
        """Per partition the epoch of each offset."""
        self.start = [0] * partitions
        self.end = [0] * partitions
        self.keys = 0
        """How many keys the records have; none: without a key."""
        self.led = [[(number % 2, 1)] for number in range(partitions)]
        """Per partition every (broker, epoch) that led, the present one last."""
        self.away: set[int] = set()
        """Partitions that nobody can fetch."""
        self.damaged: set[tuple[int, int]] = set()
        """(partition, base offset) of batches that nobody can."""

    def append(self, partition: int, count: int, padding: int = 0) -> None:
        base = self.end[partition]
        offsets = range(base, base + count)
        values = [b"%d:%d" % (partition, offset) + b"." * padding for offset in offsets]
        times = [1_000 * offset for offset in offsets]
        epoch = self.led[partition][-1][1]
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
        self.led[partition].append((broker_id, self.led[partition][-1][1] + 1))

    def refusal(self, partition: int, broker_id: int, trouble: random.Random | None) -> ErrorInfo:
        """What broker `broker_id` says of a partition it does not lead, which may be wrong."""
        leader, epoch = self.led[partition][-1]
        match 0 if trouble is None else trouble.randrange(6):
            case 3:
                leader, epoch = trouble.choice(self.led[partition]) if trouble else (leader, epoch)
            case 4:
                leader = broker_id
            case 5:
                leader = -1
            case _:
                pass
        return NotLeader(
            "ask another", broker_id=leader, endpoint=f"broker{leader}:1", leader_epoch=epoch
        ).info()

    def fetch(self, row: FetchPartition, frames: list[bytes], left: int) -> FetchResult:
        """`left` bytes may be sent. A first batch fits in its row, that of an answer always."""
        at, start, end = row.partition, self.start[row.partition], self.end[row.partition]
        if at in self.away:
            return FetchResult(-1, -1, -1, Busy("it is away").info())
        if row.leader_epoch >= 0:
            assert row.leader_epoch == self.epochs[at][row.offset - 1], "not what was read there"
        if not start <= row.offset <= end:
            return FetchResult(end, start, -1, OffsetOutOfRange("gone").info())
        room = min(row.max_bytes, left)
        data = b""
        for base, count, batch in self.batches[at]:
            if base + count <= row.offset:
                continue
            if (at, base) in self.damaged:
                if data:
                    break
                return FetchResult(end, start, -1, PartitionDamaged("it is lost").info())
            if (data or frames) and len(data) + len(batch) > (room if data else left):
                break
            data += batch
        if not data:
            return FetchResult(end, start, -1)
        frames.append(data)
        return FetchResult(end, start, len(frames) - 1)

    def look(self, row: ListOffsetsPartition) -> ListOffsetsResult:
        start, end = self.start[row.partition], self.end[row.partition]
        if row.timestamp_ms == EARLIEST:
            return ListOffsetsResult(start, -1)
        if row.timestamp_ms == LATEST:
            return ListOffsetsResult(end, -1)
        offset = max(start, -(-row.timestamp_ms // 1_000))
        return ListOffsetsResult(offset if offset < end else -1, -1)

    def answer(self, request: Outgoing, trouble: random.Random | None = None) -> Answer:
        """What a leader with this much `trouble` makes of a request."""
        if trouble is not None and trouble.random() < 0.15:
            return Answer(error=NoBrokerReachable("cut"), lost=True)
        if not isinstance(request.body, FetchRequest):
            rows = [
                self.look(row)
                if self.led[row.partition][-1][0] == request.broker_id
                else ListOffsetsResult(
                    -1, -1, self.refusal(row.partition, request.broker_id, trouble)
                )
                for row in request.body.partitions
            ]
            return Answer(ListOffsetsResponse(rows))
        frames: list[bytes] = []
        results = []
        for row in request.body.partitions:
            if trouble is not None and trouble.random() < 0.1:
                error: BrokerError = trouble.choice((NotLeader("moved"), Busy("full")))
                results.append(FetchResult(-1, -1, -1, error.info()))
            elif self.led[row.partition][-1][0] != request.broker_id:
                info = self.refusal(row.partition, request.broker_id, trouble)
                results.append(FetchResult(-1, -1, -1, info))
            else:
                left = request.body.max_bytes - sum(map(len, frames))
                results.append(self.fetch(row, frames, left))
        return Answer(FetchResponse(results), frames)


def topic_metadata(partitions: int, topic: str = "t", uuid: bytes = UUID) -> TopicMetadata:
    """Partitions are led by brokers 0 and 1 in turn."""
    rows = [PartitionMetadata(number, number % 2, 1, [number % 2]) for number in range(partitions)]
    return TopicMetadata(topic, uuid, rows)


def metadata_of(partitions: int) -> MetadataCache:
    cache = MetadataCache()
    cache.apply(MetadataResponse("c", 0, [], [topic_metadata(partitions)]))
    return cache


class FetchWorld:
    """A fetcher and its leader, step by step; partitions of `t` are told by number."""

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
        self.hand_out = HandOut(self.fetcher, contextlib.nullcontext(), key, value)
        self.now_ms = 0

    def assign(self, *numbers: int, target_ms: int = EARLIEST) -> None:
        self.fetcher.assign([TopicPartition("t", number) for number in numbers], target_ms)

    def slot(self, number: int = 0) -> Slot:
        return self.fetcher.slots[TopicPartition("t", number)]

    def ask(self) -> list[Outgoing]:
        """What is due, after the longest pause."""
        self.now_ms += 2_000
        return self.fetcher.turn(self.now_ms, self.metadata)

    def one(self) -> Outgoing:
        (request,) = self.ask()
        return request

    def reply(self, request: Outgoing, answer: Answer | None = None) -> None:
        """None: what a kind leader says."""
        self.fetcher.on_answer(request, answer or self.leader.answer(request), self.now_ms)

    def refuse(self, request: Outgoing, error: RinglogError) -> None:
        self.reply(request, Answer(error=error))

    def go_on(self, rounds: int = 2) -> None:
        """Ask and be answered; two rounds find a position and fetch from it."""
        for _ in range(rounds):
            for request in self.ask():
                self.reply(request)

    def take(self, most: int = 1_000) -> list[Record]:
        records: list[Record] = []
        assert self.hand_out.take(most, records.extend) == len(records)
        return records

    def offsets(self, most: int = 1_000) -> list[int]:
        return [record.offset for record in self.take(most)]


def fetched(*results: FetchResult, frames: Sequence[bytes] = ()) -> Answer:
    return Answer(FetchResponse(list(results)), list(frames), address="b:1")


def ready(records: int = 10, **settings: str) -> FetchWorld:
    """One partition with a batch of so many records, its position found."""
    world = FetchWorld(1, **settings)  # type: ignore[arg-type]  # by name
    world.leader.append(0, records)
    world.assign(0)
    world.go_on(1)
    return world


def with_topic(uuid: bytes, partitions: int = 1) -> MetadataResponse:
    return MetadataResponse("c", 0, [], [topic_metadata(partitions, uuid=uuid)])
