"""A model of one replicated partition with leader changes, driven by the real producer core.

The leader appends batches, and a prefix of its log is committed. The next leader keeps that prefix
and an arbitrary part of the rest. A batch is acknowledged on commit with acks=all, and on append
with acks=1. The old leader can:

- step down, and respond that the outcome is unknown;
- die without responding;
- hang, and respond late or never;
- not notice that it was replaced, and accept batches that will never be read.

A response can also be held back as if it waited for another partition of its request, while later
requests are answered.

The partition remembers as many batches per producer as a real broker. `World` fails as soon as the
retry of a stored batch is rejected because the batch was forgotten. Call `check` at the end.
"""

import random
from dataclasses import dataclass, field

from ringlog.client.errors import (
    Busy,
    DeliveryUnknown,
    ErrorInfo,
    NoBrokerReachable,
    NotLeader,
    OutOfOrderSequence,
    RequestTimedOut,
)
from ringlog.client.errors import ProducerFenced as FencedAnswer
from ringlog.client.network.requests import ANY_BROKER, Request, Response
from ringlog.client.network.routing.metadata import MetadataCache
from ringlog.client.producer.batching.batch import Batch
from ringlog.client.producer.config import MAX_IN_FLIGHT, Acks, ProducerConfig
from ringlog.client.producer.sending.effects import (
    Completed,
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

CAPACITY = 2
DELIVERY_TIMEOUT_MS = 20_000
REQUEST_TIMEOUT_MS = 6_000
BROKERS = {1: "a:1", 2: "b:2", 3: "c:3"}
LOST = NoBrokerReachable("the connection was closed")
UNKNOWN = RequestTimedOut("leadership was lost; the outcome is unknown").info()


class Log:
    """An in-memory log with a real producer table, which is rebuilt on truncation."""

    def __init__(self, payloads: list[bytes] | None = None) -> None:
        self.payloads: list[bytes] = []
        self.values: list[bytes] = []
        self.table = ProducerTable(remembered=MAX_IN_FLIGHT)
        for payload in payloads or []:
            self.append(payload)

    def append(self, payload: bytes) -> tuple[int, int] | ErrorInfo:
        """Append a batch and return its (base offset, end offset), or the error.

        A duplicate is not appended and gets the offsets of the original.
        """
        header = check_batch(payload, max_bytes=1 << 20)
        try:
            original = self.table.check(header)
        except ProducerFenced as error:
            return FencedAnswer(str(error)).info()
        except SequenceError as error:
            return OutOfOrderSequence(str(error)).info()
        if original is not None:
            return original, original + header.record_count
        base = len(self.values)
        self.table.note(header, Offset(base))
        self.payloads.append(payload)
        self.values += [record.value or b"" for record in decode_records(payload)]
        return base, len(self.values)

    def first(self, count: int) -> Log:
        """Return a new log with only the first `count` batches."""
        return Log(self.payloads[:count])


@dataclass(eq=False)
class InFlightRequest:
    """A produce request that is in transit or awaiting its response."""

    produce: Produce
    frames: list[bytes]
    carrier: Request
    late_ms: int
    log: Log | None = None
    """The log of the leader that appended the request's batches."""
    rows: list[tuple[int, int] | ErrorInfo] = field(default_factory=list)
    is_held: bool = False
    """True if the response waits for another partition."""


class World:
    """The producer core, three modelled brokers and a clock."""

    def __init__(self, acks: Acks = "all", in_flight: int = MAX_IN_FLIGHT) -> None:
        self.rng = random.Random(11)
        self.now_ms = 1_000
        self.acks = acks
        self.is_fault_free = False
        self.log = Log()
        self.committed = 0
        """The number of committed batches."""
        self.stale: dict[int, Log] = {}
        """The logs of replaced leaders that still believe they lead, by broker id."""
        self.leader, self.epoch = 1, 1
        self.metadata = MetadataCache()
        self.flights: list[InFlightRequest] = []
        self.waiting: list[InFlightRequest] = []
        self.abandoned: list[InFlightRequest] = []
        self.ended: dict[Batch, Completed] = {}
        self.given: dict[Batch, list[bytes]] = {}
        self.open: Batch | None = None
        self.count = self.ids = 0
        self.wants_id = False
        self.withdrawn = 0
        config = ProducerConfig(
            acks=acks,
            batch_size=CAPACITY,
            delivery_timeout_ms=DELIVERY_TIMEOUT_MS,
            max_in_flight=in_flight,
            linger_ms=0,
        )
        self.core = Sender(
            config,
            self.metadata,
            self.rng,
            backoff=Backoff(10, 80),
            request_timeout_ms=REQUEST_TIMEOUT_MS,
        )
        self.refresh_metadata()

    # -- Application and driver ------------------------------------------------------------------

    def send(self, records: int) -> None:
        for _ in range(records):
            self.count += 1
            value = b"%06d" % self.count
            batch = self.open
            if batch is None or batch.closed or batch.claimed() == CAPACITY:
                batch = self.open = Batch("t", 0, CAPACITY, self.now_ms)
                batch.deadline_ms = self.now_ms + DELIVERY_TIMEOUT_MS
                self.given[batch] = []
                batch.values[next(batch.slots)] = value
                self.core.on_opened(batch, self.now_ms)
            else:
                batch.values[next(batch.slots)] = value
            self.given[batch].append(value)

    def settle(self) -> None:
        due_ms = self.core.next_deadline_ms()
        if due_ms is not None and due_ms <= self.now_ms:
            self.core.on_deadline(self.now_ms)
        self.core.run_once(self.now_ms, 1_700_000_000_000 + self.now_ms)
        for effect in self.core.take_effects():
            match effect:
                case Produce():
                    self.launch(effect)
                case WantProducerId():
                    self.wants_id = True
                case Withdraw(carrier):
                    self.withdraw(carrier)
                case Completed(batch, base_offset, error):
                    assert batch not in self.ended, "ended twice"
                    self.ended[batch] = effect
                    batch.finish(base_offset, error)
                case WantMetadata(topics):
                    assert topics == ("t",)
                case _:
                    pass

    def launch(self, produce: Produce) -> None:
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

    def withdraw(self, carrier: Request) -> None:
        for place in (self.flights, self.waiting):
            for flight in [one for one in place if one.carrier is carrier]:
                place.remove(flight)
                self.withdrawn += 1
                self.lose(flight)

    def lose(self, flight: InFlightRequest) -> None:
        """Report a request as lost to the producer. A broker may still process it later."""
        if flight.log is None:
            self.abandoned.append(flight)
        self.core.on_produced(flight.produce, Response(error=LOST, lost=True), self.now_ms)

    def refresh_metadata(self) -> None:
        """Give the producer metadata, which may be stale, and a producer id if it needs one."""
        leader, epoch = self.leader, self.epoch
        if not self.is_fault_free and self.rng.random() < 0.3:
            leader, epoch = self.rng.choice([(-1, epoch), (1 + self.epoch % 3, epoch - 1)])
        row = PartitionMetadata(0, leader, epoch, [1, 2, 3])
        brokers = [BrokerEndpoint(*broker) for broker in BROKERS.items()]
        topic = TopicMetadata("t", b"u" * 16, [row])
        self.metadata.apply(MetadataResponse("c", 1, brokers, [topic]))
        self.core.on_metadata(self.now_ms)
        if self.wants_id:
            self.wants_id = False
            self.ids += 1
            self.core.on_producer_id(self.ids, 0)

    # -- Brokers ---------------------------------------------------------------------------------

    def arrive(self, number: int) -> None:
        """Deliver the oldest request. `number` 0 loses it, 1 rejects it, 2 loses the response."""
        if not self.flights:
            return
        flight = self.flights.pop(0)
        if number == 0:
            self.lose(flight)
        elif number == 1:
            busy = [ProduceResult(-1, -1, Busy("full").info())] * len(flight.frames)
            self.answer(flight, busy)
        else:
            self.process(flight)
            if number == 2 and flight in self.waiting:
                # The connection breaks after the broker has appended the batches.
                self.waiting.remove(flight)
                self.lose(flight)

    def process(self, flight: InFlightRequest, *, heard: bool = True) -> None:
        broker = flight.produce.broker_id
        log = self.log if broker == self.leader else self.stale.get(broker)
        if log is None:
            error = NotLeader(
                "not the leader",
                broker_id=self.leader,
                endpoint=BROKERS[self.leader],
                leader_epoch=self.epoch,
            ).info()
            if heard:
                self.answer(flight, [ProduceResult(-1, -1, error)] * len(flight.frames))
            return
        flight.log = log
        flight.rows = [log.append(frame) for frame in flight.frames]
        if heard:
            self.assert_remembered(flight, log)
            self.waiting.append(flight)
            self.answer_waiting()

    def assert_remembered(self, flight: InFlightRequest, log: Log) -> None:
        for batch, frame, row in zip(
            flight.produce.batches, flight.frames, flight.rows, strict=True
        ):
            if isinstance(row, ErrorInfo) and row.code == OutOfOrderSequence.error_code:
                assert batch.done or frame not in log.payloads, "stored, and forgotten"

    def hold(self, number: int) -> None:
        """Hold back the oldest request's response, or release all, depending on `number`."""
        if number % 3 == 0:
            for flight in self.flights + self.waiting:
                flight.is_held = False
        elif self.flights:
            self.flights[0].is_held = True
        self.answer_waiting()

    def answer_waiting(self) -> None:
        """Respond to every request that has nothing left to wait for."""
        committed = len(self.log.first(self.committed).values)
        for flight in list(self.waiting):
            is_done = not flight.is_held and (
                self.acks == 1
                or all(
                    isinstance(row, ErrorInfo) or (flight.log is self.log and row[1] <= committed)
                    for row in flight.rows
                )
            )
            if is_done:
                self.waiting.remove(flight)
                self.answer(flight, [_result(row) for row in flight.rows])

    def answer(self, flight: InFlightRequest, results: list[ProduceResult]) -> None:
        self.core.on_produced(flight.produce, Response(ProduceResponse(results)), self.now_ms)

    def commit(self, number: int) -> None:
        self.committed = min(len(self.log.payloads), self.committed + 1 + number)
        self.answer_waiting()

    def elect(self, number: int) -> None:
        """Elect another leader. `number` selects it and decides how the old leader fails."""
        old, old_log = self.leader, self.log
        self.leader, self.epoch = 1 + (old + number % 2) % 3, self.epoch + 1
        keep = self.committed + self.rng.randint(0, len(old_log.payloads) - self.committed)
        self.log = old_log.first(keep)
        # The new leader's first entry commits everything in its log.
        self.committed = keep
        self.stale.pop(self.leader, None)
        at_old = [one for one in self.waiting if one.log is old_log]
        match number % 3:
            case 0:  # the old leader steps down
                for flight in at_old:
                    self.waiting.remove(flight)
                    self.answer(flight, [_stepped_down(row) for row in flight.rows])
            case 1:  # the old leader dies
                gone = [one for one in self.flights if one.produce.broker_id == old]
                for flight in gone + at_old:
                    (self.flights if flight in self.flights else self.waiting).remove(flight)
                    self.lose(flight)
            case _:  # the old leader believes that it still leads
                self.stale[old] = old_log

    def process_abandoned(self) -> None:
        if self.abandoned:
            flight = self.abandoned.pop(self.rng.randrange(len(self.abandoned)))
            self.process(flight, heard=False)

    def expire(self) -> None:
        for place in (self.flights, self.waiting):
            for flight in [one for one in place if one.late_ms <= self.now_ms]:
                place.remove(flight)
                self.lose(flight)

    def step(self, op: str, number: int) -> None:
        match op:
            case "send":
                self.send(1 + number % 4)
            case "arrive":
                self.arrive(number)
            case "commit":
                self.commit(number % 3)
            case "elect":
                self.elect(number)
            case "hold":
                self.hold(number)
            case "haunt":
                self.process_abandoned()
            case "wait":
                self.now_ms += (5, 50, 300, 1_000, 2_500, 7_000)[number % 6]
            case _:
                self.refresh_metadata()
        self.expire()
        self.settle()

    def finish(self) -> None:
        """Stop all faults, let the producer finish, and then deliver the delayed requests."""
        self.is_fault_free = True
        self.stale.clear()
        for _ in range(600):
            self.refresh_metadata()
            self.settle()
            while self.flights:
                self.arrive(9)
                self.settle()
            self.commit(99)
            self.settle()
            if not any(True for _ in self.core.unfinished):
                break
            self.now_ms += 50
            self.expire()
        while self.abandoned:
            self.process_abandoned()


def _result(row: tuple[int, int] | ErrorInfo) -> ProduceResult:
    return ProduceResult(-1, -1, row) if isinstance(row, ErrorInfo) else ProduceResult(row[0], 0)


def _stepped_down(row: tuple[int, int] | ErrorInfo) -> ProduceResult:
    return ProduceResult(-1, -1, row if isinstance(row, ErrorInfo) else UNKNOWN)


def check(world: World) -> None:
    log = world.log.values
    assert len(set(log)) == len(log), "stored twice"
    assert log == sorted(log), "out of order"
    for batch, values in world.given.items():
        assert batch.done, "a batch never ended"
        for index, value in enumerate(values):
            error = batch.error_of(index)
            if error is None:
                if world.acks == "all":
                    assert log[batch.offset_of(index)] == value, "not at the acknowledged offset"
            elif not isinstance(error, DeliveryUnknown):
                assert value not in log, f"stored, but reported as {error!r}"
