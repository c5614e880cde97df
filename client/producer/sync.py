"""`BatchProducer`: records from any thread into acknowledged batches.

Owns the public shape of sending, the fast path of `send`, blocking, closing and draining at
exit. Decides nothing about batches on their way: `producer_core` does, on the IO thread.

Invariants:
    BP1 `send` returns a `Delivery` or raises; when it raises, the record was not taken.
    BP2 Every call ends within its deadline; every delivery ends within `delivery_timeout_ms`.
    BP3 What was sent before `close` or the end of the program is delivered or reported, as far
        as the timeout allows.
    BP4 Callbacks run on the IO thread under no lock. When `flush` or `close` returns, those of the
        records sent before it have run; what they do to BP2 says `callback_watch`.
"""

import os
import sys
import types
from collections.abc import Callable, Sequence
from typing import Self

from ringlog.client.errors import ClientClosed, ClientForked, DeadlineExceeded, RinglogError
from ringlog.client.health import Health
from ringlog.client.network import shutdown
from ringlog.client.network.engine import new_rng, wall_ms
from ringlog.client.network.io_thread import Client, forked_error, monotonic_ms
from ringlog.client.producer.accumulator import Record, Topic
from ringlog.client.producer.batch import NO_BATCH, Batch
from ringlog.client.producer.callback_watch import LOOK_MS, held_up
from ringlog.client.producer.config import MIB, Acks, Compression, configure
from ringlog.client.producer.delivery import Delivery
from ringlog.client.producer.partitioners import Partitioner, PartitionerName
from ringlog.client.producer.send_path import Intake, closed_error, still_open
from ringlog.client.producer.serializers import HeadersLike, Serializer
from ringlog.client.runtime.arguments import existing_topic, optional_timeout
from ringlog.client.runtime.no_copy import Uncopied

CLOSE_TIMEOUT_S = 5.0
"""Longest time `close` waits for the IO thread once nothing is open, or its time is up."""


class BatchProducer(Uncopied):
    """Sends records in batches. Thread-safe; usable as a context manager.

    An example::

        with BatchProducer("127.0.0.1:5555") as producer:
            delivery = producer.send("orders", b"value", key=b"k")
            print(delivery.result(timeout=5).offset)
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
        """Nothing is sent before the first record; `ProducerConfig` explains the other settings.

        `partitioner` is "crc32", "murmur2" (as Kafka's Java client), "md5", or a callable
        (key, number of partitions) -> partition; records without a key go to one partition for a
        whole batch, then to another. A serializer gets every key or value, None too, and returns
        bytes, text (UTF-8) or None.

        Raises:
            InvalidArgument: an address or a setting that no producer can use.
        """
        config, connections = configure(locals())
        self._client = Client(connections)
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
        self._assemble(intake)

    def _assemble(self, intake: Intake) -> None:
        self._intake = intake
        self._agent, self._accumulator = intake.agent, intake.accumulator
        # Of the fast path: one attribute each.
        self._sticky = self._accumulator.sticky
        self._plain_type = intake.plain_type
        self._closed = False
        self._client.attach(self._agent)
        shutdown.producers.add(self)

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if is_finalizing():
            return  # modules may be emptied by now
        if hasattr(self, "_closed") and self._client.is_running:  # also if `close` was cut short
            shutdown.abandoned(self, self._client.post)

    def __repr__(self) -> str:
        state = "closed" if self._closed else f"{len(self._accumulator.live)} open batches"
        return f"<BatchProducer of {', '.join(self._client.config.bootstrap)}: {state}>"

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: types.TracebackType | None,
    ) -> None:
        timeout = shutdown.timeout_of_with(error)
        with shutdown.yielding_to(error, self):
            if shutdown.is_cancellation(error) and not self._client.forked:
                try:
                    self.flush(timeout)
                except DeadlineExceeded:
                    self._close_soon(shutdown.DRAIN_S)
                    return
            self.close(timeout)

    # -- sending ----------------------------------------------------------------------------

    def send(
        self,
        topic: str,
        value: object,
        key: object = None,
        headers: HeadersLike | None = None,
        partition: int | None = None,
        timestamp_ms: int | None = None,
    ) -> Delivery:
        """Take one record; returns as soon as it has its place in a batch.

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
            The record was not taken.
        """
        # Arguments by keyword alone would cost every call 40 ns more, a sixth of it.
        if (
            key is None
            and headers is None
            and partition is None
            and timestamp_ms is None
            and type(value) is self._plain_type
        ):
            try:
                # Not `get`: a call, and 6 % of all that a record costs here.
                batch = self._sticky[topic]
            except (KeyError, TypeError):
                batch = NO_BATCH  # no send in here: this would be the context of what it raises
            if len(value) <= batch.slot_bytes:  # type: ignore[arg-type]  # it is bytes
                # No lock: see `batch`. The loop takes at most one index, in one bytecode.
                for index in batch.slots:
                    try:
                        batch.values[index] = value  # type: ignore[call-overload]  # it is bytes
                    except IndexError:
                        # This thread was stopped for so long that the batch has left without it.
                        break
                    return Delivery(batch, index)
        return self._send(topic, value, key, headers, partition, timestamp_ms)

    def _send(
        self,
        topic: str,
        value: object,
        key: object,
        headers: HeadersLike | None,
        partition: int | None,
        timestamp_ms: int | None,
    ) -> Delivery:
        intake = self._intake
        record = intake.take(topic, value, key, headers, partition, timestamp_ms)
        if isinstance(record, Delivery):
            return record
        place = intake.known(topic, record, partition) or self._look_up(topic, record, partition)
        return self._accumulator.add(place, intake.place(place, record, partition), record)

    def _look_up(self, name: str, record: Record, partition: int | None) -> Topic:
        existing_topic(name)
        if self._closed:
            raise closed_error()
        self._client.refuse_io_thread(f"send() to a topic that is yet to be looked up ({name})")
        intake = self._intake
        until_ms = monotonic_ms() + intake.max_block_ms
        look, is_own = intake.looks.join(name)
        look.wait(intake.max_block_ms / 1000)
        if not (is_own or look.is_final):
            if place := intake.known(name, record, partition):
                return place
            look, _ = intake.looks.join(name)
            look.wait((until_ms - monotonic_ms()) / 1000)
        return intake.looks.topic_of(look)

    def health(self) -> Health:
        """Whether records get through, since when not, why, and what to do. Never waits.

        After a delivery that failed it says so until another one gets through, or for a minute.
        A broker that has no room is `stuck`, though records are sent again and go through once it
        has. Whatever else is tried again is `waiting`, also a broker that is away: alert on its
        `since_ms`, too.
        """
        return self._intake.outlook.health()

    # -- waiting and ending -----------------------------------------------------------------

    def flush(self, timeout: float | None = None) -> None:
        """Send everything at once and wait until every delivery has ended, well or not.

        Their callbacks have run by then: hold no lock that one of them needs. With `acks=0` too a
        delivery ends well once the leader has taken its record.

        Args:
            timeout: seconds; None: as long as deliveries take (`delivery_timeout_ms`) and their
                callbacks, of which each may take as long.

        Raises:
            DeadlineExceeded: some are still open, or their callbacks; the text has their number.
            ClientForked: it is the parent's.
        """
        timeout = optional_timeout(timeout)
        if self._client.forked:
            raise forked_error()
        batches = list(self._accumulator.live)
        if not batches:
            return
        self._client.refuse_io_thread("flush()")
        try:
            self._agent.hurry_all()
        except ClientClosed:
            if not all(batch.told for batch in batches):  # else a close has just seen to them
                raise
        watch = self._agent.watch
        until_ms = None if timeout is None else monotonic_ms() + int(timeout * 1000)
        for batch in batches:
            left_s = None if until_ms is None else max(0, until_ms - monotonic_ms()) / 1000
            if watch.wait(batch, batch.opened_ms, left_s, told=True):
                continue
            open_records, callbacks = _left(batches)
            if callbacks or (open_records and (timeout is None or watch.call is not None)):
                raise held_up(open_records, callbacks)
            if open_records:
                raise still_open(open_records, timeout)

    def close(self, timeout: float | None = None) -> None:
        """Take no more records, flush, and give everything back. Idempotent.

        While another thread closes it, this waits as `flush` does. In a delivery's callback it
        returns at once, and closes in the background: within 30 s unless `timeout` says otherwise.
        Cut short by what a signal's handler raises, it goes on there too: for 30 s, 5 after Ctrl-C.

        Args:
            timeout: seconds; None: as for `flush`. The callbacks of what is given up then have up
                to 5 s more, unless callbacks are what it was waiting for, or one takes over 0.25 s.

        Raises:
            DeadlineExceeded: some were still open and were given up; each of them has its error,
                DeliveryUnknown where it may be stored. Or callbacks have not finished: they go on
                while the program does, and what is open ends behind them.
        """
        timeout = optional_timeout(timeout)
        if self._closed:
            self._await_close(timeout)
            return
        if self._client.is_io_thread:
            self._close_soon(shutdown.DRAIN_S if timeout is None else timeout)
            return
        self._closed = True
        self._accumulator.refuse(closed_error())
        open_records = 0
        try:
            self.flush(timeout)
        except ClientForked:
            self._stop()
            return
        except DeadlineExceeded:
            # The end of the client, below, ends them.
            open_records, _ = _left(list(self._accumulator.live))
        except BaseException as error:
            if isinstance(error, RinglogError) or isinstance(error.__context__, KeyboardInterrupt):
                self._stop()
            else:  # a signal's, and not a second Ctrl-C: the records keep their time (EX5)
                self._closed = False
                shutdown.close_soon(self, self._client.post, shutdown.drain_s())
            raise
        self._stop()
        self._check_told()
        if open_records:
            raise _given_up(open_records, timeout)

    def _stop(self) -> None:
        """End the IO thread, and wait for that unless callbacks hold it up."""
        watch = self._agent.watch
        first = before = watch.call
        for _ in range(round(CLOSE_TIMEOUT_S * 1000 / LOOK_MS)):
            self._client.close(LOOK_MS / 1000)
            call = watch.call
            if not self._client.has_thread or (call and (first or call == before)):
                return
            before = call

    def _check_told(self) -> None:
        """Raise DeadlineExceeded when the IO thread was left at work."""
        open_records, callbacks = _left(list(self._accumulator.live))
        if callbacks:
            raise held_up(open_records, callbacks)
        if open_records and self._client.has_thread:
            raise _given_up(open_records, None)

    def _close_soon(self, timeout: float) -> None:
        if self._accumulator.refusal is None:
            self._accumulator.refuse(closed_error())
            shutdown.close_soon(self, self._client.post, timeout)

    def _await_close(self, timeout: float | None) -> None:
        """Another thread may be at it, which the end of the program does not wait for."""
        if not (self._client.is_io_thread or self._client.forked):
            try:
                self.flush(timeout)
            except ClientClosed:
                # The IO thread is at its end, and at the callbacks of what was given up.
                most_s = self._agent.watch.timeout_ms / 1000
                self._client.close(most_s if timeout is None else timeout)
            self._stop()
            self._check_told()

    def on_forked(self) -> None:
        """In the child of a fork: refuse, unless nothing was started yet."""
        if self._client.forked:
            self._agent.forked = True
            self._accumulator.forked(forked_error())


def _given_up(open_records: int, timeout: float | None) -> DeadlineExceeded:
    return DeadlineExceeded(still_open(open_records, timeout).cause, hint="they were given up")


def _left(batches: list[Batch]) -> tuple[int, int]:
    """How many of their deliveries are open, and how many callbacks of the others unfinished."""
    open_records = sum(one.taken() for one in batches if not one.done)
    return open_records, sum(len(one.callbacks) + 1 for one in batches if one.done and not one.told)


def _after_fork_in_child() -> None:
    for producer in list(shutdown.producers):
        if isinstance(producer, BatchProducer):
            producer.on_forked()


os.register_at_fork(after_in_child=_after_fork_in_child)
