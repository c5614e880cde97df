"""`Consumer`: records of topics, in offset order per partition.

Owns the façade that blocks. What it does is `client.consumer.core`'s, shared with `AsyncConsumer`.

Invariants:
    CN1 Every call has a deadline; waits end at once on Ctrl-C, close or an error.
    CN2 Callbacks and deserializers run on the thread that polls, without the fetcher's lock, and
        may call the consumer. What a callback raises comes out of the call, and loses nothing.
    CN3 `position` is the offset of the next record this consumer hands out (or yields).
    CN4 Each record is handed out once, whichever threads poll and iterate.
    CN5 A signal handler, or a `__del__`, that comes amid a call of its thread changes nothing
        that is half done: verdicts are given later, by the IO thread; what has to wait is refused.
"""

import os
import sys
import threading
import types
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Self, TypeVar

from ringlog.client.consumer.config import (
    AS_THE_GROUP_HAS,
    ConsumerConfig,
    DeserializationErrors,
    Deserializer,
    OffsetReset,
    configure,
)
from ringlog.client.consumer.core import CLOSE_TIMEOUT_S, Reader
from ringlog.client.consumer.iterations import Loop
from ringlog.client.consumer.replay import Replay
from ringlog.client.consumer.worker_threads import Workers
from ringlog.client.errors import InvalidArgument
from ringlog.client.fetch.fetcher import Lost
from ringlog.client.fetch.io_driver import Callback
from ringlog.client.group.config import AckPolicy
from ringlog.client.network import operations, shutdown
from ringlog.client.network.io_thread import Client, monotonic_ms
from ringlog.client.protocol.messages import EARLIEST, LATEST
from ringlog.client.record import Record
from ringlog.client.runtime.arguments import check_timeout
from ringlog.client.runtime.config import check_function, check_number
from ringlog.client.runtime.signal_safe import NotAgain
from ringlog.storage.types import TopicPartition

T = TypeVar("T")


def _after_fork_in_child() -> None:
    for consumer in list(shutdown.members):
        if isinstance(consumer, Consumer):
            consumer.on_forked()


# Behind that of `client.network.io_thread`, which marks the client as forked.
os.register_at_fork(after_in_child=_after_fork_in_child)


class Consumer(Reader):
    """Reads records. Thread-safe; usable as a context manager and as an iterator.

    An example::

        with Consumer("orders", auto_offset_reset="earliest") as consumer:
            for record in consumer:
                print(record.offset, record.value)
    """

    _client: Client
    _closes_soon = False
    """Whether it is to be closed in the background."""

    def __init__(  # noqa: PLR0913 the settings, by keyword
        self,
        topics: str | Sequence[str] = (),
        *,
        bootstrap_servers: str | Sequence[str] | None = None,
        group_id: str | None = None,
        client_id: str = "ringlog-consumer",
        auto_offset_reset: OffsetReset | None = None,
        group_mode: str | None = None,
        assignor: str | None = None,
        max_attempts: int | None = None,
        retry_backoff_ms: int | None = None,
        retry_backoff_max_ms: int | None = None,
        retry_order: str | None = None,
        ack_timeout_ms: int | None = None,
        max_processing_ms: int | None = None,
        session_timeout_ms: int | None = None,
        dead_letter_topic: str | None = AS_THE_GROUP_HAS,
        ack_policy: AckPolicy = "manual",
        deserialization_errors: DeserializationErrors = "fail",
        fetch_min_bytes: int = 1,
        fetch_max_wait_ms: int = 500,
        fetch_max_bytes: int = 50 * 1024 * 1024,
        max_partition_fetch_bytes: int = 1024 * 1024,
        buffer_memory: int = 64 * 1024 * 1024,
        key_deserializer: Deserializer | None = None,
        value_deserializer: Deserializer | None = None,
        on_lost: Callable[[Lost], object] | None = None,
        request_timeout_ms: int = 30_000,
        bootstrap_timeout_ms: int = 10_000,
        connect_timeout_ms: int = 5_000,
        reconnect_backoff_ms: int = 50,
        reconnect_backoff_max_ms: int = 1_000,
        metadata_max_age_ms: int = 60_000,
    ) -> None:
        """Subscribe to `topics` (one name or several) when there are any, positions included.

        With `group_id` it joins that group. `on_lost` is called with each `Lost` range of records
        that were deleted before they were read; without it a warning is logged. `ConsumerConfig`
        explains the other settings; those of a group are in docs/client.md.

        Raises:
            InvalidArgument: an address or a setting that no consumer can use.
            UnknownTopic, NoBrokerReachable, DeadlineExceeded: with `topics` only.
            GroupTaken, GroupSettingsDiffer, InvalidGroup, DeadLetterTopicTaken: likewise.
        """
        config, io_config = configure(locals())
        self._begin(config, Client(io_config), on_lost)
        try:
            if topics:
                self.subscribe(topics)
        except BaseException:
            self.close(0)
            raise

    def _begin(
        self,
        config: ConsumerConfig,
        client: Client,
        on_lost: Callable[[Lost], object] | None = None,
    ) -> None:
        self._client = client
        self._closing = NotAgain()
        self._set_up(client, config, on_lost)
        shutdown.members.add(self)

    def _run(self, call: operations.Waits[T]) -> T:
        if self._changed.is_mine:
            # Whoever waits gives the lock away, and with it what stands half done.
            raise InvalidArgument(
                "this call interrupts one of the same consumer, and would have to wait for it",
                hint="set a flag in a signal handler, or hand the work to another thread",
            )
        return operations.run(self._client, self._changed, call)

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if is_finalizing():
            return  # modules may be emptied by now
        if hasattr(self, "_closed") and self._client.is_running:  # also if `close` was cut short
            self._is_dropped = True
            shutdown.abandoned(self, self._client.post)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: types.TracebackType | None,
    ) -> None:
        self.close()

    # -- Assignment --------------------------------------------------------------------------

    def subscribe(
        self,
        topics: str | Sequence[str],
        on_assign: Callback | None = None,
        on_revoke: Callback | None = None,
    ) -> None:
        """Read all partitions of `topics`, those they gain later too, instead of what was read.

        In a group: this member's part of them. It returns when the member is let in; what it gets
        comes later. Nothing more is handed out of a topic that is left; verdicts on its records
        count as after any revocation. `on_assign` and `on_revoke` (each a `Callback`) are called
        by the thread that polls, with one argument: the list of the `TopicPartition`s that came, or
        that go.

        Raises:
            UnknownTopic: one of them does not exist; nothing is changed then.
            GroupTaken, GroupSettingsDiffer, InvalidGroup, DeadLetterTopicTaken: the group does
                not let it in. A member that is in goes on with what it had subscribed to.
            NoBrokerReachable, DeadlineExceeded, ClientClosed, ClientForked.
        """
        self._run(self._do_subscribe(topics, on_assign, on_revoke))

    def assign(self, partitions: Iterable[TopicPartition]) -> None:
        """Read exactly `partitions`; those read before go on where they are.

        Raises:
            InvalidArgument: in a group, which assigns them itself.
            UnknownTopic: of one of them; nothing is changed then.
            UnknownPartition, NoBrokerReachable, DeadlineExceeded, ClientClosed, ClientForked.
        """
        self._run(self._do_assign(partitions))

    # -- Reading -----------------------------------------------------------------------------

    def poll(self, timeout: float = 0.0, max_records: int = 500) -> list[Record]:
        """Records as soon as there is one; empty when none came within `timeout` seconds.

        Raises:
            OffsetOutOfRange: with `auto_offset_reset="none"`.
            StaleTopic, UnknownTopic: the topic was deleted, and perhaps made again. Raised once
                for each partition, which then stands still: a seek reads the new topic from
                that place, a new `subscribe` from where `auto_offset_reset` says. In a group it
                is not raised: members go on when the topic is there again; see `health`.
            CorruptRecord, PartitionDamaged and the like: one partition cannot go on; the next
                poll goes on with the others. Seek to try it again; a group goes on by itself when
                its brokers have mended it. A member may be told of the same damage again, once it
                has read elsewhere in that partition.
            DeserializationFailed: `record` has the raw record; seek past it to go on. In a group
                the next poll goes on behind it, and it wants a verdict like any other: `reject`
                it, or `ack` it to pass it over.
            InvalidArgument: a negative timeout, or nothing is assigned.
            ClientClosed, ClientForked.
        """
        return self._run(self._do_poll(timeout, max_records))

    def __iter__(self) -> Iterator[Record]:
        """Records, for ever; ends when the consumer is closed.

        What `poll` raises, this raises too, and ends; a new iteration goes on behind it.
        """
        return self._iterate() if self._group is None else self._iterate_in_group()

    def _iterate(self) -> Iterator[Record]:
        pop = self._ahead.pop
        while not self._closed:
            try:
                record = pop()
            except IndexError:
                pass  # no wait in here: this would be the context of whatever ends it
            else:
                yield record
                continue
            if not self._run(self._do_fill()):
                return

    def _iterate_in_group(self) -> Iterator[Record]:
        group = self._group
        assert group is not None, "in a group"
        pop, held, core = self._ahead.pop, self._marks, group.core
        acks, loop = group.acks_after, _loop_here()
        self._begin_loop(group, loop)
        while not self._closed:
            if core.attention:
                self._run(self._poller.report())
            try:
                record = pop()
            except IndexError:
                pass  # no wait in here: this would be the context of whatever ends it
            else:
                held.current = loop.at = record
                yield record
                if acks:
                    self.ack(record)
                    if group.unsettled:
                        self._ack_last_list(group)
                continue
            if not self._run(self._do_fill()):
                return

    def replay(
        self,
        topic: str,
        start: Mapping[int, int] | int | None = None,
        end: Mapping[int, int] | int | None = None,
    ) -> Iterator[Record]:
        """Read a bounded range of `topic`, beside and without touching this consumer's positions.

        It parks nothing: `deserialization_errors="dead-letter"` is `"skip"` here. Give its records
        no verdict: that would count for the group's delivery of the same offset, if one is open.

        Args:
            topic: its name.
            start: first offset by partition (inclusive), one timestamp in ms (first record at or
                after it), or None: the earliest. A bare number is never an offset: the log warns
                of one before 1974. Partitions left out of a mapping are read from their earliest.
            end: the same, exclusive; None, and for partitions left out: what is there when the
                replay begins. Partitions that the topic gains meanwhile are not read. A time names
                a place and is no filter: the first record that is as late ends its partition.

        Raises:
            OffsetOutOfRange: `start` names an offset before the log start, or records were removed
                before it came to them; `on_lost` is not called. A `start` at or behind the end is
                no error: that range is empty.
            ClientClosed: this consumer was closed; up to 500 records may still come before that.
        """
        self._check_open()
        patience_ms = self._client.config.request_timeout_ms
        return self._replay(Replay(topic, start, end, patience_ms=patience_ms))

    def _replay(self, replay: Replay) -> Iterator[Record]:
        with self._reader() as reader, self._closing_with_it(reader):
            run = reader._run  # noqa: SLF001 another of this class
            run(replay.begin(reader))
            while (records := run(replay.go_on(reader))) is not None:
                yield from records

    def _reader(self) -> "Consumer":
        """A consumer like this one, with nothing assigned."""
        reader = Consumer.__new__(Consumer)
        client = Client(self._client.config)
        client.session.metadata.begin_with(self._client.session.metadata)
        reader._begin(self._reader_config(), client)  # noqa: SLF001 another of this class
        return reader

    def run(self, handler: Callable[[Record], object], concurrency: int = 1) -> None:
        """Call `handler(record)` for each record, on `concurrency` threads, until closed.

        A record is acked when the handler returns, and nacked with what it raises, unless the
        handler gave a verdict itself. Records of one key are handled one after the other, in
        order, with `retry_order="block"` all of a partition; the others do not wait for them. The
        record of a handler that has not ended after `max_attempts` times `max_processing_ms` goes
        to the dead letters. While all handlers take longer than `max_processing_ms`, `health()`
        says so, and other members get what none of them has.

        Raises:
            What `poll` raises, and what a handler raises that is no `Exception`, such as
                SystemExit: then nothing more is begun. What was begun is finished.
            RinglogError: the process may not start so many threads; the consumer stays open.
        """
        group = self._in_group("run")
        check_function("handler", handler)
        check_number("concurrency", concurrency, 1, 1_000)
        self._begin_loop(group, _loop_here())
        workers = Workers(self, handler, concurrency, self._make_crew, lambda: self._closes_soon)
        with workers as crew:
            self._run(self._do_feed(crew))

    # -- Positions ---------------------------------------------------------------------------

    def seek_to_beginning(self, *partitions: TopicPartition) -> None:
        """Go on at the log start of `partitions` (none given: all); `poll` raises what hinders.

        In a group "all" are those that this member holds, here and in the other seeks. One that
        has just joined waits for its first ones. What it gets later is not moved: seek in
        `on_assign`, or move the whole group by a reset.

        Raises:
            UnknownPartition: one is not assigned, or the group has none for this member.
            DeadlineExceeded: the group has not handed them out within `request_timeout_ms`.
        """
        self._run(self._do_look_for(partitions, EARLIEST))

    def seek_to_end(self, *partitions: TopicPartition) -> None:
        """Go on behind the last record of `partitions` (none given: as `seek_to_beginning`)."""
        self._run(self._do_look_for(partitions, LATEST))

    def seek_to_timestamp(self, timestamp_ms: int, *partitions: TopicPartition) -> None:
        """Go on at the first record with at least this timestamp; without one, at the end.

        Of a time before 1974, which is rather seconds or an offset, the log warns once.
        """
        self._run(self._do_seek_time(timestamp_ms, partitions))

    def position(self, topic: str | TopicPartition, partition: int | None = None) -> int:
        """Offset of the next record that is handed out. Waits until it is known."""
        return self._run(self._do_position(topic, partition))

    def beginning_offsets(self, partitions: Iterable[TopicPartition]) -> dict[TopicPartition, int]:
        """Log start offset of each partition."""
        return self._run(self._do_find_each(partitions, EARLIEST))

    def end_offsets(self, partitions: Iterable[TopicPartition]) -> dict[TopicPartition, int]:
        """High watermark of each partition (exclusive)."""
        return self._run(self._do_find_each(partitions, LATEST))

    def offsets_for_times(
        self, times: Mapping[TopicPartition, int]
    ) -> dict[TopicPartition, int | None]:
        """First offset with at least that timestamp (ms); None: there is none."""
        return self._run(self._do_find_times(times))

    def lag(self) -> dict[TopicPartition, int]:
        """Records between each position and the end of its partition, asked now.

        In a group: between what is settled without a gap and the end, of this member's partitions.
        An `ack` counts once it is stored: a moment later, or behind `commit()`. One that has just
        joined waits for its partitions: empty means that the group has none for it. No partition
        is left out, so that the sum is never too small: what keeps one from being known is raised.

        Raises:
            DeadlineExceeded: the group has not handed them out within `request_timeout_ms`, or a
                leader has not told its end. No partition is told of then, however many have a
                leader; `Admin.describe_group` tells of those without that wait.
        """
        return self._run(self._do_lag())

    # -- Offsets of the group ----------------------------------------------------------------

    def commit(
        self, offsets: Mapping[TopicPartition, int] | None = None, metadata: str = ""
    ) -> None:
        """Without `offsets`: ack all that was handed out and has no verdict, and wait.

        It returns when every verdict given so far is stored; but for those on a partition that this
        member has lost meanwhile, of which the log warns. With `offsets`: everything below
        them is settled, and verdicts on later records stand. An offset before the committed one
        undoes all verdicts from there on, for the next owner: what is read goes on where it is.
        `metadata`: up to 4,096 bytes, kept with the offsets. If one partition is refused, the
        offsets of the others are stored all the same.

        It acks nothing itself in the `on_revoke` of a member that closes because of an error, nor
        with `ack_policy="after"` while an exception is raised or handled.

        Raises:
            InvalidArgument: no group, or an offset that cannot be; any offset in mode `shared`,
                where it would settle what other members hold.
            OffsetOutOfRange: one lies behind the end: records to come would be passed over.
            FencedMember: a partition is another's by now; or its log has lost records that the
                offset may stem from, and those that take their offsets were not polled yet.
            DeadlineExceeded: that took longer than `request_timeout_ms`. Where it names partitions
                whose verdicts wait, those of the others are stored, and no `offsets` are.
        """
        self._run(self._do_commit(offsets, metadata))

    def committed(self, topic: str | TopicPartition, partition: int | None = None) -> int | None:
        """First offset that is not settled, as the group's coordinator has it.

        None: it has none yet, as of any partition that does not exist.
        """
        return self._run(self._do_committed(topic, partition))

    # -- The end -----------------------------------------------------------------------------

    def close(self, timeout: float | None = None) -> None:
        """Stop, within `timeout` seconds (None: 5); what waits in another thread ends at once.

        Idempotent; nothing can be lost by it, whatever the timeout. A member of a group begins
        nothing more, gives handlers of `run` half of that time to end, sends its verdicts and
        leaves, for each of which it takes up to a quarter of a second if need be; what it holds
        without one goes back without an attempt. So does the record of a handler that takes longer,
        or whose verdict is not stored in time, and the log warns of it. What `on_revoke` raises
        comes out when all that is done.

        Called by a handler of `run` it returns at once: `run` ends when that is done, and the
        handler's verdict counts if it comes within that half. So it does in a signal handler that
        interrupts a call of this consumer, and closes as soon as that call lets it; the end of the
        program waits for it.
        """
        timeout = CLOSE_TIMEOUT_S if timeout is None else check_timeout(timeout)
        # The child of a handler looks like that handler, but nobody waits for it there.
        if not self._client.forked and (self._changed.is_mine or self._is_waited_for()):
            if not self._leaves:
                self._closes_soon = True
                shutdown.close_soon(self, self._client.post, timeout)
            return
        if self._group is None or self._client.forked:
            self._end(timeout)
        else:
            self._closing.call(lambda: self._leave_and_end(timeout))

    def _leave_and_end(self, timeout: float) -> None:
        until_ms = monotonic_ms() + int(timeout * 1000)
        if not self._is_first_to_leave():
            self._run(self._await_end(until_ms))
            if self._closed:
                self._client.close(0)  # Ctrl-C may have kept the first from it
            return
        try:
            self._run(self._leave_group(until_ms))
        finally:
            self._end(max(0.0, (until_ms - monotonic_ms()) / 1000))

    def _end(self, timeout: float) -> None:
        self._close_to_others()
        try:
            for reader in list(self._replaying):
                reader.close(0)
            self._client.close(timeout)
        finally:
            self._tell_end()


def _loop_here() -> Loop[threading.Thread]:
    return Loop(threading.current_thread(), threading.Thread.is_alive)
