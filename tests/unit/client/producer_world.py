"""Test harness that runs the producer core against fake brokers and a manual clock."""

import random

from ringlog.client.errors import BrokerError, NoBrokerReachable, RinglogError
from ringlog.client.network.requests import ANY_BROKER, Request, Response
from ringlog.client.network.routing.metadata import MetadataCache
from ringlog.client.producer.batching.batch import Batch
from ringlog.client.producer.config import ProducerConfig
from ringlog.client.producer.sending.effects import (
    Completed,
    Encoded,
    Produce,
    WantMetadata,
    WantProducerId,
    Withdraw,
)
from ringlog.client.producer.sending.sender import Sender
from ringlog.client.protocol.messages import (
    BrokerEndpoint,
    InitProducerIdRequest,
    MetadataResponse,
    PartitionMetadata,
    ProduceResponse,
    ProduceResult,
    TopicMetadata,
)
from ringlog.client.runtime.backoff import Backoff
from ringlog.storage.records.batch import BatchHeader, check_batch

LOST = NoBrokerReachable("the connection was closed")


class World:
    """A producer core with topic `t`, whose two partitions are led by broker 1."""

    def __init__(self, **settings: object) -> None:
        self.now_ms = 0
        self.wall_ms = 1_000_000
        self.metadata = MetadataCache()
        self.sent: list[Produce] = []
        self.ended: list[Completed] = []
        self.closed: list[Encoded] = []
        self.withdrawn: list[Request] = []
        self.wants_metadata = 0
        self.asked_about: set[str] = set()
        self.wants_id = 0
        self.lead(1, 1)
        values = {"batch_size": 4, "delivery_timeout_ms": 10_000, "linger_ms": 100, **settings}
        self.core = Sender(
            ProducerConfig(**values),  # type: ignore[arg-type]  # kwargs
            self.metadata,
            random.Random(3),
            backoff=Backoff(50, 1000),
            request_timeout_ms=1_000,
        )

    def lead(
        self,
        *leaders: int,
        epoch: int = 1,
        error: BrokerError | None = None,
        because: BrokerError | None = None,
        uuid: bytes = b"u" * 16,
        name: str = "t",
        limit_bytes: int = 0,
    ) -> None:
        """Set partition leaders. `error` is for the topic, `because` for leaderless partitions."""
        why = None if because is None else because.info()
        rows = [
            PartitionMetadata(p, leader, epoch, [1, 2], why if leader < 0 else None)
            for p, leader in enumerate(leaders)
        ]
        topic = TopicMetadata(
            name, uuid, rows, None if error is None else error.info(), "", limit_bytes
        )
        brokers = [BrokerEndpoint(1, "a:1"), BrokerEndpoint(2, "b:2")]
        self.metadata.apply(MetadataResponse("c", 1, brokers, [topic]))

    def open(self, *values: bytes, partition: int = 0, topic: str = "t") -> Batch:
        batch = Batch(topic, partition, 4, self.now_ms)
        batch.deadline_ms = self.now_ms + 10_000
        for value in values or (b"x",):
            batch.values[next(batch.slots)] = value
        self.core.on_opened(batch, self.now_ms)
        self.turn()
        return batch

    def turn(self) -> None:
        due_ms = self.core.next_deadline_ms()
        if due_ms is not None and due_ms <= self.now_ms:
            self.core.on_deadline(self.now_ms)
        self.core.run_once(self.now_ms, self.wall_ms)
        for effect in self.core.take_effects():
            match effect:
                case Produce():
                    carrier = Request(
                        ANY_BROKER,
                        InitProducerIdRequest(),
                        timeout_ms=1,
                        on_done=lambda _a, _n: None,
                    )
                    carrier.sent = True
                    for batch in effect.batches:
                        batch.request = carrier
                    self.sent.append(effect)
                case Completed():
                    self.ended.append(effect)
                    effect.batch.finish(effect.base_offset, effect.error)
                case Encoded():
                    self.closed.append(effect)
                case WantProducerId():
                    self.wants_id += 1
                case Withdraw(carrier):
                    self.withdrawn.append(carrier)
                case WantMetadata(topics):
                    self.asked_about.update(topics)
                    self.wants_metadata += 1

    def give_id(self, number: int = 7) -> None:
        self.core.on_producer_id(number, 0)
        self.turn()

    def wait(self, ms: int) -> None:
        until_ms = self.now_ms + ms
        while (due_ms := self.core.next_deadline_ms()) is not None and due_ms <= until_ms:
            self.now_ms = max(self.now_ms, due_ms)
            self.turn()
        self.now_ms = until_ms
        self.turn()

    def take(self) -> Produce:
        assert len(self.sent) == 1, f"{len(self.sent)} requests"
        return self.sent.pop()

    def answer(self, produce: Produce, *results: int | RinglogError) -> None:
        rows = [
            ProduceResult(one, 0) if isinstance(one, int) else ProduceResult(-1, 0, info(one))
            for one in results
        ]
        self.core.on_produced(produce, Response(ProduceResponse(rows)), self.now_ms)
        self.turn()

    def fail(self, produce: Produce, error: RinglogError, *, sent: bool = True) -> None:
        self.core.on_produced(produce, Response(error=error, sent=sent, lost=sent), self.now_ms)
        self.turn()

    def ack_first_batch(self) -> None:
        """Get a first batch acknowledged, after which several batches may be in flight."""
        self.open()
        self.give_id()
        self.answer(self.take(), 0)
        self.ended.clear()

    def error_of(self, batch: Batch) -> RinglogError | None:
        assert batch.done, "the batch is still pending"
        return batch.error


def info(error: RinglogError):
    assert isinstance(error, BrokerError)
    return error.info()


def header(batch: Batch) -> BatchHeader:
    return check_batch(batch.payload, max_bytes=1 << 20)
