"""`AsyncBatchProducer`: records of tasks into acknowledged batches.

Owns the fast path of `send` in a loop, and waiting for room, ends and topics. What a record goes
through is `client.producer.send_path`'s, batches on their way are `producer_core`'s, as for
`BatchProducer`.

Invariants:
    ABP1 `send` gives a delivery or raises; when it raises, a cancellation too, the record was not
         taken. After it was taken `send` waits for nothing.
    ABP2 Every await ends within its deadline; every delivery ends within `delivery_timeout_ms`.
    ABP3 A task that sends without a pause lets the others run once per `BATCHES_A_TURN` batches;
         with large ones after `RECORDS_A_TURN` records, or each. Where it works between its
         records, after `TURN_S`: looked at with each while they are slow, else with each eighth.
    ABP4 Callbacks run in the loop, between two of its rounds.
"""

import asyncio
import contextlib
import os
import sys
import types
import weakref
from collections.abc import Callable, Sequence
from typing import Self

from ringlog.client.aio import shutdown as at_loop_end
from ringlog.client.aio.delivery import AsyncDelivery
from ringlog.client.aio.io_loop import AsyncClient
from ringlog.client.aio.waiting import TURN_S, LoopWaiter, clock_s, ended, released
from ringlog.client.errors import ClientForked, DeadlineExceeded
from ringlog.client.health import Health
from ringlog.client.network import shutdown
from ringlog.client.network.engine import forked_error, monotonic_ms, new_rng, wall_ms
from ringlog.client.producer.accumulator import Record, Topic
from ringlog.client.producer.batch import NO_BATCH
from ringlog.client.producer.buffer_pool import Ticket
from ringlog.client.producer.config import MIB, Acks, Compression, configure
from ringlog.client.producer.delivery import Delivery
from ringlog.client.producer.partitioners import Partitioner, PartitionerName
from ringlog.client.producer.send_path import Intake, closed_error, still_open
from ringlog.client.producer.serializers import HeadersLike, Serializer
from ringlog.client.runtime.arguments import existing_topic, optional_timeout
from ringlog.client.runtime.no_copy import Uncopied

BATCHES_A_TURN = 3
"""So many are opened before the loop has its turn, in which the full ones leave in one request. A
request for each costs client and broker half as much again."""

RECORDS_A_TURN = 4096
"""Bounds how long the others wait: a record takes some 0.3 us."""


class AsyncBatchProducer(Uncopied):
    """Sends records in batches. Belongs to one event loop; usable as a context manager.

    An example::

        async with AsyncBatchProducer("127.0.0.1:5555") as producer:
            delivery = await producer.send("orders", b"value", key=b"k")
            print((await delivery).offset)

    Leave the `async with`, or await `close`: a loop that ends by other means than `asyncio.run`
    loses what is open.
    """

    def __init__(  # noqa: PLR0913 the settings, by keyword
        self,
        bootstrap_servers: str | Sequence[str] | None = None,
        *,
        client_id: str = "ringlog-producer",
        acks: Acks = "all",
        batch_size: int = 1024,
        batch_bytes: int = MIB,
        linger_ms: int = 100,
        compression: Compression | None = None,
        buffer_memory: int = 64 * MIB,
        max_block_ms: int = 60_000,
        delivery_timeout_ms: int = 120_000,
        max_in_flight: int = 16,
        enable_idempotence: bool = True,
        partitioner: PartitionerName | Partitioner = "crc32",
        key_serializer: Serializer | None = None,
        value_serializer: Serializer | None = None,
        request_timeout_ms: int = 30_000,
        bootstrap_timeout_ms: int = 10_000,
        connect_timeout_ms: int = 5_000,
        retry_backoff_ms: int = 50,
        retry_backoff_max_ms: int = 1_000,
        metadata_max_age_ms: int = 300_000,
    ) -> None:
        """Nothing is sent before the first record. The settings are those of `BatchProducer`.

        Raises:
            InvalidArgument: an address or a setting that no producer can use.
        """
        config, connections = configure(locals())
        self._client = AsyncClient(connections)
        intake = Intake(
            self._client,
            config,
            # Jitter and choice of partitions: nothing secret depends on it.
            rng=new_rng(),
            wall_ms=wall_ms,
            partitioner=partitioner,
            key_serializer=key_serializer,
            value_serializer=value_serializer,
        )
        self._assemble(intake, batch_size)

    def _assemble(self, intake: Intake, batch_size: int) -> None:
        self._intake = intake
        self._agent, self._accumulator = intake.agent, intake.accumulator
        # Of the fast path: one attribute each.
        self._sticky = self._accumulator.sticky
        self._plain_type: type | None = intake.plain_type
        self._turn_s = 0.0
        """When to look whether the others have to run."""
        self._sender: Callable[[], object] = lambda: None
        """Gives the task that sent at the last look."""
        self._batches_a_turn = max(1, min(BATCHES_A_TURN, RECORDS_A_TURN // batch_size))
        self._opened = 0
        """Batches that one task has opened in a row since the others were last let run."""
        self._opener: Callable[[], object] = lambda: None
        """Gives it: the task itself would keep its result alive, and a later one gets its `id`."""
        self._have_waited: weakref.WeakSet[asyncio.Task[object]] = weakref.WeakSet()
        """Tasks that were in the line for room: one that comes again sends in a loop."""
        self._closed = False
        self._client.attach(self._agent)
        batches = self._client.open_work = self._accumulator.live
        self._client.open_records = lambda: sum(one.taken() for one in batches if not one.done)
        at_loop_end.enlist(self, at_loop_end.producers, self._client)
        self._client.begin_anew = intake.outlook.begin_anew

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if is_finalizing():
            return  # modules may be emptied by now
        if not getattr(self, "_closed", True):
            at_loop_end.abandoned(self, at_loop_end.producers, self._client, self.flush)

    def __repr__(self) -> str:
        state = "closed" if self._closed else f"{len(self._accumulator.live)} open batches"
        return f"<AsyncBatchProducer of {', '.join(self._client.config.bootstrap)}: {state}>"

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: types.TracebackType | None,
    ) -> None:
        timeout = shutdown.timeout_of_with(error)
        try:
            if not shutdown.is_cancellation(error):
                # Not in `close`, where a cancellation would give up what is open.
                with contextlib.suppress(DeadlineExceeded, ClientForked):
                    await self.flush(timeout)
                with shutdown.yielding_to(error, self):
                    await self.close(None if timeout is None else 0)
        finally:
            if not self._closed:  # cancelled, in the block or just now
                self._accumulator.refuse(closed_error())
                leaving = at_loop_end.leave(self, self.flush)
                await asyncio.wait([leaving], timeout=shutdown.CANCELLED_S)

    # -- sending ------------------------------------------------------------------------------

    async def send(
        self,
        topic: str,
        value: object,
        key: object = None,
        headers: HeadersLike | None = None,
        partition: int | None = None,
        timestamp_ms: int | None = None,
    ) -> AsyncDelivery:
        """Take one record; waits only for room, and for the first word on its topic.

        Calls that are each a task, as in `asyncio.gather`, keep the order in which they began, also
        while they wait for room; one that waits for word on its topic may be passed by one that
        begins later. A task that sends several records keeps their order, not that among tasks.

        Args:
            topic: its name.
            value: bytes, text (UTF-8), None (a tombstone), or what `value_serializer` takes.
            key: the same with `key_serializer`; equal keys go to the same partition.
            headers: mapping, or (name, value) pairs.
            partition: None: chosen by the key, without one by the batch.
            timestamp_ms: milliseconds since 1970; None: when the batch leaves, which is at most
                `linger_ms` later unless deliveries are held up. Over an hour ahead of the broker's
                clock, the delivery of this record alone ends with `InvalidTimestamp`.

        Raises:
            UnknownTopic, UnknownPartition, RecordTooLarge, InvalidArgument, SerializationFailed,
            BufferFull (no room within `max_block_ms`), NoBrokerReachable or DeadlineExceeded (no
            broker told of the topic within it; the look-up goes on), ClientClosed, ClientForked.
            The record was not taken; nor was it when the call is cancelled.
        """
        # Arguments by keyword alone would cost every call 40 ns more, a sixth of it.
        if (
            key is None
            and headers is None
            and partition is None
            and timestamp_ms is None
            and type(value) is self._plain_type
        ):
            # `batch` says how a slot is taken and written; no thread comes in between here.
            try:
                batch = self._sticky[topic]
            except (KeyError, TypeError):
                batch = NO_BATCH  # no send in here: this would be the context of what it raises
            if len(value) <= batch.slot_bytes:  # type: ignore[arg-type]  # it is bytes
                for index in batch.slots:
                    batch.values[index] = value  # type: ignore[call-overload]  # it is bytes
                    if not index & 7 and clock_s() >= self._turn_s:
                        self._plain_type = None  # the next takes the way on which it may wait
                    return AsyncDelivery(batch, index)
        return await self._send(topic, value, key, headers, partition, timestamp_ms)

    async def _send(
        self,
        topic: str,
        value: object,
        key: object,
        headers: HeadersLike | None,
        partition: int | None,
        timestamp_ms: int | None,
    ) -> AsyncDelivery:
        intake = self._intake
        self._client.check_loop()
        if clock_s() >= self._turn_s:
            await self._take_turns()
        else:
            self._plain_type = intake.plain_type  # records come quickly again
        record = intake.take(topic, value, key, headers, partition, timestamp_ms)
        if isinstance(record, Delivery):
            return AsyncDelivery(record.batch, record.index)
        # Another task has just had its turn, and would only be overtaken by those begun behind it.
        if self._opened >= self._batches_a_turn and self._opener() is asyncio.current_task():
            self._opened = 0
            self._turn_s = await self._client.let_others_run()
        place = intake.known(topic, record, partition)
        place = place or await self._look_up(topic, record, partition)
        chosen = intake.place(place, record, partition)
        delivery = self._accumulator.offer(place, chosen, record)
        if delivery is None:
            delivery = await self._send_with_room(place, chosen, record)
        if delivery.index == 0 and (task := asyncio.current_task()) is not None:
            # Its first record opened a batch.
            self._opened = self._opened + 1 if self._opener() is task else 1
            self._opener = weakref.ref(task)
        return AsyncDelivery(delivery.batch, delivery.index)

    async def _take_turns(self) -> None:
        """ABP3. Not at the first record of a task: that would be overtaken by later tasks."""
        self._plain_type, self._turn_s = None, clock_s() + TURN_S
        if (task := asyncio.current_task()) is self._sender():
            self._turn_s = await self._client.let_others_run()
        elif task is not None:
            self._sender = weakref.ref(task)

    async def _send_with_room(self, place: Topic, partition: int, record: Record) -> Delivery:
        until_ms = monotonic_ms() + self._intake.max_block_ms
        accumulator, waiter, task = self._accumulator, LoopWaiter(), asyncio.current_task()
        ticket = Ticket(waiter, keeps_order=task not in self._have_waited)
        if task is not None:
            self._have_waited.add(task)
        try:
            while (delivery := accumulator.offer(place, partition, record, ticket)) is None:
                await released(waiter, (until_ms - monotonic_ms()) / 1000)
                if ticket not in accumulator.room.granted:
                    break
                ticket.waiter = waiter = LoopWaiter()
        finally:
            accumulator.leave(ticket)
        if delivery is None:
            raise accumulator.full_error()
        return delivery

    async def _look_up(self, name: str, record: Record, partition: int | None) -> Topic:
        existing_topic(name)
        if self._accumulator.refusal is not None:
            raise closed_error()
        intake = self._intake
        until_ms = monotonic_ms() + intake.max_block_ms
        look, is_own = intake.looks.join(name)
        await ended(look, intake.max_block_ms / 1000)
        if not (is_own or look.is_final):
            if place := intake.known(name, record, partition):
                return place
            look, _ = intake.looks.join(name)
            await ended(look, (until_ms - monotonic_ms()) / 1000)
        return intake.looks.topic_of(look)

    def health(self) -> Health:
        """Whether records get through, since when not, why, and what to do. Never waits.

        After a delivery that failed it says so until another one gets through, or for a minute.
        A broker that has no room is `stuck`, though records are sent again and go through once it
        has. Whatever else is tried again is `waiting`, also a broker that is away: alert on its
        `since_ms`, too.
        """
        return self._intake.outlook.health()

    # -- waiting and ending -------------------------------------------------------------------

    async def flush(self, timeout: float | None = None) -> None:
        """Send everything at once and wait until every delivery has ended, well or not.

        Their callbacks have run by then. With `acks=0` too a delivery ends well once the leader
        has taken its record.

        Args:
            timeout: seconds; None: as long as deliveries take (`delivery_timeout_ms`).

        Raises:
            DeadlineExceeded: some are still open; the text has their number.
            ClientForked: it is the parent's.
        """
        timeout = optional_timeout(timeout)
        if self._client.forked:
            raise forked_error()
        batches = list(self._accumulator.live)
        if not batches:
            return
        self._client.check_loop()
        self._agent.hurry_all()
        until_ms = None if timeout is None else monotonic_ms() + int(timeout * 1000)
        for batch in batches:
            left_s = None if until_ms is None else max(0, until_ms - monotonic_ms()) / 1000
            if not await ended(batch, left_s):
                raise still_open(sum(one.taken() for one in batches if not one.done), timeout)

    async def close(self, timeout: float | None = None) -> None:
        """Take no more records, flush, and give everything back. Idempotent.

        While another task closes it, this waits as `flush` does. A close that is cancelled counts
        as one whose time is up; an `async with` that is cancelled goes on in the background.

        Args:
            timeout: seconds; None: as long as deliveries take (`delivery_timeout_ms`).

        Raises:
            DeadlineExceeded: some were still open and were given up; each of them has its error,
                DeliveryUnknown where it may be stored.
        """
        timeout = optional_timeout(timeout)
        if self._closed:
            with contextlib.suppress(ClientForked):
                await self.flush(timeout)
            return
        self._closed = True
        self._accumulator.refuse(closed_error())
        try:
            await self.flush(timeout)
        except ClientForked:
            return
        except DeadlineExceeded as error:
            # The end of the client, below, ends them.
            raise DeadlineExceeded(error.cause, hint="they were given up") from error
        finally:
            await self._client.close()

    def on_forked(self) -> None:
        """In the child of a fork: refuse, unless nothing was started yet."""
        if self._client.forked:
            self._agent.forked = True
            self._accumulator.forked(forked_error())


def _after_fork_in_child() -> None:
    for producer in list(at_loop_end.producers):
        if isinstance(producer, AsyncBatchProducer):
            producer.on_forked()


# Behind that of `client.aio.io_loop`, which marks the client as forked.
os.register_at_fork(after_in_child=_after_fork_in_child)
