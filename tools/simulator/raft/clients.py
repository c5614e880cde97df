"""The simulated clients of one partition in the Raft simulator.

Clients produce, read, look up timestamps, delete records and request leadership confirmations. They
usually pick the current leader, but sometimes a random replica. Requests and responses may be lost.

An idempotent producer has one request in flight, and retries it with the same sequence numbers
until it is acked. A non-idempotent producer sends each value once. A producer ignores responses to
all but its latest attempt, although an earlier attempt may still reach a replica much later.
"""

import random
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Protocol

from ringlog.broker.runtime.error_codes import DAMAGE, broker_error
from ringlog.client.errors import BrokerError, NotLeader
from ringlog.storage.errors import OffsetOutOfRange, StorageError
from ringlog.storage.records.batch import iter_batches
from ringlog.storage.records.codec import decode_records, encode_batch
from ringlog.storage.types import Offset, Position
from ringlog.tools.simulator.clock import EPOCH_MS
from ringlog.tools.simulator.raft.client_history import ClientHistory
from ringlog.tools.simulator.raft.invariants import RaftChecker
from ringlog.tools.simulator.raft.replica import Replica
from ringlog.tools.simulator.scheduler import Scheduler
from ringlog.tools.simulator.violation import Violation

TIMEOUT_MS = 1_500
MAX_BATCHES = 3
LEADER_GUESSED = 0.85

Failed = Callable[[BrokerError], None]


class ClientEnvironment(Protocol):
    """The parts of the simulation that the clients use."""

    scheduler: Scheduler

    def replicas_of(self, number: int) -> list[Replica]:
        """Return all replicas of a partition, including those that are down."""

    def leader_of(self, number: int) -> Replica | None:
        """Return the running leader with the highest term, or None."""

    def maybe_crash_in_disk_call(self, replica: Replica) -> None:
        """Possibly crash the replica's node during one of its next disk calls."""

    def is_lost(self) -> bool:
        """Draw whether the next request or response is lost."""


class CallbackWait:
    """Adapts a callback to the `broker.replicas.partition.Wait` interface."""

    __slots__ = ("on_complete",)

    def __init__(self, ended: Callable[[BrokerError | None], None]) -> None:
        self.on_complete = ended


class Clients:
    """All clients of one partition.

    Attributes:
        told: The results that the clients have received.
        counts: The event counters of the run.
    """

    def __init__(
        self,
        number: int,
        environment: ClientEnvironment,
        checker: RaftChecker,
        rng: random.Random,
        counts: Counter[str],
        *,
        producers: int,
    ) -> None:
        self.number = number
        self.environment = environment
        self.history = ClientHistory()
        self.counts = counts
        self.rng = rng
        self._checker = checker
        self._position = Offset(0)
        self._tickets = 0
        self._pending_confirmations: dict[int, tuple[Replica, object, Position]] = {}
        self._producers = [
            Producer(self, n + 1, is_idempotent=n != 1 or producers == 1) for n in range(producers)
        ]

    # -- workload

    def send(self) -> None:
        """Have a random producer send new records."""
        self.rng.choice(self._producers).send()

    def send_query(self) -> None:
        """Send a random read, leadership confirmation, timestamp lookup or retention check."""
        x = self.rng.random()
        if x < 0.5:
            self.request("read", self._read)
        elif x < 0.75:
            # Include deposed leaders that have not noticed yet.
            leaders = [r for r in self.environment.replicas_of(self.number) if r.claims_leadership]
            self.request("confirm", self.confirm, to=self.rng.choice(leaders) if leaders else None)
        elif x < 0.9:
            self.request("time", self._look_up_timestamp)
        else:
            self.request("retain", lambda r: r.partition.apply_retention(r.node.clock.wall_ms()))

    def confirm_leaders(self) -> None:
        """Request a leadership confirmation from every replica that thinks it is the leader."""
        for replica in self.environment.replicas_of(self.number):
            if replica.claims_leadership:
                self.request("confirm", self.confirm, to=replica)

    def delete(self) -> None:
        """Delete the records below a random offset."""
        self.request("delete", self._delete)

    @property
    def is_done(self) -> bool:
        """Whether no producer has a request in flight."""
        return all(producer.is_done for producer in self._producers)

    def check_confirmations(self) -> None:
        """Check that no running replica still owes a leadership confirmation (HI7)."""
        for replica, partition, _needed in self._pending_confirmations.values():
            if replica.is_up and replica.partition is partition:
                raise Violation("HI7", f"{replica.name} never answered a leadership confirmation")

    def acked(self, base: int, values: list[bytes]) -> None:
        """Record an acked batch, and check that it is committed (HI1)."""
        if base + len(values) > self._checker.end.offset:
            raise Violation("HI1", f"{values} at {base} were acked but are not committed")
        self.history.ok(base, values)

    # -- requests

    def request(
        self,
        kind: str,
        request: Callable[[Replica], None],
        failed: Failed | None = None,
        to: Replica | None = None,
    ) -> None:
        """Send a request to `to`, or to the likely leader. An error response goes to `failed`."""
        to = to or self.environment.leader_of(self.number)
        if to is None or self.rng.random() > LEADER_GUESSED:
            to = self.rng.choice(self.environment.replicas_of(self.number))
        if not self.environment.is_lost():
            arrived = partial(self._arrived, to, kind, request, failed)
            self.environment.scheduler.after_ms(self.rng.randint(1, 10), arrived)

    def _arrived(
        self,
        to: Replica,
        kind: str,
        request: Callable[[Replica], None],
        failed: Failed | None,
    ) -> None:
        def serve() -> None:
            try:
                to.check_is_leader()
                request(to)
            except DAMAGE as error:
                to.damage(error)
            except (BrokerError, StorageError) as error:
                self.counts[f"refused: {type(error).__name__}"] += 1
                if failed is not None:
                    refused = broker_error(error)
                    self.respond(lambda: failed(refused))

        if to.is_up:
            to.node.run(kind, serve, replica=to)
        elif failed is not None:
            failed(NotLeader("the broker is down", hint="try another broker"))

    def respond(self, answered: Callable[[], None]) -> None:
        """Deliver a response after a random delay, unless it is lost."""
        if not self.environment.is_lost():
            self.environment.scheduler.after_ms(self.rng.randint(1, 10), answered)

    # -- reads, confirmations and deletions

    def _read(self, replica: Replica) -> None:
        partition = replica.partition
        try:
            if not partition.readable_from(self._position):
                return
        except OffsetOutOfRange as error:
            if self._position < partition.log.log_start:
                self._position = partition.log.log_start
            else:
                # The replica may be a deposed leader that has not noticed yet.
                self.counts["refused: beyond the end"] += 1
            del error
            return
        plan = partition.log.plan_read(self._position, 600, end=partition.high_watermark)
        result = None if plan is None else plan.run(cached_only=False)
        if result is None:
            return
        for at, header in iter_batches(result.data):
            for record in decode_records(result.data, at, header):
                if record.offset >= self._position:
                    self.history.read(record.offset, record.value or b"")
        self._position = result.next_offset
        self.counts["read"] += 1

    def confirm(self, replica: Replica) -> None:
        """Have a replica confirm its leadership, and check its commit position (HI6)."""
        self._tickets += 1
        ticket, needed = self._tickets, self._checker.end
        self._pending_confirmations[ticket] = (replica, replica.partition, needed)

        def ended(error: BrokerError | None) -> None:
            if self._pending_confirmations.pop(ticket, None) is None:
                raise Violation("HI7", f"{replica.name} answered a confirmation twice")
            self.counts["not sure" if error else "sure"] += 1
            if error is None and replica.driver.committed < needed:
                raise Violation(
                    "HI6",
                    f"{replica.name} confirmed a stale commit position {replica.driver.committed}",
                )

        replica.partition.confirm(CallbackWait(ended))

    def _look_up_timestamp(self, replica: Replica) -> None:
        partition, now_ms = replica.partition, self.environment.scheduler.now_ms
        wanted_ms = EPOCH_MS + self.rng.randint(0, now_ms + 1)
        found = partition.log.offset_for_timestamp(wanted_ms, end=partition.high_watermark)
        if found is not None and not (
            partition.log.log_start <= found[0] < partition.high_watermark and found[1] >= wanted_ms
        ):
            raise Violation("HI4", f"the lookup of timestamp {wanted_ms} wrongly returned {found}")

    def _delete(self, replica: Replica) -> None:
        partition = replica.partition
        low, high = partition.log.log_start, partition.high_watermark
        before = Offset(self.rng.randint(min(low, high), high))

        def ended(error: BrokerError | None) -> None:
            if error is None:
                self.counts["deleted"] += 1
                self.history.deleted(before)

        partition.delete_records(before, CallbackWait(ended))
        self.environment.maybe_crash_in_disk_call(replica)


class Producer:
    """A simulated producer with at most one request in flight."""

    def __init__(self, clients: Clients, number: int, *, is_idempotent: bool) -> None:
        self._clients = clients
        self._number = number
        self._is_idempotent = is_idempotent
        self._sequence = 0
        self._sent = 0
        self._batches: list[tuple[list[bytes], bytes]] = []
        self._attempt = 0

    @property
    def is_done(self) -> bool:
        """Whether all sent batches have been acked or abandoned."""
        return not self._batches

    def send(self) -> None:
        """Send new batches, unless a request is still in flight."""
        if self._batches:
            return
        rng = self._clients.rng
        for _ in range(rng.randint(1, MAX_BATCHES) if self._is_idempotent else 1):
            self._batches.append(self._batch(rng.randint(1, 3)))
        self._send_attempt()

    def _batch(self, count: int) -> tuple[list[bytes], bytes]:
        clients = self._clients
        values = []
        for _ in range(count):
            value = b"%d-%d" % (self._number, self._sent)
            clients.history.sent(self._number, self._sent, value)
            self._sent += 1
            values.append(value)
        stamp_ms = EPOCH_MS + clients.environment.scheduler.now_ms
        if not self._is_idempotent:
            return values, encode_batch(values, timestamps=stamp_ms)
        sequence, self._sequence = self._sequence, self._sequence + count
        return values, encode_batch(
            values, timestamps=stamp_ms, producer_id=self._number, producer_epoch=0,
            base_sequence=sequence,
        )  # fmt: skip

    def _send_attempt(self) -> None:
        """Send the pending batches as a new attempt, and start its timeout."""
        self._attempt += 1
        clients, attempt = self._clients, self._attempt
        batches = [batch for _values, batch in self._batches]
        clients.request(
            "produce",
            lambda replica: self._arrived(replica, attempt, batches),
            lambda error: self._refused(attempt, error),
        )
        clients.environment.scheduler.after_ms(TIMEOUT_MS, lambda: self._unknown(attempt))

    def _arrived(self, replica: Replica, attempt: int, batches: list[bytes]) -> None:
        bases: list[int] = []
        left = len(batches)
        is_over = False

        def ended(error: BrokerError | None) -> None:
            nonlocal left, is_over
            left -= 1
            if is_over or (error is None and left):
                return
            is_over = True
            if error is None:
                self._clients.respond(lambda: self._acked(attempt, bases))
            else:
                self._clients.respond(lambda: self._unknown(attempt))

        for index, batch in enumerate(batches):
            try:
                produced = replica.produce(batch)
            except BrokerError:
                if index:
                    replica.partition.pump()
                raise
            bases.append(produced.base_offset)
            replica.partition.await_commit(produced.end, CallbackWait(ended))
        replica.partition.pump()

    # -- responses

    def _acked(self, attempt: int, bases: list[int]) -> None:
        if attempt != self._attempt or not self._batches:
            return
        for base, (values, _batch) in zip(bases, self._batches, strict=True):
            self._clients.acked(base, values)
        self._clients.counts["acked"] += len(bases)
        self._batches = []

    def _refused(self, attempt: int, error: BrokerError) -> None:
        if attempt != self._attempt or not self._batches:
            return
        if not self._is_idempotent:
            del error
            self._clients.history.failed(self._batches[0][0])
            self._batches = []
            return
        clients = self._clients
        clients.environment.scheduler.after_ms(
            clients.rng.randint(20, 200),
            lambda: self._send_attempt() if attempt == self._attempt else None,
        )

    def _unknown(self, attempt: int) -> None:
        if attempt != self._attempt or not self._batches:
            return
        self._clients.counts["unknown"] += 1
        if self._is_idempotent:
            self._send_attempt()
        else:
            self._batches = []
