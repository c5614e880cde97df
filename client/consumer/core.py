"""What both consumers are: assignment, taking out, state, coming and going.

Owns what a consumer keeps, and its calls as generators (`client.network.operations`); `Consumer`
blocks for
them, `aio.consumer` awaits them. The core is `client.fetch.fetcher`; decoding is
`client.consumer.record_decoder`; a
group's side is in `client.group`.

Invariants:
    RDR1 Without a group it reads all partitions it is given and commits nothing.
    RDR2 Functions of the application are told without the fetcher's lock, and may call the
        consumer. What one raises comes out of the call, and loses nothing.
"""

import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Self

from ringlog.client.consumer.config import ConsumerConfig
from ringlog.client.consumer.group_operations import ListCalls
from ringlog.client.consumer.poller import Poller
from ringlog.client.consumer.positions import Positions
from ringlog.client.consumer.scheduler import Bell, Crew, serving
from ringlog.client.errors import (
    ClientClosed,
    DeadlineExceeded,
    InvalidArgument,
    RinglogError,
    UnknownPartition,
    error_from,
    reworded,
)
from ringlog.client.fetch.fetcher import RESETS, Lost
from ringlog.client.fetch.health import health_of
from ringlog.client.fetch.io_driver import Callback, FetchAgent
from ringlog.client.fetch.offsets import refuse_unknown, unknown_topics
from ringlog.client.fetch.prefetch import stored_bytes
from ringlog.client.group.assigned_partition import Holding
from ringlog.client.group.deserializer_watchdog import Overseer
from ringlog.client.group.health import health_in_group, side_slots
from ringlog.client.group_info import for_group
from ringlog.client.health import Health, dated
from ringlog.client.network.engine import Driver, forked_error, monotonic_ms, new_rng, wall_ms
from ringlog.client.network.operations import Changed, Told, Until, Waits, ask, is_cut
from ringlog.client.network.requests import ANY_BROKER, PATIENCE_MS
from ringlog.client.protocol.group_admin import DescribeGroupRequest, DescribeGroupResponse
from ringlog.client.protocol.messages import EARLIEST, LATEST, MetadataRequest, MetadataResponse
from ringlog.client.record import Record
from ringlog.client.runtime.arguments import check_timeout, several_partitions, topic_names
from ringlog.client.runtime.config import check_functions, check_number
from ringlog.client.runtime.no_copy import Uncopied
from ringlog.storage.types import TopicPartition

log = logging.getLogger("ringlog.client")

MAX_WAIT_S = 86_400
"""Longest `poll`."""

CLOSE_TIMEOUT_S = 5.0
"""Longest time that `close` waits, unless told otherwise."""


class Reader(ListCalls, Positions, Uncopied):
    """See the module."""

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
        self._enter_group(rng)
        if (group := self._group) is not None and self._poller.deserializes:
            shown, lock = self._poller.deserializing, self._agent.changed
            client.attach(Overseer(group.core, self._ahead, shown, lock, group.wake))
        client.attach(self._agent)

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
            yield from self._join_group(names, on_assign, on_revoke)
            if RESETS[self._config.auto_offset_reset] == LATEST:
                yield from self._await_beginnings(found)
        else:
            yield from self._assign(found, names, on_assign, on_revoke)

    def _await_beginnings(self, partitions: list[TopicPartition]) -> Waits[None]:
        """Until the group has stored where it begins: what is sent from then on is not passed.

        The IO thread of whoever owns a partition sees to that; it needs no poll.
        """
        until_ms, pause_ms = monotonic_ms() + self._client.config.request_timeout_ms, 10
        topics = {one.topic for one in partitions}
        while missing := set(partitions).difference((yield from self._committed_in(topics))):
            if monotonic_ms() >= until_ms:
                log.warning("%s: its group has not begun yet, and may pass records", min(missing))
                return
            with self._changed:
                self._check_open()
                yield Until(min(until_ms, monotonic_ms() + pause_ms))
            pause_ms = min(2 * pause_ms, PATIENCE_MS)

    def _await_share(self) -> Waits[None]:
        """Until this member has partitions and knows where they begin, or is to have none.

        Where it is not known of one, that is raised: a lag without it would be too small.
        """
        core = self._in_group("lag").core
        beginning: list[Holding] = []

        def is_known() -> bool:
            beginning[:] = filter(_is_beginning, core.holdings.values())
            for one in beginning:
                if one.slot is not None and one.slot.trouble and not one.slot.trouble.retriable:
                    raise reworded(
                        one.slot.trouble, about=f"the lag of {one.partition} is not known"
                    )
            return bool(core.holdings) and not beginning

        if not (yield from self._await_grant("lag", is_known)):
            if beginning:
                raise _not_begun(beginning[0], core.line.trouble)
            raise _not_handed_out(core.member.group_id, "ask again")

    def _await_some(self) -> Waits[None]:
        """Until this member has partitions of its topics; raises where it gets none.

        Also until the group has begun in them: else a seek might decide where, or not, by chance.
        """
        core = self._in_group("seek").core
        member = core.member

        def held() -> list[Holding]:
            topics = set(member.topics)
            return [one for one in core.holdings.values() if one.partition.topic in topics]

        def has_begun() -> bool:
            mine = held()
            waiting = (one for one in mine if one.slot is not None and not one.slot.trouble)
            return bool(mine) and not any(map(_is_beginning, waiting))

        if core.is_shared or not member.topics:
            return
        is_in_time = yield from self._await_grant("seek", has_begun)
        with self._changed:
            if held() or member.is_gone:
                return
        advice = "nothing was moved: seek in on_assign, or reset the group"
        if not is_in_time:
            raise _not_handed_out(member.group_id, advice)
        raise UnknownPartition(
            f"group {member.group_id!r} has no partition for this member: others hold all, and one "
            "that has died keeps them for session_timeout_ms",
            hint=advice,
        )

    def _await_grant(self, call: str, is_enough: Callable[[], bool]) -> Waits[bool]:
        """Until `is_enough`, or this member is to have no partition; False: neither in time.

        To be told of none says nothing yet: another member may still have to give them back.
        """
        group = self._in_group(call)
        self._client.refuse_io_thread(f"{call}()")
        core, member = group.core, group.core.member
        until_ms, pause_ms = monotonic_ms() + self._client.config.request_timeout_ms, 10

        def is_over() -> bool:
            self._check_open()
            return is_enough() or member.is_gone

        while True:
            with self._changed:
                if (yield from group.wait_until(is_over, min(until_ms, monotonic_ms() + pause_ms))):
                    return True
                has_some = bool(core.holdings)
            if not (has_some or core.is_shared):
                answer = yield from self._ask_coordinator(DescribeGroupRequest(member.group_id))
                found = answer.expect(DescribeGroupResponse)
                owned = {row.member_id: row.owned for row in found.members}
                if found.state == "stable" and owned.get(member.member_id) == []:
                    return True
            if monotonic_ms() >= until_ms:
                return False
            pause_ms = min(2 * pause_ms, PATIENCE_MS)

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
        if self._group is not None:
            return (yield from self._poll_in_group(max_records, wait_ms))
        return (yield from self._poller.poll(max_records, monotonic_ms() + wait_ms))

    @property
    def _passed_over(self) -> int:
        return self._poller.deserializing.passed_over

    def _do_fill(self) -> Waits[bool]:
        """Wait for records that an iteration can go on with; False: it is closed."""
        try:
            self._client.refuse_io_thread("an iteration")
            self._ack_last_list()
            if self._group is not None:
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
        self._ack_last_list()
        try:
            while not crew.is_over:
                with self._changed:
                    self._check_open()
                    until_ms = crew.look(monotonic_ms())
                    group.nudge()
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


def _is_beginning(holding: Holding) -> bool:
    """Whether the group has yet to store where it begins there."""
    return not (holding.begun or holding.is_revoked)


def _not_handed_out(group_id: str, advice: str) -> DeadlineExceeded:
    return DeadlineExceeded(
        f"group {group_id!r} has not handed out its partitions yet",
        hint=f"{advice}; ringlog group describe {group_id} shows who has them",
    )


def _not_begun(holding: Holding, trouble: RinglogError | None) -> DeadlineExceeded:
    why = (holding.slot and holding.slot.trouble) or trouble
    return DeadlineExceeded(
        f"the lag of {holding.partition} is not known: {why.cause if why else 'no answer came'}",
        hint="ask again; ringlog group describe tells of the other partitions",
    )
