"""The implementation shared by `Consumer` and `AsyncConsumer`.

Operations that may wait are written as generators (see `client.network.operations`). `Consumer`
runs them by blocking and `AsyncConsumer` by awaiting. Fetching is in `client.fetch.fetcher`,
decoding in `record_decoder`, and everything specific to groups in `group_operations`.

- Without a group, the consumer reads all of its assigned partitions and commits nothing.
- Application callbacks run without the consumer's lock and may call the consumer. Their exceptions
  propagate to the caller without losing any record or event.
- A position changes under the lock, in the same step that drops or takes back the partition's
  prefetched records. No record from the old position is delivered afterwards.
"""

import logging
import random
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, Self

from ringlog.client.consumer.config import ConsumerConfig
from ringlog.client.consumer.group_operations import MAX_DELAY_MS, Group
from ringlog.client.consumer.iterations import LEFT, Loop, follow
from ringlog.client.consumer.poller import Poller
from ringlog.client.consumer.scheduler import Bell, Crew, serving
from ringlog.client.errors import (
    ClientClosed,
    InvalidArgument,
    UnknownPartition,
    error_from,
    reworded,
)
from ringlog.client.fetch.fetcher import RESETS, Lost
from ringlog.client.fetch.health import health_of
from ringlog.client.fetch.io_driver import Callback, FetchAgent
from ringlog.client.fetch.offsets import (
    await_positions,
    find_offsets,
    refuse_unknown,
    unknown_topics,
)
from ringlog.client.fetch.partition_state import NO_OFFSET, Slot, SlotState
from ringlog.client.fetch.prefetch import stored_bytes
from ringlog.client.group.config import GroupConfig
from ringlog.client.group.failure_reasons import Reason, text_of
from ringlog.client.group.health import health_in_group, side_slots
from ringlog.client.group.in_flight import Held
from ringlog.client.group.in_flight_blocks import ACKED
from ringlog.client.group.member import GroupCore
from ringlog.client.group.membership import Member
from ringlog.client.group.rebalance_listener import Callbacks
from ringlog.client.group.watchdog import Overseer
from ringlog.client.group_info import for_group
from ringlog.client.health import Health, dated
from ringlog.client.network.engine import Driver, forked_error, monotonic_ms, new_rng, wall_ms
from ringlog.client.network.operations import Changed, Told, Until, Waits, ask, is_cut
from ringlog.client.network.requests import ANY_BROKER, PATIENCE_MS
from ringlog.client.protocol.groups import NACK, REJECT
from ringlog.client.protocol.messages import EARLIEST, LATEST, MetadataRequest, MetadataResponse
from ringlog.client.record import Record
from ringlog.client.runtime.arguments import (
    check_record,
    check_timeout,
    is_too_early,
    named_partition,
    one_partition,
    partition_numbers,
    several_partitions,
    topic_names,
)
from ringlog.client.runtime.backoff import Backoff
from ringlog.client.runtime.config import check_functions, check_number, check_text
from ringlog.client.runtime.no_copy import Uncopied
from ringlog.storage.types import TopicPartition

log = logging.getLogger("ringlog.client")

MAX_WAIT_S = 86_400
"""The maximum time that one `poll` waits."""

MAX_TIMESTAMP_MS = 2**48 - 1

CLOSE_TIMEOUT_S = 5.0
"""The default timeout of `close`."""


class Reader(Uncopied):
    """The base class of the blocking and asyncio consumers."""

    _client: Driver
    _has_doubted_time = False
    _is_dropped = False
    """Whether the consumer is being closed because it was garbage-collected."""
    _awaits = False
    """Whether the results of application callbacks are awaited."""

    def _set_up(
        self,
        client: Driver,
        config: ConsumerConfig,
        on_lost: Callable[[Lost], object] | None = None,
        *,
        changed: Changed | None = None,
    ) -> None:
        """Create the fetcher, poller and group state. `changed` is the lock and its condition."""
        check_functions(awaited=self._awaits, on_lost=on_lost)
        self._config, io_config = config, client.config
        # Used only for jitter and member ids, so it need not be cryptographically secure.
        rng = self._rng = new_rng()
        self._fetcher = config.fetcher(io_config, rng)
        self._agent = FetchAgent(
            client, self._fetcher, max_wait_ms=config.fetch_max_wait_ms, changed=changed
        )
        self._poller = Poller(
            self._agent,
            key=config.key_deserializer,
            value=config.value_deserializer,
            on_lost=on_lost,
            check_open=self._check_open,
            fails=config.deserialization_errors == "fail",
        )
        self._ahead = self._poller.ahead
        self._on_revoke: Callback | None = None
        self._known_topics: dict[str, int] = {}
        """The partition count of each topic, from the latest metadata response."""
        self._topic_uuids: dict[str, bytes] = {}
        """The UUID of each topic, which changes when the topic is recreated."""
        self._replaying: set[Self] = set()
        """The internal consumers of running replays, which are closed with this one."""
        self._closed = False
        self._leaves = False
        """Whether a call has started to close the consumer. Only that call leaves the group."""
        self._has_left = False
        self._group: Group | None = None
        self._marks = Held()
        if config.group is not None:
            self._enter_group(config.group, rng)
        client.attach(self._agent)

    def _enter_group(self, config: GroupConfig, rng: random.Random) -> None:
        """Create the group state. Call this before the client's I/O loop starts."""
        client, io_config = self._client, self._client.config
        member = Member(
            config.group_id,
            io_config.client_id,
            config.settings,
            new_id=lambda: f"{rng.getrandbits(128):032x}",
            backoff=Backoff(io_config.retry_backoff_ms, io_config.retry_backoff_max_ms),
            rng=rng,
        )
        ranges = self._config.ranges_fetcher(io_config, rng)
        core = GroupCore(
            member,
            self._fetcher,
            ranges,
            reset_ms=LATEST if RESETS[self._config.auto_offset_reset] == LATEST else EARLIEST,
            request_timeout_ms=io_config.request_timeout_ms,
        )
        core.held.rejects_spoiled = self._config.deserialization_errors == "dead-letter"
        if self._config.key_deserializer is not None:
            core.held.keeps_keys = True
            self._ahead.key_of = core.held.stored_key
        self._marks, core.stock.ahead = core.held, self._ahead
        self._agent.finders.append(ranges)
        group = self._group = Group(
            client,
            self._agent,
            core,
            self._ahead,
            self._check_open,
            acks_after=config.ack_policy == "after",
        )
        self._poller.join(group.driver, member.group_id, ranges, group.presence)
        # The liveness check must run before the group driver, which times records out one by one.
        client.attach(group.presence)
        client.attach(group.driver)
        if self._poller.deserializes:
            shown = self._poller.deserializing
            client.attach(Overseer(core, self._ahead, shown, self._changed, group.wake))

    def __repr__(self) -> str:
        state = "closed" if self._closed else ", ".join(map(str, sorted(self._fetcher.slots)))
        servers = ", ".join(self._client.config.bootstrap)
        return f"<{type(self).__name__} of {servers}: {state or 'nothing assigned'}>"

    # -- Assignment --------------------------------------------------------------------------

    def _do_subscribe(
        self,
        topics: str | Sequence[str],
        on_assign: Callback | None,
        on_revoke: Callback | None,
    ) -> Waits[None]:
        names = topic_names(topics)
        check_functions(awaited=self._awaits, on_assign=on_assign, on_revoke=on_revoke)
        found = yield from self._learn(names)
        if self._group is not None:
            self._rng.seed()  # a C server may fork without Python's hooks, and ids must be unique
            group = self._in_group("subscribe")
            counts = {self._topic_uuids[topic]: self._known_topics[topic] for topic in names}
            yield from group.join(names, counts, Callbacks(on_assign, on_revoke))
            if RESETS[self._config.auto_offset_reset] == LATEST:
                yield from group.await_beginnings(found)
        else:
            yield from self._assign(found, names, on_assign, on_revoke)

    def _do_assign(self, partitions: Iterable[TopicPartition]) -> Waits[None]:
        wanted = several_partitions(partitions)
        if self._group is not None:
            raise InvalidArgument(
                "assign() cannot be used with a group, because the group assigns the partitions",
                hint="call subscribe() instead, or omit group_id",
            )
        yield from self._learn_new(wanted)
        yield from self._assign(wanted, (), None, None)

    def _assign(
        self,
        wanted: list[TopicPartition],
        subscribed: tuple[str, ...],
        on_assign: Callback | None,
        on_revoke: Callback | None,
    ) -> Waits[None]:
        on_revoke_before = self._on_revoke
        with self._changed:
            self._check_open()
            before = set(self._fetcher.slots)
            reset = RESETS[self._config.auto_offset_reset]
            self._fetcher.assign(wanted, EARLIEST if reset is None else reset)
            self._agent.subscribed = subscribed
            self._poller.on_assign, self._on_revoke = on_assign, on_revoke
            gone = before - self._fetcher.slots.keys()
            new = [one for one in self._fetcher.slots if one not in before]
            self._ahead.drop(gone)
            untold = self._agent.gained
            untold[:] = [one for one in untold if one not in gone]
        self._agent.wake()
        try:
            if gone and on_revoke_before is not None:
                yield Told(partial(on_revoke_before, sorted(gone)))
            yield from self._await_positions(wanted, leave_errors=True)
            if new and on_assign is not None:
                yield Told(partial(on_assign, new))
        except BaseException as error:
            if is_cut(error) and on_assign is not None:
                with self._changed:
                    untold += new  # they stay assigned, so the next poll calls on_assign again
            raise

    def _learn(self, topics: Sequence[str]) -> Waits[list[TopicPartition]]:
        """Fetch the metadata of `topics` and return all of their partitions."""
        self._check_open()
        body = MetadataRequest(list(topics), for_use=True)
        timeout_ms = self._client.config.request_timeout_ms
        answer = yield from ask(ANY_BROKER, body, timeout_ms=timeout_ms)
        found: list[TopicPartition] = []
        for topic in answer.expect(MetadataResponse).topics:
            if topic.error is not None:
                raise error_from(topic.error)
            found += [TopicPartition(topic.name, row.partition) for row in topic.partitions]
            self._known_topics[topic.name] = len(topic.partitions)
            self._topic_uuids[topic.name] = topic.topic_uuid
        return found

    def _learn_new(self, partitions: Collection[TopicPartition]) -> Waits[None]:
        """Fetch metadata for unknown partitions, so that a wrong name or address fails early.

        Raises:
            UnknownPartition: A partition does not exist in its topic.
        """
        new = unknown_topics(partitions, self._known_topics)
        if new:
            yield from self._learn(new)
        refuse_unknown(partitions, self._known_topics)

    @property
    def assignment(self) -> set[TopicPartition]:
        """The partitions currently assigned to this consumer."""
        with self._changed:
            if self._group is not None:
                return self._group.core.assignment
            return set(self._fetcher.slots)

    # -- Reading -----------------------------------------------------------------------------

    def _do_poll(self, timeout: float, max_records: int) -> Waits[list[Record]]:
        check_number("max_records", max_records, 1, 2**31 - 1)
        self._client.refuse_io_thread("poll()")
        wait_ms = int(min(check_timeout(timeout), MAX_WAIT_S) * 1000)
        if self._group is None:
            return (yield from self._poller.poll(max_records, monotonic_ms() + wait_ms))
        group = self._in_group("poll")
        group.core.stock.list_size = max_records
        group.give()
        self._ack_last_list(group)
        return (yield from group.poll(self._poller, max_records, wait_ms))

    def _begin_loop(self, group: Group, loop: Loop[Any]) -> None:
        """Acknowledge what earlier loops and polls left, when an iteration or `run` starts.

        This applies only with `ack_policy="after"`. The record at which an earlier loop was exited
        is nacked first, or records that must wait for its retry would overtake it.
        """
        if group.acks_after:
            group.give()
            with self._changed:
                left = list(filter(self._marks.is_open_alone, follow(group.loops, loop)))
            for record in left:
                self.nack(record, reason=LEFT)
            self._ack_last_list(group)

    def _ack_last_list(self, group: Group) -> None:
        """Ack the records of the previous poll, for `ack_policy="after"`.

        This must happen before more records are taken, because they may be the same records again.
        """
        for record in group.unsettled:
            self.ack(record)
        group.unsettled = ()

    @property
    def _passed_over(self) -> int:
        return self._poller.deserializing.passed_over

    def _do_fill(self) -> Waits[bool]:
        """Wait until records are prefetched for an iteration. Return False once closed."""
        try:
            self._client.refuse_io_thread("an iteration")
            if self._group is not None:
                self._ack_last_list(self._group)
                self._group.core.stock.list_size = 0
            yield from self._poller.fill(monotonic_ms() + MAX_WAIT_S * 1000)
        except ClientClosed:
            if not self._closed:
                raise  # the client stopped although close() was not called
            return False
        return True

    def _make_crew(self, bell: Bell, size: int) -> Crew:
        if serving.get() is self._ahead:
            raise InvalidArgument(
                "run() was called by a handler of the same consumer, which would deadlock",
                hint="return from the handler instead; the outer run() continues with the "
                "next record",
            )
        core = self._in_group("run").core
        config = self._config
        with self._changed:
            self._ahead.max_aside_bytes, self._ahead.size_of = config.buffer_memory, stored_bytes
            if self._poller.deserializes:
                core.held.keeps_sizes, self._ahead.size_of = size > 1, core.held.stored_size
            return Crew(core, self._ahead, self._changed, bell, size)

    def _do_feed(self, crew: Crew) -> Waits[None]:
        """Prefetch records for the handlers of `run` until it ends or the consumer is closed."""
        group = self._in_group("run")
        core = group.core
        self._client.refuse_io_thread("run()")
        self._ack_last_list(group)
        try:
            while not crew.is_over:
                with self._changed:
                    self._check_open()
                    until_ms = crew.look(monotonic_ms())
                    group.driver.nudge()
                    crew.wake_one()
                    is_enough = bool(self._ahead) and not (core.attention or crew.is_over)
                    if is_enough:
                        yield Until(until_ms)
                if not is_enough:
                    yield from self._poller.fill(until_ms, lambda: crew.is_over)
        except ClientClosed:
            if not self._closed:
                raise  # the client stopped although close() was not called
        if self._closed:
            # Wait for the close to finish. A handler may have started it in the background, and the
            # program may exit as soon as `run` returns.
            yield from self._await_end(monotonic_ms() + int(CLOSE_TIMEOUT_S * 1000))

    @contextmanager
    def _closing_with_it(self, reader: Self) -> Iterator[None]:
        self._replaying.add(reader)
        try:
            self._check_open()
            yield
        finally:
            self._replaying.discard(reader)

    def _reader_config(self) -> ConsumerConfig:
        """Return the settings for the internal consumer of a replay."""
        config = self._config
        if config.deserialization_errors == "dead-letter":
            config = replace(config, deserialization_errors="skip")  # dead letters need a group
        return replace(config, auto_offset_reset="none", group=None, fetch_min_bytes=1)

    # -- State -------------------------------------------------------------------------------

    def health(self) -> Health:
        """Return whether the consumer is making progress and, if not, why and what to do.

        The call does not wait for the brokers.
        """
        with self._changed:
            now_ms = monotonic_ms()
            late_ms = now_ms - self._config.fetch_max_wait_ms - PATIENCE_MS
            slots, since_ms = [*self._fetcher.slots.values()], self._poller.last_record_ms
            slots += side_slots(self._group.core) if self._group is not None else ()
            failure = forked_error() if self._client.forked else self._agent.failure
            health = health_of(slots, failure, since_ms, late_ms)
            patience_ms = self._client.config.request_timeout_ms
            if self._group is not None:
                away = self._client.session.out_of_reach
                health = health_in_group(self._group.core, health, now_ms, away)
                patience_ms = self._group.core.max_processing_ms
                group_id = self._group.core.member.group_id
                health = health._replace(hint=for_group(health.hint, group_id))
            if failure is None:
                health = self._poller.deserializing.judge(health, now_ms, patience_ms)
            return dated(health, now_ms, wall_ms())

    # -- Acknowledgements --------------------------------------------------------------------

    def ack(self, record: Record) -> bool:
        """Mark a record as processed, so that the group does not receive it again.

        A record is identified by its topic, partition, offset and attempt, not by the consumer that
        delivered it, so always pass it to that same consumer.

        Returns:
            False if the record was already acknowledged or no longer belongs to this consumer.
        """
        held = self._marks
        block = held.last
        try:
            place = record.offset - block.base
        except (AttributeError, TypeError):
            # Validate the argument only on failure, because this path runs once per record.
            check_record("ack", record)
            raise
        if (
            0 <= place < block.size
            and record.partition == block.number
            and record.topic == block.topic
            and not block.marks[place]
            and record.attempt == 1  # after an offset reset, an old retry may still be running
        ):
            block.marks[place] = ACKED
            if held.last is block:
                return True
            # Another thread acknowledged a different block, or dropped this partition.
            with self._agent.changed:
                return held.confirm(block, place)
        check_record("ack", record)
        group = self._in_group("ack")
        if self._agent.changed.is_mine:
            return group.give_later(partial(self.ack, record))
        with self._agent.changed:
            done = held.ack(record)
            hurried = held.hurried
        if hurried:
            group.wake()
        return done

    def nack(self, record: Record, delay_ms: int | None = None, reason: Reason = "") -> bool:
        """Mark a record as failed. It is retried, up to `max_attempts` deliveries in total.

        Args:
            record: The record as it was delivered.
            delay_ms: The delay before the retry. None uses the group's backoff.
            reason: A string or an exception. A dead letter keeps the first 256 characters.

        Returns:
            False if the record was already acknowledged or no longer belongs to this consumer.
        """
        check_record("nack", record)
        if delay_ms is not None:
            _refuse_reason(delay_ms)
            check_number("delay_ms", delay_ms, 0, MAX_DELAY_MS)
        return self._fail("nack", record, NACK, -1 if delay_ms is None else delay_ms, reason)

    def reject(self, record: Record, reason: Reason = "") -> bool:
        """Send a record to the dead-letter topic at once, without further attempts.

        If the group has dead letters disabled, the record is dropped and `describe_group` counts it
        as `rejected`.

        Returns:
            False if the record was already acknowledged or no longer belongs to this consumer.
        """
        check_record("reject", record)
        return self._fail("reject", record, REJECT, -1, reason)

    def extend(self, record: Record, time_ms: int) -> bool:
        """Allow `time_ms` to acknowledge a record, instead of `ack_timeout_ms`.

        The time starts now or, if earlier records from the same `poll` are still unacknowledged,
        when the last of those is acknowledged.

        Returns:
            False if the record was already acknowledged or no longer belongs to this consumer.
        """
        check_record("extend", record)
        check_number("time_ms", time_ms, 0, MAX_DELAY_MS)
        group = self._in_group("extend")
        if self._agent.changed.is_mine:
            return group.give_later(partial(self.extend, record, time_ms))
        with self._agent.changed:
            return self._marks.extend(record, monotonic_ms(), time_ms)

    def _fail(self, call: str, record: Record, kind: int, delay_ms: int, reason: Reason) -> bool:
        reason = text_of(reason)
        group = self._in_group(call)
        if self._agent.changed.is_mine:
            return group.give_later(partial(self._fail, call, record, kind, delay_ms, reason))
        with self._agent.changed:
            done = self._marks.fail(record, kind, delay_ms, reason)
            if done:
                group.core.failed(record)
        group.wake()
        return done

    # -- Committed offsets -------------------------------------------------------------------

    def _do_commit(
        self, offsets: Mapping[TopicPartition, int] | None, metadata: str
    ) -> Waits[None]:
        if offsets is not None:
            offsets = partition_numbers("offsets", offsets, 2**63 - 1)
        check_text("metadata", metadata)
        yield from self._in_group("commit").commit(offsets, metadata)

    def _do_committed(self, topic: object, partition: int | None) -> Waits[int | None]:
        where = named_partition(topic, partition)
        return (yield from self._in_group("committed").committed_in([where.topic])).get(where)

    # -- Positions ---------------------------------------------------------------------------

    def seek(
        self, topic: str | TopicPartition, partition: int | None = None, offset: int | None = None
    ) -> None:
        """Continue reading at `offset`. If it is outside the log, the next poll reports that.

        Call it as `seek("orders", 0, 42)` or as `seek(TopicPartition("orders", 0), 42)`.

        In a group, these rules apply to all seek methods:

        - Seeking to before the committed offset moves the committed offset back. The records from
          there on are processed again, with retries and dead letters as usual.
        - Seeking forward acknowledges nothing. Also `commit` the offset, or the next owner of the
          partition receives the skipped records.
        - Of several seeks with no record delivered between them, only the last counts.
        - In `shared` mode, seeking raises InvalidArgument.
        """
        if offset is None and not isinstance(topic, str):
            partition, offset = None, partition
        where = named_partition(topic, partition)
        offset = check_number("offset", offset, 0, 2**63 - 1)
        with self._changed:
            slot = self._slot(*where)
            self._sought(slot)
            self._fetcher.seek(slot, offset)
            self._landed([slot])
        self._agent.wake()

    def _do_position(self, topic: str | TopicPartition, partition: int | None) -> Waits[int]:
        where = named_partition(topic, partition)
        with self._changed:
            self._slot(*where)
        yield from self._await_positions([where])
        with self._changed:
            offset = self._position(self._slot(*where))
            trouble = self._fetcher.slots[where].trouble
        if offset == NO_OFFSET and trouble is not None:
            raise trouble
        return offset

    def _known_positions(self) -> dict[TopicPartition, int]:
        with self._changed:
            slots = self._fetcher.slots.items()
            return {one: self._position(slot) for one, slot in slots if slot.position != NO_OFFSET}

    def _not_short_of(self, ends: Mapping[TopicPartition, int]) -> list[TopicPartition]:
        """Return the partitions that may have reached their offset in `ends`, without waiting."""
        with self._changed:
            slots, ready = self._fetcher.slots, SlotState.READY
            return [
                one
                for one, end in ends.items()
                if (slot := slots.get(one)) is None
                or slot.position >= end
                or slot.state is not ready
            ]

    def _do_find_each(
        self, partitions: Iterable[TopicPartition], target: int
    ) -> Waits[dict[TopicPartition, int]]:
        return self._do_find(dict.fromkeys(several_partitions(partitions), target))

    def _do_find_times(
        self, times: Mapping[TopicPartition, int]
    ) -> Waits[dict[TopicPartition, int | None]]:
        times = partition_numbers("times", times, MAX_TIMESTAMP_MS)
        self._doubt(times.values())
        found = yield from self._do_find(times)
        return {partition: None if offset < 0 else offset for partition, offset in found.items()}

    def _do_lag(self) -> Waits[dict[TopicPartition, int]]:
        # Read the positions before the end offsets, so that a position cannot overtake its end.
        if self._group is not None:
            group = self._in_group("lag")
            yield from group.await_share()
            known = yield from group.committed_here()
        else:
            with self._changed:
                assigned = list(self._fetcher.slots)
            yield from self._await_positions(assigned, leave_errors=True)
            with self._changed:
                slots = self._fetcher.slots
                known = {one: self._position(slot) for one, slot in slots.items()}
                for one, slot in slots.items():
                    if known[one] == NO_OFFSET and slot.trouble is not None:
                        raise reworded(slot.trouble, about=f"the lag of {one} is not known")
        positions = {one: offset for one, offset in known.items() if offset != NO_OFFSET}
        ends = yield from self._do_find_each(positions, LATEST)
        return {one: max(0, ends[one] - offset) for one, offset in positions.items()}

    def pause(self, *partitions: TopicPartition) -> None:
        """Stop delivering records from `partitions` (default: all) until `resume` is called.

        Pausing all also covers partitions that are assigned later, until any `resume` call. In a
        group, a pause stays in effect across rebalances. In `shared` mode, the records of paused
        partitions go to other members.
        """
        with self._changed:
            if self._group is not None:
                core = self._group.core
                core.paused.update(self._held(partitions))
                core.pauses_all |= not partitions
                core.shut(self._ahead)
                self._group.wake()
                return
            slots = self._slots(partitions)
            self._fetcher.pauses_all |= not partitions
            for slot in slots:
                slot.paused = True
            # Rewind over the prefetched records, so that they are delivered after `resume`.
            back: dict[TopicPartition, list[int]] = {}
            for record in self._ahead.drop({slot.partition for slot in slots}):
                where = TopicPartition(record.topic, record.partition)
                back.setdefault(where, []).append(record.offset)
            for partition, offsets in back.items():
                self._fetcher.turns.take_back(self._fetcher.slots[partition], len(offsets))
                self._fetcher.rewind(self._fetcher.slots[partition], offsets[0])

    def resume(self, *partitions: TopicPartition) -> None:
        """Resume delivery from `partitions` (default: all) after `pause`."""
        with self._changed:
            if self._group is not None:
                # Accept paused partitions that another member now owns, since they may return.
                paused, named = self.paused, set(map(one_partition, partitions))
                self._held(list(named - paused))
                self._group.core.paused = paused - named if named else set()
                self._group.core.pauses_all = False
            else:
                for slot in self._slots(partitions):
                    slot.paused = False
                self._fetcher.pauses_all = False
                self._changed.notify_all()  # no response would wake a poll for buffered records
        self._agent.wake()

    @property
    def paused(self) -> set[TopicPartition]:
        """The partitions that are currently paused."""
        with self._changed:
            if self._group is not None:
                core = self._group.core
                return core.paused.union(core.holdings if core.pauses_all else ())
            return {one for one, slot in self._fetcher.slots.items() if slot.paused}

    # -- Closing -----------------------------------------------------------------------------

    def _is_waited_for(self) -> bool:
        """Return True, and stop delivery, if called from a handler that `close` waits for."""
        if self._group is None or serving.get() is not self._ahead:
            return False
        with self._agent.changed:
            self._group.core.stop()
        return True

    def _is_first_to_leave(self) -> bool:
        """Claim the job of closing the consumer. Return False if another call already has it."""
        with self._agent.changed:
            is_first, self._leaves = not self._leaves, True
        return is_first

    def _await_end(self, until_ms: int) -> Waits[None]:
        """Wait until another thread or task has finished closing the consumer."""
        with self._agent.changed:
            while not self._has_left and monotonic_ms() < until_ms:
                yield Until(until_ms)

    def _tell_end(self) -> None:
        with self._agent.changed:
            self._has_left = True
            self._agent.changed.notify_all()

    def _leave_group(
        self, until_ms: int, cancels: Iterable[Callable[[], None]] = ()
    ) -> Waits[None]:
        mark_closed = partial(setattr, self, "_closed", True)  # noqa: FBT003 the value to set
        group = self._in_group("close")
        return group.leave(until_ms, cancels, mark_closed, is_dropped=self._is_dropped)

    def _close_to_others(self) -> None:
        self._closed = True
        with self._changed:
            self._marks.end()
            self._changed.notify_all()

    def on_forked(self) -> None:
        """Disable the consumer in a forked child, unless it had not started before the fork."""
        if self._client.forked:
            self._marks.end()
            self._agent.on_forked()
            self._poller.on_forked()

    # -- Helpers -----------------------------------------------------------------------------

    def _check_open(self) -> None:
        if self._closed:
            raise ClientClosed("the consumer is closed", hint="create a new consumer")
        if self._client.forked:
            raise forked_error()
        if self._agent.failure is not None:
            raise self._agent.failure

    def _in_group(self, call: str) -> Group:
        if self._group is None:
            raise InvalidArgument(
                f"{call}() requires a consumer group",
                hint="set group_id",
            )
        if self._client.forked:
            raise forked_error()
        return self._group

    @property
    def _changed(self) -> Changed:
        return self._agent.changed

    def _held(self, partitions: Sequence[TopicPartition]) -> list[TopicPartition]:
        """Check that the group assigned `partitions` and return them, or all if none are given."""
        assert self._group is not None, "only called for a group member"
        assigned = self._group.core.holdings
        for partition in partitions:
            if one_partition(partition) not in assigned:
                raise self._not_assigned(*one_partition(partition))
        return [one_partition(one) for one in partitions] or list(assigned)

    def _sought(self, slot: Slot) -> None:
        if self._group is not None:
            self._group.core.sought(slot.partition, self._ahead.drop((slot.partition,)))
        else:
            self._ahead.drop((slot.partition,))

    def _do_find(self, targets: Mapping[TopicPartition, int]) -> Waits[dict[TopicPartition, int]]:
        self._client.refuse_io_thread("waiting for an offset")
        self._check_open()
        yield from self._learn_new(several_partitions(targets))
        timeout_ms = self._client.config.request_timeout_ms
        return (yield from find_offsets(self._agent, targets, timeout_ms, self._check_open))

    def _do_seek_time(self, timestamp_ms: int, partitions: Sequence[TopicPartition]) -> Waits[None]:
        check_number("timestamp_ms", timestamp_ms, 0, MAX_TIMESTAMP_MS)
        self._doubt([timestamp_ms])
        return self._do_look_for(partitions, timestamp_ms)

    def _doubt(self, times_ms: Iterable[int]) -> None:
        """Warn once about a timestamp that looks like seconds or an offset.

        It is not rejected, because records may really have such timestamps.
        """
        early_ms = next(filter(is_too_early, times_ms), None)
        if early_ms is not None and not self._has_doubted_time:
            self._has_doubted_time = True
            log.warning(
                "%d is interpreted as milliseconds since 1970, which is a time before "
                "1974; if it is in seconds, multiply it by 1000; if it is an offset, "
                "pass it to seek(), or to replay() as {partition: offset}",
                early_ms,
            )

    def _do_look_for(self, partitions: Sequence[TopicPartition], target_ms: int) -> Waits[None]:
        if self._group is not None and not partitions:
            yield from self._in_group("seek").await_some()
        with self._changed:
            slots = self._slots(partitions)
            for slot in slots:
                self._sought(slot)
                self._fetcher.look_for(slot, target_ms)
        self._agent.wake()
        yield from self._await_positions([slot.partition for slot in slots], leave_errors=True)
        with self._changed:
            self._landed(slots)

    def _landed(self, slots: Iterable[Slot]) -> None:
        holdings = {} if self._group is None else self._group.core.holdings
        for partition in {slot.partition for slot in slots} & holdings.keys():
            holdings[partition].landed()

    def _slots(self, partitions: Sequence[TopicPartition]) -> list[Slot]:
        if not partitions:
            self._refuse_shared()
            return list(self._fetcher.slots.values())
        return [self._slot(*one_partition(partition)) for partition in partitions]

    def _slot(self, topic: str, partition: int) -> Slot:
        self._check_open()
        self._refuse_shared()
        slot = self._fetcher.slots.get(one_partition((topic, partition)))
        if slot is None:
            raise self._not_assigned(topic, partition)
        return slot

    def _refuse_shared(self) -> None:
        if self._group is not None and self._group.core.is_shared:
            raise InvalidArgument(
                "consumers in `shared` mode have no position and cannot seek",
                hint="use `ringlog group reset` to move the group, or replay() to read "
                "without moving it",
            )

    def _not_assigned(self, topic: str, partition: int) -> UnknownPartition:
        hint = "call assign() or subscribe() first"
        if self._group is not None:
            hint = (
                "a group assigns partitions shortly after subscribe() returns, possibly to "
                "other members; make this call in on_assign"
            )
        return UnknownPartition(f"{topic}-{partition} is not assigned to this consumer", hint=hint)

    def _position(self, slot: Slot) -> int:
        """Return the position, which is safe to commit: it never passes an undelivered record."""
        position, ahead = slot.position, self._ahead.first_of(slot.partition)
        if self._group is not None and position != NO_OFFSET:
            position = self._group.core.holdings[slot.partition].first_unseen(position)
        return position if ahead is None else min(position, ahead)

    def _await_positions(
        self, partitions: Sequence[TopicPartition], *, leave_errors: bool = False
    ) -> Waits[None]:
        self._client.refuse_io_thread("waiting for a position")
        return await_positions(
            self._agent,
            self._fetcher,
            partitions,
            self._client.config.request_timeout_ms,
            self._check_open,
            leave_errors=leave_errors,
        )


def _refuse_reason(delay_ms: object) -> None:
    if isinstance(delay_ms, str | BaseException):
        raise InvalidArgument(
            f"delay_ms is {delay_ms!r}, not an integer",
            hint="pass the reason by keyword: nack(record, reason=error)",
        )
