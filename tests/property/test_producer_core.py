"""The producer core against faulty brokers and a faulty network.

The modelled brokers use the real producer table. The faults are:

- Requests and responses are delayed or lost, and a request can be processed after the producer has
  given up on it.
- Each partition's leader moves independently between three brokers. A non-leader redirects to the
  current leader, a former leader, a random broker or none. Metadata may be stale.
- A response can be held back while later requests are answered.

A partition remembers only as many batches as may be in flight, and must never forget one that is
retried. After all delayed requests have arrived, the tests check that:

- every batch completed exactly once;
- acknowledged records are at their reported offsets, and failed records are not stored;
- each partition has its records in send order, without duplicates.
"""

import random
from dataclasses import dataclass, field

from hypothesis import example, given
from hypothesis import strategies as st

from ringlog.client.errors import (
    BatchTooLarge,
    Busy,
    DeadlineExceeded,
    DeliveryUnknown,
    ErrorInfo,
    LeaderNotAvailable,
    NoBrokerReachable,
    NotLeader,
    OutOfOrderSequence,
    RequestTimedOut,
    RinglogError,
    StorageFailed,
)
from ringlog.client.errors import ProducerFenced as FencedAnswer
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
from ringlog.storage.errors import ProducerFenced, SequenceError
from ringlog.storage.records.batch import check_batch
from ringlog.storage.records.codec import decode_records
from ringlog.storage.state.producer_state import ProducerTable
from ringlog.storage.types import Offset

TOPIC = "t"
PARTITIONS = 2
BROKERS = {1: "a:1", 2: "b:2", 3: "c:3"}
CAPACITY = 3
IN_FLIGHT = 4
"""The in-flight batch limit per partition, and the batches a partition remembers per producer."""
DELIVERY_TIMEOUT_MS = 3_000
REQUEST_TIMEOUT_MS = 400


class Partition:
    """An in-memory log that checks sequence numbers like a real broker."""

    def __init__(self) -> None:
        self.table = ProducerTable(remembered=IN_FLIGHT)
        self.values: list[bytes] = []

    def append(self, payload: bytes, most_records: int) -> ProduceResult:
        header = check_batch(payload, max_bytes=1 << 20)
        if header.record_count > most_records:
            return _refused(BatchTooLarge("too many records").info())
        try:
            original = self.table.check(header)
        except ProducerFenced as error:
            return _refused(FencedAnswer(str(error)).info())
        except SequenceError as error:
            return _refused(OutOfOrderSequence(str(error)).info())
        if original is not None:
            return ProduceResult(original, 0)
        base = Offset(len(self.values))
        self.table.note(header, base)
        self.values += [record.value or b"" for record in decode_records(payload)]
        return ProduceResult(base, 0)


def _refused(info: ErrorInfo) -> ProduceResult:
    return ProduceResult(-1, 0, info)


@dataclass(eq=False)
class InFlightRequest:
    """A produce request in flight."""

    produce: Produce
    frames: list[bytes]
    carrier: Request
    late_ms: int
    answer: Response | None = None
    """The response, while the broker holds it back."""


@dataclass
class World:
    """The producer core with modelled brokers, a network and a clock."""

    idempotent: bool = True
    now_ms: int = 1_000
    is_fault_free: bool = False
    most_records: int = CAPACITY
    flights: list[InFlightRequest] = field(default_factory=list)
    held: list[InFlightRequest] = field(default_factory=list)
    """Requests that were processed and whose responses are held back."""
    abandoned: list[InFlightRequest] = field(default_factory=list)
    ended: dict[Batch, Completed] = field(default_factory=dict)
    given: dict[Batch, list[bytes]] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.rng = random.Random(7)
        self.metadata = MetadataCache()
        self.partitions = [Partition() for _ in range(PARTITIONS)]
        self.led = [[(1, 1)] for _ in range(PARTITIONS)]
        """Each partition's history of (leader, epoch), with the current leader last."""
        self.open: dict[int, Batch] = {}
        self.count = 0
        self.ids = 0
        self.want_id = False
        self.want_metadata = True
        config = ProducerConfig(
            batch_size=CAPACITY,
            delivery_timeout_ms=DELIVERY_TIMEOUT_MS,
            max_in_flight=IN_FLIGHT,
            enable_idempotence=self.idempotent,
        )
        self.core = Sender(
            config,
            self.metadata,
            self.rng,
            backoff=Backoff(10, 80),
            request_timeout_ms=REQUEST_TIMEOUT_MS,
        )

    # -- Application -----------------------------------------------------------------------------

    def send(self, partition: int) -> None:
        self.count += 1
        value = b"%06d" % self.count
        batch = self.open.get(partition)
        if batch is None or batch.closed or batch.claimed() == CAPACITY:
            batch = self.open[partition] = Batch(TOPIC, partition, CAPACITY, self.now_ms)
            batch.deadline_ms = self.now_ms + DELIVERY_TIMEOUT_MS
            self.given[batch] = [value]
            batch.values[next(batch.slots)] = value
            self.core.on_opened(batch, self.now_ms)
        else:
            self.given[batch].append(value)
            batch.values[next(batch.slots)] = value

    # -- Driver ----------------------------------------------------------------------------------

    def settle(self) -> None:
        due_ms = self.core.next_deadline_ms()
        if due_ms is not None and due_ms <= self.now_ms:
            self.core.on_deadline(self.now_ms)
        self.core.run_once(self.now_ms, 1_700_000_000_000 + self.now_ms)
        for effect in self.core.take_effects():
            match effect:
                case Produce():
                    self._launch(effect)
                case WantProducerId():
                    self.want_id = True
                case WantMetadata():
                    self.want_metadata = True
                case Encoded():
                    pass
                case Withdraw():
                    raise AssertionError("there is no other leader to go to")
                case Completed(batch, base_offset, error):
                    assert batch not in self.ended, "ended twice"
                    self.ended[batch] = effect
                    batch.finish(base_offset, error)

    def _launch(self, produce: Produce) -> None:
        carrier = Request(
            ANY_BROKER, InitProducerIdRequest(), timeout_ms=1, on_done=lambda _a, _n: None
        )
        carrier.sent = True
        for batch in produce.batches:
            batch.request = carrier
        frames = [batch.payload for batch in produce.batches]
        self.flights.append(
            InFlightRequest(produce, frames, carrier, self.now_ms + produce.timeout_ms)
        )

    def answer_lookups(self) -> None:
        if self.want_id:
            self.want_id = False
            self.ids += 1
            self.core.on_producer_id(self.ids, 0)
        if self.want_metadata:
            self.want_metadata = False
            rows = [self._row(partition) for partition in range(PARTITIONS)]
            brokers = [BrokerEndpoint(*broker) for broker in BROKERS.items()]
            topic = TopicMetadata(TOPIC, b"u" * 16, rows)
            self.metadata.apply(MetadataResponse("c", 1, brokers, [topic]))
            self.core.on_metadata(self.now_ms)

    def _row(self, partition: int) -> PartitionMetadata:
        """Return the partition's metadata, which may be stale or have no leader."""
        leader, epoch = self.led[partition][-1]
        if not self.is_fault_free and self.rng.random() < 0.3:
            leader, epoch = self.rng.choice(self.led[partition])
        if not self.is_fault_free and self.rng.random() < 0.2:
            gone = LeaderNotAvailable("its leader is away").info()
            return PartitionMetadata(partition, -1, epoch, [1, 2, 3], gone)
        return PartitionMetadata(partition, leader, epoch, [1, 2, 3])

    # -- Network and brokers ---------------------------------------------------------------------

    def move(self, partition: int, leader: int) -> None:
        self.led[partition].append((leader, self.led[partition][-1][1] + 1))

    def process(self, flight: InFlightRequest) -> Response:
        return Response(ProduceResponse(self._append(flight, len(flight.frames))))

    def deliver_response(self, flight: InFlightRequest, answer: Response) -> None:
        """Deliver a response, asserting that the broker has not forgotten a pending batch."""
        results = answer.body.results if isinstance(answer.body, ProduceResponse) else []
        for batch, result in zip(flight.produce.batches, results, strict=False):
            if result.error is not None and result.error.code == OutOfOrderSequence.error_code:
                stored = set(self.partitions[batch.partition].values)
                is_forgotten = self.idempotent and not stored.isdisjoint(_values(flight, batch))
                assert batch.done or not is_forgotten, "stored, and forgotten before it was settled"
        self.core.on_produced(flight.produce, answer, self.now_ms)

    def _append(
        self, flight: InFlightRequest, count: int, *, first: int = 0
    ) -> list[ProduceResult]:
        rows = flight.produce.body.partitions[first:count]
        return [
            self.partitions[row.partition].append(frame, self.most_records)
            if self.led[row.partition][-1][0] == flight.produce.broker_id
            else _refused(self._not_leader(row.partition))
            for row, frame in zip(rows, flight.frames[first:count], strict=True)
        ]

    def _not_leader(self, partition: int) -> ErrorInfo:
        leader, epoch = self.led[partition][-1]
        match 0 if self.is_fault_free else self.rng.randrange(6):
            case 3:
                leader, epoch = self.rng.choice(self.led[partition])
            case 4:
                leader = self.rng.choice(list(BROKERS))
            case 5:
                return NotLeader("it is not me").info()
            case _:
                pass
        error = NotLeader(
            "ask the other one", broker_id=leader, endpoint=BROKERS[leader], leader_epoch=epoch
        )
        return error.info()

    def arrive(self, how: int) -> None:
        """Deliver the oldest request in flight, with the fault selected by `how`."""
        if not self.flights:
            return
        flight = self.flights.pop(0)
        answer = self._respond_with_fault(flight, how)
        if how == 8:  # processed now, answered later
            flight.answer = answer
            self.held.append(flight)
        else:
            self.deliver_response(flight, answer)

    def release(self, number: int) -> None:
        """Deliver one of the held responses, not necessarily the oldest."""
        if self.held:
            flight = self.held.pop(number % len(self.held))
            assert flight.answer is not None
            self.deliver_response(flight, flight.answer)

    def _respond_with_fault(self, flight: InFlightRequest, how: int) -> Response:
        lost = NoBrokerReachable("the connection was closed")
        match how:
            case 0:  # the request is lost
                return Response(error=lost, lost=True)
            case 1:  # the response is lost
                self.process(flight)
                return Response(error=lost, lost=True)
            case 2:  # reported as lost now, processed later
                self.abandoned.append(flight)
                return Response(error=lost, lost=True)
            case 3:  # never sent
                return Response(error=lost, sent=False)
            case 4:
                return Response(error=Busy("too much in flight"))
            case 5:  # the outcome is unknown
                if self.rng.random() < 0.5:
                    self.process(flight)
                info = self.rng.choice([RequestTimedOut("slow"), StorageFailed("broken")]).info()
                return Response(ProduceResponse([_refused(info) for _ in flight.frames]))
            case 6:  # the second half of the batches is rejected
                results = self._append(flight, len(flight.frames) // 2)
                full = _refused(Busy("full").info())
                results += [full] * (len(flight.frames) - len(results))
                return Response(ProduceResponse(results))
            case 7:  # the first batch is rejected
                results = [_refused(Busy("full").info())]
                results += self._append(flight, len(flight.frames), first=1)
                return Response(ProduceResponse(results))
            case _:
                return self.process(flight)

    def process_abandoned(self) -> None:
        """Process a request that the producer has already given up on."""
        if self.abandoned:
            self.process(self.abandoned.pop(self.rng.randrange(len(self.abandoned))))

    def expire_flights(self) -> None:
        late = [one for one in self.flights + self.held if one.late_ms <= self.now_ms]
        for flight in late:
            if flight in self.held:
                self.held.remove(flight)
            else:
                self.flights.remove(flight)
                self.abandoned.append(flight)
            error = DeadlineExceeded("no response")
            self.core.on_produced(flight.produce, Response(error=error, lost=True), self.now_ms)

    def step(self, op: str, number: int) -> None:
        match op:
            case "send":
                self.send(number % PARTITIONS)
            case "wait":
                self.now_ms += (1, 20, 120, 500, 3_100)[number % 5]
            case "arrive":
                self.arrive(number)
            case "release":
                self.release(number)
            case "haunt":
                self.process_abandoned()
            case "move":
                self.move(number % PARTITIONS, 1 + number // PARTITIONS % len(BROKERS))
            case "narrow":
                self.most_records = 1 + number % CAPACITY
            case _:
                self.answer_lookups()
        self.expire_flights()
        self.settle()

    def finish(self) -> None:
        """Stop all faults, let the producer finish, and then deliver the delayed requests."""
        self.most_records = CAPACITY
        self.is_fault_free = True
        for _ in range(400):
            self.answer_lookups()
            self.settle()
            while self.flights:
                self.arrive(9)
                self.settle()
            if len(self.ended) >= len(self.given) and not any(True for _ in self.core.unfinished):
                break
            self.now_ms += 50
            self.expire_flights()
        while self.abandoned:
            self.process_abandoned()


def _values(flight: InFlightRequest, batch: Batch) -> set[bytes]:
    frame = flight.frames[flight.produce.batches.index(batch)]
    return {record.value or b"" for record in decode_records(frame)}


def check(world: World) -> None:
    stored = [partition.values for partition in world.partitions]
    for batch, values in world.given.items():
        assert batch.done, "a batch never ended"
        for index, value in enumerate(values):
            log = stored[batch.partition]
            error: RinglogError | None = batch.error_of(index)
            if error is None:
                assert log[batch.offset_of(index)] == value, "not at the acknowledged offset"
            elif not isinstance(error, DeliveryUnknown):
                assert value not in log, f"stored, but reported as {error!r}"
    if world.idempotent:
        for log in stored:
            assert len(set(log)) == len(log), "stored twice"
            assert log == sorted(log), "out of order"


OPS = st.tuples(
    st.sampled_from(
        ["send", "send", "send", "send", "arrive", "arrive", "wait", "haunt", "move", "narrow"]
        + ["wishes", "wishes", "release"]
    ),
    st.integers(0, 11),
)


@given(st.lists(OPS, max_size=120))
# The producer's very first batch is rejected, so the log does not know the producer yet.
@example([("send", 0)] * 9 + [("wishes", 0), ("arrive", 7)])
# A response is held and then lost, while more batches follow than the broker remembers.
@example(
    [("send", 0), ("wishes", 0), ("wishes", 0), ("arrive", 9), ("send", 0), ("arrive", 8)]
    + [("send", 0), ("send", 0), ("send", 0), ("send", 0), ("arrive", 9)] * 6
    + [("wait", 3)]
)
def test_no_record_is_lost_duplicated_or_reordered(steps: list[tuple[str, int]]) -> None:
    world = World()
    world.answer_lookups()
    for op, number in steps:
        world.step(op, number)
    world.finish()
    check(world)


@given(st.lists(OPS, max_size=80))
def test_reported_outcomes_are_correct_without_idempotence(steps: list[tuple[str, int]]) -> None:
    world = World(idempotent=False)
    world.answer_lookups()
    for op, number in steps:
        world.step(op, number)
    world.finish()
    check(world)


@given(st.integers(0, 2**32))
def test_guarantees_hold_in_long_runs(seed: int) -> None:
    rng = random.Random(seed)
    world = World()
    world.answer_lookups()
    for _ in range(rng.randrange(12)):
        world.send(0)
    names = ["send"] * 8 + ["arrive"] * 5 + ["wait", "haunt", "move", "narrow", "release"]
    names += ["wishes"] * 3
    for _ in range(rng.randrange(400)):
        # Most steps have no fault, so that several batches succeed between two faults.
        kind = rng.random() < 0.6
        world.step(rng.choice(names), 9 if kind else rng.randrange(12))
    world.finish()
    check(world)
