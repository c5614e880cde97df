"""The calls of consumers that mean something in a group: verdicts, commits, coming and going.

Owns those calls; it is a base class of both consumers and nothing of its own. What may wait is a
generator (`client.network.operations`). The core is `client.group.member`. Must not know how
records are fetched.

Invariants:
    CA1 A verdict returns at once and is sent within `core.TICK_MS`; `commit` and `close` wait
        until all of them are stored.
    CA2 A verdict on a record that is not held any more (it took too long, its partition is
        another's by now, or the consumer is closed) is answered with False, never raised: it
        comes again elsewhere. Amid another call of its thread (a signal handler, a `__del__`) it
        is given a moment later, and answered with True.
    CA3 A `commit` does not acknowledge what the application may have failed at: nothing while it
        closes because of an error; with `ack_policy` after nothing amid an exception, and no record
        of a loop but the last that was handed out.

The waits of a member that closes, which a cancellation shortens and does not skip.

Owns the cancellation meanwhile, and the last waits. Must not know the application.

A scope of anyio cancels every await in it anew. Without its last word a member would drop its
verdicts, and be taken for crashed a session later.

Invariants:
    LAW1 Behind a cancellation each wait lasts its `grace_ms` at most, however many more come.
    LAW2 The cancellation is raised where the block is left.

What `poll` does in a group: a list is taken out, and its time begins.

Owns that, and what `ack_policy` after says of the loop before; it is a base class of both
consumers and nothing of its own. Must not know when a list has taken too long
(`client.group.poll_timeout`).

Invariants:
    LT1 No time runs for a list while it is made.
    LT2 What the member has lost or has to give up while deserializers made the list is not in it.
    LT3 With `ack_policy` after, the record that a loop was left at has failed before the next loop
        or `run` takes another: else those that have to wait for it would overtake it.
"""

import contextlib
import logging
import random
import sys
import types
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Self

from ringlog.client.consumer.config import ConsumerConfig
from ringlog.client.consumer.iterations import LEFT, Loop, follow
from ringlog.client.consumer.poll_liveness import Presence
from ringlog.client.consumer.poller import Poller
from ringlog.client.consumer.scheduler import serving
from ringlog.client.errors import DeadlineExceeded, InvalidArgument, error_from, reworded
from ringlog.client.fetch.fetcher import RESETS, Fetcher
from ringlog.client.fetch.io_driver import Callback, FetchAgent
from ringlog.client.fetch.prefetch import Ahead
from ringlog.client.group.ack_sender import unflushed, unstored
from ringlog.client.group.failure_reasons import Reason, text_of
from ringlog.client.group.in_flight import Held
from ringlog.client.group.in_flight_blocks import ACKED
from ringlog.client.group.io_driver import GroupAgent
from ringlog.client.group.member import GroupCore
from ringlog.client.group.membership import Member, MemberState
from ringlog.client.group.poll_timeout import Listing
from ringlog.client.group.rebalance_listener import Callbacks
from ringlog.client.network import shutdown as at_exit
from ringlog.client.network.engine import Driver, forked_error, monotonic_ms
from ringlog.client.network.operations import Told, Until, Waits, ask
from ringlog.client.network.requests import Answer, AtLeader
from ringlog.client.network.shutdown import is_cancellation
from ringlog.client.protocol.chunking import portions
from ringlog.client.protocol.groups import (
    GROUPS_TOPIC,
    NACK,
    REJECT,
    CommitOffsetsRequest,
    CommitOffsetsResponse,
    FetchCommittedRequest,
    FetchCommittedResponse,
    coordinator_partition,
)
from ringlog.client.protocol.messages import EARLIEST, LATEST, Message
from ringlog.client.record import Record
from ringlog.client.runtime.arguments import check_record, named_partition, partition_numbers
from ringlog.client.runtime.backoff import Backoff
from ringlog.client.runtime.config import check_number, check_text
from ringlog.storage.types import TopicPartition

log = logging.getLogger("ringlog.client")

LAST_WORD_MS = 250
"""So long a member that leaves has for its verdicts, however short its time, and as long again to
say goodbye, however they fare: else the group waits for it until its session ends."""

BEGINNINGS_MS = 1_000
"""So long it waits at most until its group has stored where it begins: a leader may be away."""

WaitUntil = Callable[[Callable[[], bool], int], Waits[bool]]


class LastWaits:
    """See the module; a context manager."""

    def __init__(self, wait_until: WaitUntil) -> None:
        self._wait_until = wait_until
        self._cancelled: BaseException | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: types.TracebackType | None,
    ) -> None:
        if self._cancelled is not None and isinstance(error, Exception | None):
            raise self._cancelled

    def until(self, done: Callable[[], bool], until_ms: int, *, grace_ms: int) -> Waits[bool]:
        """Wait until something is so; False: time was up."""
        while True:
            if self._cancelled is not None:
                until_ms = min(until_ms, monotonic_ms() + grace_ms)
            try:
                return (yield from self._wait_until(done, until_ms))
            except BaseException as error:
                if not is_cancellation(error):
                    raise
                self._cancelled = self._cancelled or error


def last_word(core: GroupCore, waits: LastWaits, until_ms: int) -> Waits[None]:
    """Have the verdicts stored, and leave the group; the lock of the consumer is held."""
    until_ms = max(until_ms - LAST_WORD_MS, monotonic_ms() + LAST_WORD_MS)
    open_ones = partial(unflushed, core.holdings, core.flush(monotonic_ms()))
    yield from waits.until(lambda: not open_ones(), until_ms, grace_ms=LAST_WORD_MS)
    if left := [one for one in open_ones() if one.has_own_verdicts]:
        log.warning("records may come again: %s", unstored(left, core.line.trouble))
    # Else a new group has no offsets: it would show no lag, and count no loss.
    soon_ms = min(until_ms, monotonic_ms() + BEGINNINGS_MS)
    yield from waits.until(lambda: _has_begun(core), soon_ms, grace_ms=0)
    core.member.leave()
    until_ms += LAST_WORD_MS
    yield from waits.until(lambda: core.member.is_out, until_ms, grace_ms=LAST_WORD_MS)


def _has_begun(core: GroupCore) -> bool:
    return all(one.begun or one.is_revoked for one in core.holdings.values())


MAX_DELAY_MS = 7 * 86_400_000


class GroupCalls:
    """See the module."""

    _config: ConsumerConfig
    _client: Driver
    _fetcher: Fetcher
    _agent: FetchAgent
    _ahead: Ahead
    _poller: Poller
    _known_topics: dict[str, int]
    _topic_uuids: dict[str, bytes]
    _closed: bool
    _group: GroupAgent | None
    _presence: Presence
    _marks: Held
    _unsettled: Sequence[Record]
    _given_amid: deque[Callable[[], bool]]
    _is_dropped = False
    """Whether it is closed because nobody refers to it any more."""
    _leaves_failing = False
    _loops: list[Loop[Any]]
    _leaves: bool
    """Whether somebody closes it: one alone says goodbye."""
    _has_left: bool
    _begun_amid: BaseException | None
    """What was being handled when the consumer was made: that is another's. Kept until it closes,
    for a later error could get the same `id`."""

    def _check_open(self) -> None:
        raise NotImplementedError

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
            return self._give_later(partial(self.ack, record))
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
        self._in_group("extend")
        if self._agent.changed.is_mine:
            return self._give_later(partial(self.extend, record, time_ms))
        with self._agent.changed:
            return self._marks.extend(record, monotonic_ms(), time_ms)

    def _fail(self, call: str, record: Record, kind: int, delay_ms: int, reason: Reason) -> bool:
        reason = text_of(reason)
        group = self._in_group(call)
        if self._agent.changed.is_mine:
            return self._give_later(partial(self._fail, call, record, kind, delay_ms, reason))
        with self._agent.changed:
            done = self._marks.fail(record, kind, delay_ms, reason)
            if done:
                group.core.failed(record)
        group.wake()
        return done

    def _give_later(self, verdict: Callable[[], bool]) -> bool:
        """This thread is amid a call already, with things half done: the next call gives it."""
        self._given_amid.append(verdict)
        # Or the IO thread, if that is sooner.
        self._client.post(self._give)
        return True

    def _give(self, _now_ms: int = 0) -> None:
        """Give the verdicts that came amid a call, before another call settles these records."""
        for _ in range(len(self._given_amid)):
            with contextlib.suppress(IndexError):  # another thread was faster
                self._given_amid.popleft()()

    # -- Offsets -----------------------------------------------------------------------------

    def _do_commit(
        self, offsets: Mapping[TopicPartition, int] | None, metadata: str
    ) -> Waits[None]:
        if offsets is not None:
            offsets = partition_numbers("offsets", offsets, 2**63 - 1)
        check_text("metadata", metadata)
        group = self._in_group("commit")
        self._check_open()
        self._client.refuse_io_thread("commit()")
        if offsets and group.core.is_shared:
            raise InvalidArgument(
                "members of mode `shared` commit no offsets: others hold records below them",
                hint="ack each record, or commit() without offsets; reset_group moves the group",
            )
        self._give()
        until_ms = monotonic_ms() + self._client.config.request_timeout_ms
        if offsets is None:
            self._ack_for_commit()
        with self._agent.changed:
            if wanted := group.core.flush(monotonic_ms()):
                yield from group.wait_until(lambda: group.core.is_flushed(wanted), until_ms)
            if left := unflushed(group.core.holdings, wanted):
                if (failure := self._agent.failure) is not None:
                    hint = "unless they had arrived, the group gets those records again"
                    raise reworded(failure, about="not all verdicts are confirmed", hint=hint)
                raise DeadlineExceeded(
                    unstored(left, group.core.line.trouble),
                    hint="they go on being sent; call commit() again to wait for them",
                )
        if offsets:
            try:
                yield from self._commit_at(group, offsets, metadata)
            finally:
                group.wake()  # what it has passed may have held others up

    def _ack_for_commit(self) -> None:
        """What `commit` says of records without a verdict (CA3)."""
        is_amid = sys.exception() is not None and sys.exception() is not self._begun_amid
        if self._leaves_failing or (self._acks_after and is_amid):
            return
        with self._agent.changed:
            held = self._marks
            older = (one.at for one in self._loops if one.at and one.at is not held.current)
            held.ack_seen([*self._ahead.out_of_turn, *filter(held.is_open_alone, older)])

    @property
    def _acks_after(self) -> bool:
        return self._config.group is not None and self._config.group.ack_policy == "after"

    def _do_committed(self, topic: object, partition: int | None) -> Waits[int | None]:
        where = named_partition(topic, partition)
        return (yield from self._committed_in([where.topic])).get(where)

    def _committed_here(self) -> Waits[dict[TopicPartition, int]]:
        """First offset that is not settled, of each partition that is held and has one."""
        with self._agent.changed:
            held = self._in_group("lag").core.assignment
        found = yield from self._committed_in({one.topic for one in held})
        return {one: offset for one, offset in found.items() if one in held}

    def _committed_in(self, topics: Iterable[str]) -> Waits[dict[TopicPartition, int]]:
        """The same of all partitions of some topics."""
        body = FetchCommittedRequest(
            self._in_group("committed").core.member.group_id, sorted(topics)
        )
        rows = (yield from self._ask_coordinator(body)).expect(FetchCommittedResponse).partitions
        return {
            TopicPartition(row.topic, row.partition): row.offset for row in rows if row.offset >= 0
        }

    def _commit_at(
        self, group: GroupAgent, offsets: Mapping[TopicPartition, int], metadata: str
    ) -> Waits[None]:
        member, named = group.core.member, []
        with self._agent.changed:
            for place, offset in offsets.items():
                named.append((group.core.holding_of(TopicPartition(*place)), offset))
                named[-1][0].check_commit(offset)
            rows = [one.commit_row(offset, metadata) for one, offset in named]
        refusal = None
        for part in portions(rows):
            body = CommitOffsetsRequest(member.group_id, member.member_id, member.epoch, rows[part])
            answer = yield from self._ask_coordinator(body)
            results = answer.expect(CommitOffsetsResponse).results
            with self._agent.changed:
                for (one, _), row, result in zip(named[part], rows[part], results, strict=True):
                    one.commits_to = 0
                    if result.error is not None:
                        refusal = refusal or error_from(result.error)
                    elif (
                        result.ledger is not None and group.core.holdings.get(one.partition) is one
                    ):
                        one.on_committed(row, result.ledger, monotonic_ms())
        if refusal is not None:
            raise refusal

    # -- Membership --------------------------------------------------------------------------

    def _enter_group(self, rng: random.Random) -> None:
        """Make the core of a member, when there is a group; before the client runs."""
        config, io_config = self._config.group, self._client.config
        self._group, self._marks, self._unsettled = None, Held(), ()
        self._given_amid, self._loops = deque(), []
        self._leaves = self._has_left = False
        if config is None:
            return
        self._begun_amid = at_exit.error_in_flight()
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
        core.held.acks_lists = config.ack_policy == "after"
        core.held.rejects_spoiled = self._config.deserialization_errors == "dead-letter"
        if self._config.key_deserializer is not None:
            core.held.keeps_keys = True
            self._ahead.key_of = core.held.stored_key
        self._marks, core.stock.ahead = core.held, self._ahead
        self._agent.finders.append(ranges)
        self._group = GroupAgent(self._client, self._agent, core)
        self._presence = Presence(core, self._ahead, self._agent)
        self._poller.join(self._group, member.group_id, ranges, self._presence)
        # Before the group's side, whose turn lets records fail one by one.
        self._client.attach(self._presence)
        self._client.attach(self._group)

    def _join_group(
        self, topics: tuple[str, ...], on_assign: Callback | None, on_revoke: Callback | None
    ) -> Waits[None]:
        group = self._in_group("subscribe")
        self._client.refuse_io_thread("subscribe()")
        core, member = group.core, group.core.member
        until_ms = monotonic_ms() + self._client.config.request_timeout_ms
        with self._agent.changed:
            # One at a time: else one would hear the answer to the other.
            if core.subscribers and not (
                yield from group.wait_until(lambda: not core.subscribers, until_ms)
            ):
                self._check_open()
                raise DeadlineExceeded(
                    "another subscribe() of this consumer has not ended; nothing was changed",
                    hint="make one call after the other",
                )
            group.callbacks.offer(topics, Callbacks(on_assign, on_revoke))
            counts = {self._topic_uuids[topic]: self._known_topics[topic] for topic in topics}
            core.join(topics, counts)

            def is_over() -> bool:
                self._check_open()
                return core.is_joined or bool(member.failure or member.refusal)

            core.subscribers += 1
            try:
                is_answered = yield from group.wait_until(is_over, until_ms)
            finally:
                core.subscribers -= 1
                self._agent.changed.notify_all()
            if (refusal := member.refusal) is not None:
                member.refusal = None
                raise refusal
            if not is_answered:
                self._check_open()
                why = "no answer came" if member.trouble is None else member.trouble.cause
                raise DeadlineExceeded(
                    f"group {member.group_id!r} did not let this member in: {why}",
                    hint="try again, or raise request_timeout_ms",
                )
            if member.failure is not None:
                raise member.failure
            # The coordinator revokes the topics that were left only later.
            core.shut(self._ahead)
        group.wake()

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
        """Send the verdicts, tell the application, and go. `cancels` end the handlers of `run`."""
        group = self._in_group("close")
        self._give()
        core = group.core
        reason = self._presence.why_left(self._begun_amid, is_dropped=self._is_dropped)
        self._leaves_failing = reason is not None
        with LastWaits(group.wait_until) as waits:
            with self._agent.changed:
                core.stop()
                if self._ahead.running and not self._client.is_io_thread:
                    # Handlers of `run` have half of the time to end, so that their verdicts count.
                    half_ms = (monotonic_ms() + until_ms) // 2
                    yield from waits.until(lambda: not self._ahead.running, half_ms, grace_ms=0)
                for cancel in cancels:
                    cancel()  # before `on_revoke`, which may need what they hold
                assigned, on_revoke = sorted(core.assignment), group.callbacks.in_force().on_revoke
            before = serving.get()
            try:
                if assigned and on_revoke is not None:
                    serving.set(self._ahead)
                    yield Told(partial(on_revoke, assigned))
            finally:
                serving.set(before)
                self._closed, self._begun_amid = True, None
                if core.member.state is not MemberState.OUT and not self._client.is_io_thread:
                    with self._agent.changed:
                        self._agent.changed.notify_all()
                        self._presence.leave(reason)
                        # Before the last verdicts are collected: none can come behind them.
                        self._marks.end()
                        yield from last_word(core, waits, until_ms)

    def _ask_coordinator(self, body: Message) -> Waits[Answer]:
        timeout_ms = self._client.config.request_timeout_ms
        return ask(self._coordinator, body, timeout_ms=timeout_ms)

    def _in_group(self, call: str) -> GroupAgent:
        if self._group is None:
            raise InvalidArgument(
                f"{call}() needs a group, and this consumer has none",
                hint="name the group with group_id",
            )
        if self._client.forked:
            raise forked_error()
        return self._group

    @property
    def _coordinator(self) -> AtLeader:
        config = self._config.group
        assert config is not None, "in a group"
        return AtLeader(GROUPS_TOPIC, coordinator_partition(config.group_id))


def _refuse_reason(delay_ms: object) -> None:
    if isinstance(delay_ms, str | BaseException):
        raise InvalidArgument(
            f"delay_ms is {delay_ms!r}, not an integer",
            hint="give a reason by its name: nack(record, reason=error)",
        )


FAR_MS = 2**62
"""When the time of a list begins that is not whole yet."""


class ListCalls(GroupCalls):
    """See the module."""

    def _begin_loop(self, loop: Loop[Any]) -> None:
        """An iteration takes its first step, or `run` begins (LT3)."""
        if self._acks_after:
            self._give()
            with self._agent.changed:
                left = list(filter(self._marks.is_open_alone, follow(self._loops, loop)))
            for record in left:
                self.nack(record, reason=LEFT)
            self._ack_last_list()

    def _poll_in_group(self, max_records: int, wait_ms: int) -> Waits[list[Record]]:
        group, listing = self._in_group("poll"), Listing(FAR_MS, is_returned=False)
        group.core.stock.list_size = max_records
        self._give()
        self._ack_last_list()
        try:
            return (yield from self._take_list(group, listing, max_records, wait_ms))
        except (Exception, KeyboardInterrupt, SystemExit):
            with self._agent.changed:
                group.core.give_back_list(listing, self._ahead)
            raise

    def _ack_last_list(self) -> None:
        """`ack_policy` after: before more is taken out, which may be the same records again."""
        for record in self._unsettled:
            self.ack(record)
        self._unsettled = ()

    def _take_list(
        self, group: GroupAgent, listing: Listing, max_records: int, wait_ms: int
    ) -> Waits[list[Record]]:
        held = self._marks

        def note(begins: bool) -> None:  # noqa: FBT001 as the poller calls it
            held.listing = listing if begins else None
            listing.since_ms = FAR_MS if begins else monotonic_ms()

        until_ms = monotonic_ms() + wait_ms
        while records := (yield from self._poller.poll(max_records, until_ms, note)):
            if self._poller.was_slow:
                with self._agent.changed:
                    records = _still_held(group.core, records)
            if records:
                break
        if records:
            with self._agent.changed:
                held.put_in(listing, records)
            listing.since_ms = monotonic_ms()
            listing.is_single = len(records) == 1
            held.current = records[-1]
            if self._acks_after:
                self._unsettled = tuple(records)  # the list is the application's
            if held.acks_lists:
                # One verdict for all of them, when each has had its time.
                listing.since_ms += (len(records) - 1) * group.core.ack_timeout_ms
        listing.is_returned = True
        return records


def _still_held(core: GroupCore, records: list[Record]) -> list[Record]:
    """LT2; the others go back."""
    wanted = set() if core.is_still(monotonic_ms()) else core.assignment - core.unwanted
    core.give_back([one for one in records if (one.topic, one.partition) not in wanted])
    return list(filter(core.held.is_open, records))
