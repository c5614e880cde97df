"""Leases records to the members of a shared-mode group.

`LeaseHandler` serves Acquire requests, `LeaseScheduler` chooses the partitions to lease from, and
`broker.groups.state.lease_policy` chooses the records within a partition.

- A waiting request is answered when records become available, at its deadline, or when its member
  is removed. Each member has at most one waiting request, and a share consumer one per broker.
- A closed connection gets no lease. A lease whose response cannot be sent ends at once, and uses
  no attempt. Leases that were sent stay, so that a record that kills its member is charged.
- No member fetches its way into a gap left by retention, so each gap is reported explicitly, at
  most once, to the next member that asks for records of that topic.
- When one waiting request finds no records, the search is skipped for equivalent requests. Most
  workers in a pool are idle, and every event would otherwise cost one search per worker.
- Searches visit only the group's active ledgers, so idle partitions cost nothing.

An isolation batch is a small set of suspected poison records that is delivered with nothing else in
flight, so that a crash can be blamed on it (see "Isolation" in docs/reference/groups.md).
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Container, Hashable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, partial
from itertools import pairwise
from typing import NamedTuple, Protocol

from ringlog.broker.groups.context import CoordinatorContext
from ringlog.broker.groups.heartbeats import HeartbeatHandler
from ringlog.broker.groups.leases.share_locks import CHECK_INTERVAL_MS, ShareLocks, is_last_check
from ringlog.broker.groups.leases.waiting_acquires import WaitingAcquire, WaitingAcquires
from ringlog.broker.groups.state.assignors import PartitionKey
from ringlog.broker.groups.state.commands import Leased
from ringlog.broker.groups.state.group import Group
from ringlog.broker.groups.state.holds import has_unleased_hold
from ringlog.broker.groups.state.isolation_limit import IsolationLimit
from ringlog.broker.groups.state.lease_policy import (
    acquire,
    count_available,
    first_suspect,
    has_waited,
    isolation_batch,
    needs_final_check,
    return_unsent,
    sample,
    unreported_leases,
)
from ringlog.broker.groups.state.ledger import Ledger
from ringlog.broker.runtime.interface import Reply, Timer
from ringlog.client.errors import BrokerError, InvalidRequest
from ringlog.client.group.offset_ranges import RangeSet
from ringlog.client.protocol.groups import NO_OFFSET, Acquired, AcquireRequest, AcquireResponse, Gap

TIME_SLICE_MS = 1_000
MAX_WIDTH = 8
"""Maximum partitions that a member works on at once.

A member's lease buffer holds two fetch responses for each.
"""

SMALL_BACKLOG = 10

Backlogs = Mapping[PartitionKey, tuple[int, int]]
"""Maps each partition with available records to (due retries, new records)."""

LeaseFn = Callable[[PartitionKey, int], int]
"""Leases up to the given number of records from a partition and returns the quota used."""


@dataclass
class _MemberState:
    """The scheduling state of one member."""

    until_ms: dict[PartitionKey, int] = field(default_factory=dict)
    """The member's current partitions, each with the end of its time slice."""
    new: set[PartitionKey] = field(default_factory=set)
    """The current partitions that were added by the member's latest lease."""
    left_ms: dict[PartitionKey, int] = field(default_factory=dict)
    """Partitions that the member has left to other members, and since when."""
    paused: frozenset[PartitionKey] = frozenset()
    leases: int = 0


class LeaseScheduler:
    """Chooses the partitions for each member's next lease. Times are monotonic milliseconds.

    A member reads ahead only while its leases continue each other. It therefore stays on a few
    partitions. The state is not persisted.

    - A member stays on one partition per handler, up to `MAX_WIDTH`, for `TIME_SLICE_MS` times that
      number. Handlers need several partitions because records with the same key run one at a time.
      The slice starts at the member's next request, since it is busy with earlier records until
      then.
    - The member then moves to the partition that has waited longest, avoiding those that other
      members are on. A partition that it has left to others for two full rotations comes first,
      because those members may be slow.
    - Up to half of each lease goes first to due retries, and then to partitions that have at most
      `SMALL_BACKLOG` records or that this half would empty. The limit prevents starvation.
    - A member that has just paused a partition gets one lease spread over all the others. If a
      broker is unresponsive, the member thus discovers all affected partitions at once.
    - None of these rules makes a lease smaller.
    """

    def __init__(self) -> None:
        self._members: dict[str, _MemberState] = {}
        self._with_turns: dict[str, _MemberState] = {}
        """The members that may still be on a partition. Idle members are not visited."""
        self._served: dict[PartitionKey, int] = {}
        """A sequence number per partition, renewed each time it is served and not emptied."""
        self._serial = 0

    def prune(self, members: Collection[str]) -> None:
        """Drop the state of departed members once there are more entries than members."""
        if len(self._members) > len(members):
            self._members = {
                name: state for name, state in self._members.items() if name in members
            }
            self._with_turns = {
                name: state for name, state in self._with_turns.items() if name in members
            }

    def schedule(
        self, request: AcquireRequest, waiting: Backlogs, most: int, now_ms: int, give: LeaseFn
    ) -> None:
        """Choose the partitions for one lease of at most `most` records.

        `waiting` maps each partition that has records to its backlog, and its order breaks ties.
        `give` is called to lease records from each chosen partition.
        """
        state = self._members.setdefault(request.member_id, _MemberState())
        before, state.paused = state.paused, frozenset(request.paused)
        if not waiting:
            return
        if state.paused - before:
            spread(list(waiting), most, give)
            return
        # A busy member's next request arrives shortly after its slice ends, so allow a grace
        # period.
        taken = {
            key
            for other in self._with_turns.values()
            for key, until_ms in other.until_ms.items()
            if other is not state and now_ms < until_ms + TIME_SLICE_MS
        }
        state.leases += 1
        half = (most + state.leases % 2) // 2  # round up every other time, for 1-record leases
        if len(waiting) > 1:  # with one partition, prioritizing would only split the lease
            most -= _lease_priority_records(waiting, taken, half, give)
        width = min(max(request.handlers, 1), MAX_WIDTH)
        turns = state.until_ms | dict.fromkeys(state.new, now_ms + width * TIME_SLICE_MS)
        own = state.until_ms = {
            key: at_ms for key, at_ms in turns.items() if now_ms < at_ms and key in waiting
        }
        before_own = set(own)
        line = self._preference_order(state, waiting, taken, now_ms)
        line[:width] = sorted(line[:width], key=self._rank)
        exhausted: set[PartitionKey] = set()

        def give_turn(key: PartitionKey, count: int) -> int:
            if key in exhausted:
                return 0
            used = give(key, count)
            if used < count:
                own.pop(key, None)  # emptied, so it keeps its rank and delays no others
                if waiting[key] == (0, used):
                    exhausted.add(key)  # its whole backlog is leased, so skip the second search
            else:
                own.setdefault(key, now_ms + width * TIME_SLICE_MS)
                state.left_ms.pop(key, None)
                self._served[key] = self._serial = self._serial + 1
            return used

        spread(line, most, give_turn, width)
        state.new = own.keys() - before_own
        self._with_turns[request.member_id] = state
        self._with_turns = {
            name: one
            for name, one in self._with_turns.items()
            if now_ms < max(one.until_ms.values(), default=-TIME_SLICE_MS) + TIME_SLICE_MS
        }

    def _preference_order(
        self, state: _MemberState, waiting: Backlogs, taken: Container[PartitionKey], now_ms: int
    ) -> list[PartitionKey]:
        """Return the partitions in preference order, starting with the member's current ones."""
        own, before = state.until_ms, state.left_ms
        left = state.left_ms = {
            key: before.get(key, now_ms)
            for key in waiting
            if key not in own and (key in taken or key in before)
        }
        long_ago_ms = now_ms - 2 * len(waiting) * TIME_SLICE_MS

        def place(key: PartitionKey) -> tuple[int, int]:
            if key in own:
                return 0, 0
            if left.get(key, now_ms) <= long_ago_ms:
                return 1, left[key]
            return (3 if key in taken else 2), self._rank(key)

        return sorted(waiting, key=place)

    def _rank(self, key: PartitionKey) -> int:
        return self._served.get(key, 0)


def spread(keys: list[PartitionKey], most: int, give: LeaseFn, width: int = 0) -> None:
    """Lease `most` records in equal shares, then fill any remainder from all partitions.

    The shares go to the first `width` partitions that have records, or to all if `width` is 0.
    """
    share = -(-most // max(1, width or len(keys)))
    for portion in (share, most):
        for key in keys:
            if most <= 0:
                return
            most -= give(key, min(portion, most))


def _lease_priority_records(
    waiting: Backlogs, taken: Container[PartitionKey], most: int, give: LeaseFn
) -> int:
    """Lease due retries, then small backlogs, and return the quota used."""
    left = most
    for key, (due, _) in waiting.items():
        if due and left > 0:
            left -= give(key, min(due, left))
    for key, (_, fresh) in waiting.items():
        if left > 0 and 0 < fresh <= (SMALL_BACKLOG if key in taken else max(left, SMALL_BACKLOG)):
            left -= give(key, min(fresh, left))
    return most - left


MAX_ACQUIRE_MS = 30_000
MAX_ACQUIRED = 10_000


class _Give(Protocol):
    """A `LeaseFn` that can leave out the records that wait after an outage error."""

    def __call__(self, key: PartitionKey, count: int, *, skips_waiting: bool = False) -> int: ...


class _Holds(NamedTuple):
    """The kinds of leases that a member has. An overdue lease counts only as `overdue`."""

    ordinary: bool = False
    batch: bool = False
    final_check: bool = False
    overdue: bool = False


_NOTHING = _Holds()


@cache
def _holds_of(kinds: frozenset[str]) -> _Holds:
    """Convert from field names. Cached, because each request needs this for every member."""
    return _Holds(**dict.fromkeys(kinds, True))


class LeaseHandler:
    """Serves the Acquire requests of one shared-mode group."""

    def __init__(
        self, context: CoordinatorContext, heartbeats: HeartbeatHandler, locks: ShareLocks
    ) -> None:
        self._locks = locks
        self._heartbeats, self._changes_seen = heartbeats, heartbeats.changes
        self._context = context
        self._group_id, self._group = heartbeats.group_id, heartbeats.group
        self._batch_sizer, self._scheduler = heartbeats.batch_sizer, LeaseScheduler()
        self._limit = IsolationLimit()
        self._waiting = WaitingAcquires()
        self._unsent: dict[Reply, str] = {}
        """The replies that wait for new leases to commit, each with its member."""
        self._gaps: dict[tuple[str, int], RangeSet] = {}
        """Retention gaps that have not been reported yet, by topic and partition."""
        self._timer: Timer | None = None
        self._due_ms = 0
        """Monotonic time at which `_timer` fires."""

    def acquire(self, request: AcquireRequest, reply: Reply) -> None:
        """Lease records to a member, waiting if none are available."""
        if not reply.is_connected:
            reply.send(AcquireResponse([]))  # the member may be waiting on a newer connection
            return
        self._stop_waiting(request)
        self._deactivate_idle()
        member_id, runtime = request.member_id, self._context.runtime
        now_ms, began_ms = runtime.monotonic_ms(), self._context.log.now_ms()
        holds = self._holders().get(member_id, _NOTHING)
        if repeated := self._unreported_leases(request):
            self._reply(member_id, reply, self._response(member_id, repeated), is_repeat=True)
            return
        limit_ms = self._track_hold_up(request, holds)
        if limit_ms is not None and now_ms >= limit_ms:
            holds = self._mark_overdue(member_id)
        body = self._response(member_id, self._lease(request, holds))
        wait_ms = min(max(request.wait_ms, 0), MAX_ACQUIRE_MS)
        if body.ranges or body.gaps or wait_ms == 0:
            self._reply(member_id, reply, body)
            return
        timer = runtime.call_at(now_ms + wait_ms, lambda: self._stop_waiting(request))
        waiter = WaitingAcquire(request, reply, timer, now_ms + wait_ms)
        self._waiting.add(waiter, self._group.membership.members[member_id].topics)
        self._limit_wait(waiter, holds)
        self._await_retries(began_ms)

    def serve_waiting(self) -> None:
        """Lease any available records to the waiting requests."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if not self._waiting:
            return
        self._deactivate_idle()
        self._follow_members()
        holders, has_suspects = self._holders(), self._has_suspects
        unserved: set[object] = set()
        finished: set[Hashable] = set()
        now_ms, began_ms = self._context.runtime.monotonic_ms(), self._context.log.now_ms()
        waiters = self._waiting.oldest_first(finished)
        if has_suspects:
            waiters = iter(sorted(waiters, key=lambda one: self._excludes_suspects(one.request)))
        for waiter in waiters:
            member_id = waiter.request.member_id
            if not waiter.reply.is_connected:
                self._stop_waiting(waiter.request)
                continue
            holds = holders.get(member_id, _NOTHING)
            is_on_break = not holds.batch and self._limit.takes_break(member_id, now_ms)
            may_be_closing = has_suspects and self._locks.may_be_closing(member_id)
            request_key = (waiter.line, holds, is_on_break, may_be_closing)
            if request_key not in unserved and not self._serve(waiter, holds):
                unserved.add(request_key)  # skip the search for equivalent requests
                if holds == _NOTHING and not has_suspects:
                    # What a member without leases cannot get, nobody behind it can get.
                    finished.add(waiter.line)
            if has_suspects and waiter in self._waiting:
                self._limit_wait(waiter, holds)
            elif has_suspects and waiter.request.only:
                holders = self._holders()  # the member may also wait at another broker
        self._await_retries(began_ms)

    def _follow_members(self) -> None:
        """Answer removed members, and move those with a new subscription to its line."""
        if self._changes_seen == self._heartbeats.changes:
            return
        self._changes_seen, members = self._heartbeats.changes, self._group.membership.members
        for waiter in self._waiting:  # in order, so that all keep their places
            if (member := members.get(waiter.request.member_id)) is None:
                self._stop_waiting(waiter.request)
            else:
                self._waiting.pop(waiter.request)
                self._waiting.add(waiter, member.topics)

    def serve_waiting_soon(self) -> None:
        """Schedule `serve_waiting`, so that several events share one call."""
        self._serve_within(0)

    def report_gap(self, key: PartitionKey, start: int, end: int) -> None:
        """Queue a report that retention deleted the unleased records [start, end)."""
        self._gaps.setdefault((self._group.topics[key[0]], key[1]), RangeSet()).add(start, end)

    def drop(self, error: BrokerError) -> None:
        """Fail all waiting requests with `error` and cancel all timers."""
        if self._timer is not None:
            self._timer.cancel()
        self._unsent.clear()
        waiting, self._waiting = self._waiting, WaitingAcquires()
        for each in waiting:
            each.timer.cancel()
            each.reply.fail(error)

    def _serve(self, waiter: WaitingAcquire, holds: _Holds) -> bool:
        """Try to answer a waiting request. Return False if it has to keep waiting."""
        member_id = waiter.request.member_id
        try:
            body = self._response(member_id, self._lease(waiter.request, holds))
        except BrokerError as error:
            self._waiting.pop(waiter.request)
            waiter.timer.cancel()
            waiter.reply.fail(error)
            return True
        if not (body.ranges or body.gaps):
            return False
        self._waiting.pop(waiter.request)
        waiter.timer.cancel()
        self._reply(member_id, waiter.reply, body)
        return True

    def _response(self, member_id: str, ranges: list[Acquired]) -> AcquireResponse:
        """Build a response with `ranges` and the member's gaps, which then count as reported."""
        topics = self._group.membership.members[member_id].topics
        places = [place for place in self._gaps if place[0] in topics]
        gaps = tuple(Gap(*place, *gap) for place in places for gap in self._gaps.pop(place))
        return AcquireResponse(ranges, gaps)

    def _reply(
        self, member_id: str, reply: Reply, body: AcquireResponse, *, is_repeat: bool = False
    ) -> None:
        if self._group.membership.is_share_consumer(member_id):
            body.lock_ms = self._group.settings.ack_timeout_ms
        body.is_isolating = bool(isolating_ledgers(self._group, member_id))
        if is_repeat:
            # Once two responses name a lease, the failure of one does not prove it unknown:
            # 1. A lease waits for its commit, and the member's connection closes.
            # 2. The member asks again on a new connection, and this response repeats the lease.
            # 3. Returning the lease for the first response would give its records to two members.
            self._unsent = {one: to for one, to in self._unsent.items() if to != member_id}
        elif body.ranges:
            self._unsent[reply] = member_id
        log = self._context.log
        log.before_reply(log.end, partial(self._send, reply, body))

    def _send(self, reply: Reply, body: AcquireResponse, error: BrokerError | None) -> None:
        """Send a response after its commit, and return its leases if that fails."""
        member_id = self._unsent.pop(reply, None)
        if error is not None:
            reply.fail(error)
            return
        # The Kafka listener gets the response even so, and must not return the leases once more.
        reply.send(body if reply.is_connected else AcquireResponse([]))
        if member_id is None or reply.is_connected:
            return
        with suppress(BrokerError):  # if the append fails, the leases end with the session
            self._context.check_writable(self._group_id, self._group)
            for one in body.ranges:
                ledger = self._group.ledger((one.topic_uuid, one.partition))
                commands = return_unsent(ledger, member_id, one.start, one.end)
                self._context.change(self._group_id, commands)
        self.serve_waiting_soon()

    def _deactivate_idle(self) -> None:
        active = self._group.active
        for key, ledger in list(active.items()):
            is_busy = ledger.leases or ledger.retries or ledger.careful_until
            if not is_busy and not any(count_available(ledger, self._end(key), 0, 1)):
                del active[key]

    def _holders(self) -> dict[str, _Holds]:
        """Return what each member with leases holds."""
        kinds: dict[str, set[str]] = defaultdict(set)
        for ledger in self._group.active.values():
            overdue = ledger.overdue or None
            for start, end, lease in ledger.leases:
                found = kinds[lease.member_id]
                if overdue and any(overdue.parts(start, end)):
                    found.add("overdue")
                    if overdue.covers(start, end):
                        continue
                found.add("batch" if lease.is_alone else "ordinary")
                if lease.is_alone and needs_final_check(ledger, start):
                    found.add("final_check")
        return {name: _holds_of(frozenset(found)) for name, found in kinds.items()}

    @property
    def _has_suspects(self) -> bool:
        return any(ledger.careful_until for ledger in self._group.active.values())

    def _excludes_suspects(self, request: AcquireRequest) -> bool:
        """Return True for a share consumer's request at a leader that has no suspects.

        It is served last, since it would make the member too busy for those of another leader.
        """
        ledgers = map(self._group.ledger, request.only)
        return bool(request.only) and not any(ledger.careful_until for ledger in ledgers)

    def _track_hold_up(self, request: AcquireRequest, holds: _Holds) -> int | None:
        """Return when the member's leases become overdue, if isolation is waiting for them."""
        is_held_up = holds.batch and not holds.final_check
        if holds.ordinary and self._has_suspects:
            keys = self._keys_of(request.member_id) if request.only else self._wanted_keys(request)
            is_held_up = any(self._has_suspect(key, holds) for key in keys)
        if not is_held_up:
            self._limit.end_wait(request.member_id)
            return None
        return self._limit.start_wait(request.member_id, self._context.runtime.monotonic_ms())

    def _limit_wait(self, waiter: WaitingAcquire, holds: _Holds) -> None:
        """Answer a request in time for the member's next one to make its leases overdue."""
        limit_ms = self._track_hold_up(waiter.request, holds)
        if limit_ms is not None and limit_ms < waiter.until_ms:
            stop = partial(self._stop_waiting, waiter.request)
            waiter.timer.cancel()
            waiter.timer = self._context.runtime.call_at(limit_ms, stop)
            waiter.until_ms = limit_ms

    def _mark_overdue(self, member_id: str) -> _Holds:
        """Stop waiting for all of a member's leases, and return what it then holds."""
        for ledger in self._group.active.values():
            for start, end, lease in ledger.leases:
                if lease.member_id == member_id:
                    ledger.overdue.add(start, end)
        self._limit.end_wait(member_id)
        return _Holds(overdue=True)

    def _lease(self, request: AcquireRequest, holds: _Holds) -> list[Acquired]:
        """Lease available records to a member. Suspects come first, except during a break."""
        if holds.batch or self._group.pause is not None:
            return []
        self._limit.prune(self._group.membership.members)
        if request.is_sample and self._has_suspects and not holds.ordinary:
            for key in self._wanted_keys(request):
                if leased := self._sample(key, request, request.max_records, may_isolate=True):
                    return self._grant(key, request.member_id, leased)
        found = []
        if self._limit.takes_break(request.member_id, self._context.runtime.monotonic_ms()):
            found = self._lease_from(self._wanted_keys(request), request, holds, is_break=True)
        if found or self._waits_for_last_check(request.member_id):
            return found
        return self._lease_from(self._eligible_partitions(request, holds), request, holds)

    def _waits_for_last_check(self, member_id: str) -> bool:
        """Return True if a share consumer must first show that it is not closing.

        It gets no other records meanwhile, because their acks would prolong the wait for ever.
        """
        if not self._has_suspects or not self._locks.may_be_closing(member_id):
            return False
        now_ms = self._context.log.now_ms()
        for key in self._keys_of(member_id):
            if self._context.ends.error(key):
                continue  # no leader can deliver it, so it must not slow the other partitions
            ledger = self._group.ledger(key)
            suspect = first_suspect(ledger, self._end(key), now_ms)
            if suspect is not None and is_last_check(ledger, suspect, self._group.settings):
                return True
        return False

    def _lease_from(
        self,
        keys: list[PartitionKey],
        request: AcquireRequest,
        holds: _Holds,
        *,
        is_break: bool = False,
    ) -> list[Acquired]:
        """Lease records from those of the partitions that the scheduler picks."""
        member_id, group, is_idle = request.member_id, self._group, not holds.ordinary
        most, now_ms = min(request.max_records, MAX_ACQUIRED), self._context.runtime.monotonic_ms()
        found: list[Acquired] = []

        def give(key: PartitionKey, count: int, *, skips_waiting: bool = False) -> int:
            if (end := self._end(key)) == NO_OFFSET and group.ledger(key).holds:
                return 0
            batch_size = self._batch_sizer.size(member_id, now_ms, request.handlers)
            sampled = self._sample(key, request, count) if skips_waiting else []
            leased = sampled or acquire(
                group.ledger(key),
                member_id,
                count,
                is_idle=is_idle and not found,
                high_watermark=end,
                settings=group.settings,
                now_ms=self._context.log.now_ms(),
                most_alone=min(batch_size, max(count, request.handlers)),
                has_overdue=holds.overdue,
                skips_suspects=is_break,
                skips_waiting=skips_waiting,
            )
            found.extend(self._grant(key, member_id, leased))
            if any(lease.is_alone for lease in leased):
                return most  # an isolation batch uses the whole quota
            return sum(lease.end - lease.start for lease in leased)

        if is_idle and not is_break and keys and self._has_suspect(keys[0], holds):
            spread(keys, most, give)
            return found
        self._scheduler.prune(group.membership.members)
        waiting = self._with_due_waiting(keys) if request.most_waiting >= 0 else []
        if waiting or request.is_sample:
            self._lease_others_first(keys, waiting, request, give)
        if waiting and self._has_suspects:
            most = max(1, min(most, request.most_waiting))  # it must soon be idle for a batch
        if not found:
            self._schedule(request, self._backlogs(keys, most), most, give)
        return found

    def _grant(self, key: PartitionKey, member_id: str, leased: list[Leased]) -> list[Acquired]:
        """Store the leases that were chosen in one partition."""
        self._context.change(self._group_id, leased)
        if self._group.membership.is_share_consumer(member_id):
            for lease in leased:
                self._locks.restart(key, lease.start, lease.end)
        if any(lease.is_alone for lease in leased):
            now_ms = self._context.runtime.monotonic_ms()
            self._batch_sizer.note_delivered(member_id, now_ms)
            self._limit.note_batch(member_id, now_ms)
            self.serve_waiting_soon()  # other members no longer have to wait
        return [self._acquired(key, lease) for lease in leased]

    def _sample(
        self, key: PartitionKey, request: AcquireRequest, count: int, *, may_isolate: bool = False
    ) -> list[Leased]:
        """Choose a sample if the member asks for one, and the group's order allows it."""
        if not request.is_sample or self._group.settings.retry_order != "continue":
            return []
        context, member_id = self._context, request.member_id
        size = self._batch_sizer.size(member_id, context.runtime.monotonic_ms(), request.handlers)
        return sample(
            self._group.ledger(key),
            member_id,
            min(count, MAX_ACQUIRED),
            most_alone=size if may_isolate else 0,
            high_watermark=self._end(key),
            now_ms=context.log.now_ms(),
            rng=context.rng,
        )

    def _with_due_waiting(self, keys: list[PartitionKey]) -> list[PartitionKey]:
        wall_ms = self._context.log.now_ms()
        ledgers = zip(keys, map(self._group.ledger, keys), strict=True)
        return [key for key, one in ledgers if one.retries and one.due.count_waiting(wall_ms, 1)]

    def _lease_others_first(
        self,
        keys: list[PartitionKey],
        due: list[PartitionKey],
        request: AcquireRequest,
        give: _Give,
    ) -> None:
        """If waiting records are `due` beside others, lease only as many as the member wants."""
        most, wall_ms = min(request.max_records, MAX_ACQUIRED), self._context.log.now_ms()
        if not (others := self._backlogs(keys, most, skips_waiting=True)):
            return
        room = min(request.most_waiting, most)
        for key in self._urgent(due, request) if self._urgent(others, request) else due:
            if room > 0:
                used = give(key, self._group.ledger(key).due.count_waiting(wall_ms, room))
                room -= used
                most -= used
        if most > 0:
            self._schedule(request, others, most, partial(give, skips_waiting=True))

    def _backlogs(
        self, keys: list[PartitionKey], most: int, *, skips_waiting: bool = False
    ) -> Backlogs:
        wall_ms = self._context.log.now_ms()
        backlogs = {}
        for key in keys:
            ledger, end = self._group.ledger(key), self._end(key)
            if any(
                counts := count_available(ledger, end, wall_ms, most, skips_waiting=skips_waiting)
            ):
                backlogs[key] = counts
        return backlogs

    def _urgent(self, keys: Iterable[PartitionKey], request: AcquireRequest) -> list[PartitionKey]:
        return [key for key in keys if self._group.topics.get(key[0]) in request.priority]

    def _schedule(
        self, request: AcquireRequest, backlogs: Backlogs, most: int, give: LeaseFn
    ) -> None:
        """Lease from the urgent topics, or from all topics if those give nothing."""
        now_ms = self._context.runtime.monotonic_ms()
        leased = 0

        def give_and_count(key: PartitionKey, count: int) -> int:
            nonlocal leased
            leased += (used := give(key, count))
            return used

        if urgent := {key: backlogs[key] for key in self._urgent(backlogs, request)}:
            self._scheduler.schedule(request, urgent, most, now_ms, give_and_count)
        if not leased:
            self._scheduler.schedule(request, backlogs, most, now_ms, give)

    def _acquired(self, key: PartitionKey, lease: Leased) -> Acquired:
        name = self._group.topics.get(key[0], "")
        is_waiting = has_waited(self._group.ledger(key), lease.start)
        return Acquired(name, *key, lease.start, lease.end, lease.attempt, is_waiting)

    def _end(self, key: PartitionKey) -> int:
        """Return the partition's high watermark, or NO_OFFSET if nothing may be leased."""
        ledger = self._group.ledger(key)
        ends = self._context.ends_for(ledger)
        is_blocked = ledger.holds and has_unleased_hold(ledger)
        return NO_OFFSET if ends is None or is_blocked else ends.high_watermark

    def _wanted_keys(self, request: AcquireRequest) -> list[PartitionKey]:
        paused = set(request.paused)
        only = set(request.only)
        keys = self._keys_of(request.member_id)
        return [key for key in keys if key not in paused and (not only or key in only)]

    def _eligible_partitions(self, request: AcquireRequest, holds: _Holds) -> list[PartitionKey]:
        """Return the partitions that a member may lease from.

        Partitions with suspected poison records take priority, so that the search for the record
        that crashed a consumer is not delayed.
        """
        keys = self._wanted_keys(request)
        # A share consumer asks each leader separately. If the other leaders kept it busy, it would
        # never be idle for a suspect, so they withhold their records too.
        watched = self._keys_of(request.member_id) if request.only and holds.ordinary else keys
        with_suspects = [key for key in watched if self._has_suspect(key, holds)]
        if not holds.ordinary or not with_suspects:
            return with_suspects or keys
        # Busy members get nothing until an isolation batch is in flight. Otherwise no member might
        # ever become idle and take one.
        leases = (lease for key in with_suspects for *_, lease in self._group.ledger(key).leases)
        return keys if any(lease.is_alone for lease in leases) else []

    def _has_suspect(self, key: PartitionKey, holds: _Holds) -> bool:
        """Return True if the partition has a suspect ready for a member with these leases."""
        ledger = self._group.ledger(key)
        if not (ledger.careful_until and ledger.has_offset):
            return False
        now_ms = self._context.log.now_ms()
        return first_suspect(ledger, self._end(key), now_ms, has_overdue=holds.overdue) is not None

    def _unreported_leases(self, request: AcquireRequest) -> list[Acquired]:
        """Return the leases that the member does not know it holds, after a lost response."""
        if request.held is None:
            return []
        held: dict[PartitionKey, RangeSet] = {}
        for row in request.held:
            if len(row.ranges) % 2 or any(low >= high for low, high in pairwise(row.ranges)):
                raise InvalidRequest("held ranges must be sorted, non-empty and non-adjacent")
            held[row.topic_uuid, row.partition] = RangeSet(row.ranges)
        return [
            self._acquired(key, row)
            for key, ledger in self._group.active.items()
            for row in unreported_leases(ledger, request.member_id, held.get(key, RangeSet()))
        ]

    def _keys_of(self, member_id: str) -> list[PartitionKey]:
        """Return the active partitions of the member's topics, starting at a random one."""
        topics = self._context.topics()
        names = self._group.membership.members[member_id].topics
        if restoring := self._context.restoring():
            names = tuple(one for one in names if one not in restoring)
        counts = {topics[one].topic_uuid: topics[one].partitions for one in names if one in topics}
        keys = sorted(key for key in self._group.active if key[1] < counts.get(key[0], 0))
        turn = self._context.rng.randrange(len(keys)) if keys else 0
        return keys[turn:] + keys[:turn]

    def _stop_waiting(self, request: AcquireRequest) -> None:
        waiter = self._waiting.pop(request)
        if waiter is not None:
            waiter.timer.cancel()
            self._reply(request.member_id, waiter.reply, AcquireResponse([]))

    def _await_retries(self, began_ms: int) -> None:
        """Schedule `serve_waiting` for the next retry, or soon if a last check is waiting.

        `began_ms` is the wall-clock time at which the search for records began. A retry that has
        become due since then may not have been found, so it still counts as the next one.
        """
        if self._has_suspects and any(
            self._waits_for_last_check(one.request.member_id) for one in self._waiting
        ):
            self._serve_within(CHECK_INTERVAL_MS)
        retrying = [ledger for ledger in self._group.active.values() if ledger.retries]
        if not retrying:
            return
        times = (ledger.due.next_ms(began_ms) for ledger in retrying)
        due_ms = min((time for time in times if time is not None), default=None)
        if due_ms is not None:
            self._serve_within(max(0, due_ms - self._context.log.now_ms()))

    def _serve_within(self, wait_ms: int) -> None:
        runtime = self._context.runtime
        due_ms = runtime.monotonic_ms() + wait_ms
        if not self._waiting or (self._timer is not None and self._due_ms <= due_ms):
            return
        if self._timer is not None:
            self._timer.cancel()
        self._due_ms, self._timer = due_ms, runtime.call_at(due_ms, self.serve_waiting)


def isolating_ledgers(group: Group, member_id: str) -> list[Ledger]:
    """Return the ledgers in which poison-record isolation may withhold records from a member.

    The member must acknowledge its in-flight records to get more. This applies in every group mode.
    """
    member = group.membership.members.get(member_id)
    if member is None:
        return []
    is_shared = group.settings.group_mode == "shared"

    def is_read(key: PartitionKey) -> bool:
        return group.topics[key[0]] in member.topics if is_shared else key in member.owned

    return [
        ledger
        for key, ledger in group.active.items()
        if (ledger.careful_until and is_read(key)) or isolation_batch(ledger, member_id)
    ]
