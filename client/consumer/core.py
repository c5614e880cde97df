"""What both consumers are: assignment, taking out, state, coming and going.

Owns what a consumer keeps, and its calls as generators (`client.network.operations`); `Consumer`
blocks for
them, `aio.consumer` awaits them. The core is `client.fetch.fetcher`; decoding is
`client.consumer.record_decoder`; a
group's side is in `client.consumer.group_operations`.

Invariants:
    RDR1 Without a group it reads all partitions it is given and commits nothing.
    RDR2 Functions of the application are told without the fetcher's lock, and may call the
        consumer. What one raises comes out of the call, and loses nothing.
    CP1 What an iteration is ahead with goes back or is dropped in the same step that moves a
        position, under the lock: nothing of the old place is handed out behind it.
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
"""Longest `poll`."""

MAX_TIMESTAMP_MS = 2**48 - 1

CLOSE_TIMEOUT_S = 5.0
"""Longest time that `close` waits, unless told otherwise."""


class Reader(Uncopied):
    """See the module."""

    _client: Driver
    _has_doubted_time = False
    _is_dropped = False
    """Whether it is closed because nobody refers to it any more."""
    _awaits = False
    """Whether what functions of the application give is awaited."""

    def _set_up(
        self,
        client: Driver,
        config: ConsumerConfig,
        on_lost: Callable[[Lost], object] | None = None,
        *,
        changed: Changed | None = None,
    ) -> None:
        """Assemble it; `changed`: the lock and the word that something changed."""
        check_functions(awaited=self._awaits, on_lost=on_lost)
        self._config, io_config = config, client.config
        # Jitter and member ids: nothing secret depends on it.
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
        """Partition counts, as a broker told them last."""
        self._topic_uuids: dict[str, bytes] = {}
        """Likewise: a topic that is made again has another."""
        self._replaying: set[Self] = set()
        """The readers of its replays: they are closed with it."""
        self._closed = False
        self._leaves = False
        """Whether somebody closes it: one alone says goodbye."""
        self._has_left = False
        self._group: Group | None = None
        self._marks = Held()
        if config.group is not None:
            self._enter_group(config.group, rng)
        client.attach(self._agent)

    def _enter_group(self, config: GroupConfig, rng: random.Random) -> None:
        """Make the core of a member; before the client runs."""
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
        # Before the group's side, whose turn lets records fail one by one.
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
            self._rng.seed()  # a server in C may fork without Python's hooks: ids must differ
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
                "the partitions of a member are assigned by its group",
                hint="subscribe to topics, or leave group_id out",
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
                    untold += new  # they are assigned: the next poll tells of it (PO7)
            raise

    def _learn(self, topics: Sequence[str]) -> Waits[list[TopicPartition]]:
        """All partitions of `topics`, as a broker tells them."""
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
        """Ask for what was not met before, so that a wrong name or address is told at once.

        Raises:
            UnknownPartition: the topic has fewer.
        """
        new = unknown_topics(partitions, self._known_topics)
        if new:
            yield from self._learn(new)
        refuse_unknown(partitions, self._known_topics)

    @property
    def assignment(self) -> set[TopicPartition]:
        """The partitions that are read."""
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
        """An iteration takes its first step, or `run` begins (LT3)."""
        if group.acks_after:
            group.give()
            with self._changed:
                left = list(filter(self._marks.is_open_alone, follow(group.loops, loop)))
            for record in left:
                self.nack(record, reason=LEFT)
            self._ack_last_list(group)

    def _ack_last_list(self, group: Group) -> None:
        """`ack_policy` after: before more is taken out, which may be the same records again."""
        for record in group.unsettled:
            self.ack(record)
        group.unsettled = ()

    @property
    def _passed_over(self) -> int:
        return self._poller.deserializing.passed_over

    def _do_fill(self) -> Waits[bool]:
        """Wait for records that an iteration can go on with; False: it is closed."""
        try:
            self._client.refuse_io_thread("an iteration")
            if self._group is not None:
                self._ack_last_list(self._group)
                self._group.core.stock.list_size = 0
            yield from self._poller.fill(monotonic_ms() + MAX_WAIT_S * 1000)
        except ClientClosed:
            if not self._closed:
                raise  # nobody asked for this end
            return False
        return True

    def _make_crew(self, bell: Bell, size: int) -> Crew:
        if serving.get() is self._ahead:
            raise InvalidArgument(
                "run() was called by a handler of the same consumer, and would wait for it",
                hint="return from the handler: run() goes on with the next record",
            )
        core = self._in_group("run").core
        config = self._config
        with self._changed:
            self._ahead.max_aside_bytes, self._ahead.size_of = config.buffer_memory, stored_bytes
            if self._poller.deserializes:
                core.held.keeps_sizes, self._ahead.size_of = size > 1, core.held.stored_size
            return Crew(core, self._ahead, self._changed, bell, size)

    def _do_feed(self, crew: Crew) -> Waits[None]:
        """Have records ready for the handlers of `run`, until it is over or this is closed."""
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
                raise  # as above
        if self._closed:
            # Perhaps by a handler, which nobody waits for: the program may end behind `run`.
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
        """Settings of a consumer that replays beside this one."""
        config = self._config
        if config.deserialization_errors == "dead-letter":
            config = replace(config, deserialization_errors="skip")  # to park is the group's matter
        return replace(config, auto_offset_reset="none", group=None, fetch_min_bytes=1)

    # -- State -------------------------------------------------------------------------------

    def health(self) -> Health:
        """Whether this consumer gets on, since when, why not, and what to do. Never waits long."""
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

    # -- Verdicts ----------------------------------------------------------------------------

    def ack(self, record: Record) -> bool:
        """The record was processed: it never comes again to this group.

        It is known by its place and attempt, not by who handed it out: give it to its own consumer.

        Returns:
            False: it had a verdict already, or this member does not hold it any more.
        """
        held = self._marks
        block = held.last
        try:
            place = record.offset - block.base
        except (AttributeError, TypeError):
            # Looked at only now: this runs once per record.
            check_record("ack", record)
            raise
        if (
            0 <= place < block.size
            and record.partition == block.number
            and record.topic == block.topic
            and not block.marks[place]
            and record.attempt == 1  # behind a reset, a retry of before may still be at work
        ):
            block.marks[place] = ACKED
            if held.last is block:
                return True
            # Another thread gave a verdict elsewhere, or ends what is held.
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
        """The record was not processed: it comes again, `max_attempts` deliveries in all.

        Args:
            record: as it was handed out.
            delay_ms: wait so long before that; None: as the group's backoff says.
            reason: a text or an exception; the dead letter tells its first 256 characters.

        Returns:
            False: as for `ack`.
        """
        check_record("nack", record)
        if delay_ms is not None:
            _refuse_reason(delay_ms)
            check_number("delay_ms", delay_ms, 0, MAX_DELAY_MS)
        return self._fail("nack", record, NACK, -1 if delay_ms is None else delay_ms, reason)

    def reject(self, record: Record, reason: Reason = "") -> bool:
        """The record can never be processed: it goes to the dead-letter topic at once.

        In a group without one it is dropped; `describe_group` counts those as `rejected`.

        Returns:
            False: as for `ack`.
        """
        check_record("reject", record)
        return self._fail("reject", record, REJECT, -1, reason)

    def extend(self, record: Record, time_ms: int) -> bool:
        """Give a record `time_ms` until its verdict, instead of `ack_timeout_ms`.

        From now. If records before it in its list still wait for theirs, from the last of those.

        Returns:
            False: as for `ack`.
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

    # -- Offsets of the group ----------------------------------------------------------------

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
        """Go on at `offset`. One outside the log is reported by the next poll.

        Call it as `seek("orders", 0, 42)` or as `seek(TopicPartition("orders", 0), 42)`.

        In a group, going back to before its committed offset moves that, too: what comes from there
        on is the group's work again, with attempts and dead letters. So do the other seeks.
        Going forward settles nothing: `commit` that offset, or the next owner gets what was passed.
        Of seeks with no record between them the last one counts.
        In mode `shared` all of them raise InvalidArgument.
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
        """Those that have come to their end, or whose position is in doubt. Waits for nothing."""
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
        # Positions first: they only move towards the ends that are asked for then.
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
        """Hand out nothing of `partitions` (none given: all) until `resume`.

        "All" are those too that it gets later, up to the next `resume` of any. In a group a pause
        outlasts a rebalance; in mode `shared` their records go to other members.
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
            # What an iteration holds of them comes again.
            back: dict[TopicPartition, list[int]] = {}
            for record in self._ahead.drop({slot.partition for slot in slots}):
                where = TopicPartition(record.topic, record.partition)
                back.setdefault(where, []).append(record.offset)
            for partition, offsets in back.items():
                self._fetcher.turns.take_back(self._fetcher.slots[partition], len(offsets))
                self._fetcher.rewind(self._fetcher.slots[partition], offsets[0])

    def resume(self, *partitions: TopicPartition) -> None:
        """Undo `pause`."""
        with self._changed:
            if self._group is not None:
                # Those too that another member has at the moment: they may come back.
                paused, named = self.paused, set(map(one_partition, partitions))
                self._held(list(named - paused))
                self._group.core.paused = paused - named if named else set()
                self._group.core.pauses_all = False
            else:
                for slot in self._slots(partitions):
                    slot.paused = False
                self._fetcher.pauses_all = False
                self._changed.notify_all()  # what is buffered comes with no answer that says so
        self._agent.wake()

    @property
    def paused(self) -> set[TopicPartition]:
        """Partitions that `pause` holds back."""
        with self._changed:
            if self._group is not None:
                core = self._group.core
                return core.paused.union(core.holdings if core.pauses_all else ())
            return {one for one, slot in self._fetcher.slots.items() if slot.paused}

    # -- The end -----------------------------------------------------------------------------

    def _is_waited_for(self) -> bool:
        """Whether this runs in a function that closing waits for; nothing more is begun then."""
        if self._group is None or serving.get() is not self._ahead:
            return False
        with self._agent.changed:
            self._group.core.stop()
        return True

    def _is_first_to_leave(self) -> bool:
        """Whether nobody closes it yet; who asks does, from now on."""
        with self._agent.changed:
            is_first, self._leaves = not self._leaves, True
        return is_first

    def _await_end(self, until_ms: int) -> Waits[None]:
        """Another thread or task closes it: wait for that."""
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
        mark_closed = partial(setattr, self, "_closed", True)  # noqa: FBT003 the value
        group = self._in_group("close")
        return group.leave(until_ms, cancels, mark_closed, is_dropped=self._is_dropped)

    def _close_to_others(self) -> None:
        self._closed = True
        with self._changed:
            self._marks.end()
            self._changed.notify_all()

    def on_forked(self) -> None:
        """In the child of a fork: refuse, unless nothing was started yet."""
        if self._client.forked:
            self._marks.end()
            self._agent.on_forked()
            self._poller.on_forked()

    # -- Within ------------------------------------------------------------------------------

    def _check_open(self) -> None:
        if self._closed:
            raise ClientClosed("the consumer is closed", hint="make a new one")
        if self._client.forked:
            raise forked_error()
        if self._agent.failure is not None:
            raise self._agent.failure

    def _in_group(self, call: str) -> Group:
        if self._group is None:
            raise InvalidArgument(
                f"{call}() needs a group, and this consumer has none",
                hint="name the group with group_id",
            )
        if self._client.forked:
            raise forked_error()
        return self._group

    @property
    def _changed(self) -> Changed:
        return self._agent.changed

    def _held(self, partitions: Sequence[TopicPartition]) -> list[TopicPartition]:
        """Of a group's: those named, or all."""
        assert self._group is not None, "asked in a group only"
        held = self._group.core.holdings
        for partition in partitions:
            if one_partition(partition) not in held:
                raise self._not_assigned(*one_partition(partition))
        return [one_partition(one) for one in partitions] or list(held)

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
        """Warn of what is hardly a time. Once, and no refusal: records may be dated so."""
        early_ms = next(filter(is_too_early, times_ms), None)
        if early_ms is not None and not self._has_doubted_time:
            self._has_doubted_time = True
            log.warning(
                "%d is taken as milliseconds since 1970, a time before 1974: multiply seconds by "
                "1000; give an offset to seek(), or to replay() as {partition: offset}",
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
                "members of mode `shared` have no positions",
                hint="`ringlog group reset` moves the group; replay() reads beside it",
            )

    def _not_assigned(self, topic: str, partition: int) -> UnknownPartition:
        hint = "assign or subscribe to it first"
        if self._group is not None:
            hint = "a group assigns it a moment after subscribe(), if at all: do this in on_assign"
        return UnknownPartition(f"{topic}-{partition} is not assigned to this consumer", hint=hint)

    def _position(self, slot: Slot) -> int:
        """Never behind a first delivery that is still to come: it may be committed."""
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
            hint="give a reason by its name: nack(record, reason=error)",
        )
