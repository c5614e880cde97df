"""Pauses and resumes a group for an operator.

A pause is stored in the group log. While it lasts, the reconciler assigns nothing and no record is
leased. Members therefore give up their partitions as in any rebalance: running calls finish, their
acks are stored, and records that were only read ahead go back without using an attempt. The group
is *quiet* once no member holds anything or runs a call, and only a resume can end that.

A resume of a group that is not paused tells its members to give up records that wait after
failures. A resume that ends a pause does not, because the operator may be repairing their cause.

A Kafka client commits when it likes, so a group cannot have both a pause and a Kafka member.
"""

import logging
from collections.abc import Callable
from functools import partial

from ringlog.broker.groups.context import CoordinatorContext
from ringlog.broker.groups.heartbeats import HeartbeatHandler
from ringlog.broker.groups.state.commands import GroupPaused, GroupResumed
from ringlog.broker.runtime.interface import Reply
from ringlog.client.errors import BrokerError, GroupNotEmpty, InvalidRequest, NotLeader, some_of
from ringlog.client.protocol.group_admin import (
    AWAIT_QUIET,
    PAUSE,
    RESUME,
    PauseGroupRequest,
    PauseGroupResponse,
)

MAX_TEXT = 500
CHECK_MS = 25
CHECKS = 10
"""A request waits for this many checks at most, which is less than any client's timeout."""

_log = logging.getLogger(__name__)


def busy_with(heartbeats: HeartbeatHandler) -> str:
    """Say what keeps a paused group from being quiet, or return an empty string."""
    group, calls = heartbeats.group, heartbeats.reconciler.calls
    if group.pause is None:
        return ""
    members = group.membership.members
    # An overdue call goes on after its member has had to give up the partition or the lease. So
    # a member that this coordinator has not heard from yet may be running one.
    busy = {one for one in members if calls.get(one, 1)}
    busy.update(heartbeats.reconciler.hanging, group.membership.owners.values())
    for ledger in group.active.values():
        busy.update(lease.member_id for _, _, lease in ledger.leases)
    names = sorted({members[one].client_id for one in busy if one in members})
    if not names:
        return "a transaction with the group's records is unfinished" if group.held else ""
    if not (count := sum(calls.values())):
        return f"these members may still be processing records: {some_of(names)}"
    running = "one call is running" if count == 1 else f"{count} calls are running"
    return f"{running} in {some_of(names)}"


class PauseCall:
    """One PauseGroup request."""

    def __init__(
        self,
        context: CoordinatorContext,
        request: PauseGroupRequest,
        reply: Reply,
        find: Callable[[], HeartbeatHandler],
        on_changed: Callable[[], None],
    ) -> None:
        """`find` is called after each wait, because the group may have been deleted."""
        self._context = context
        self._request = request
        self._reply = reply
        self._find = find
        self._on_changed = on_changed

    def start(self) -> None:
        """Serve the request, or raise BrokerError."""
        action = self._request.action
        if action != AWAIT_QUIET:  # on a standby, the mirror would undo it
            self._context.check_writable(self._request.group_id, self._find().group)
        if action == PAUSE:
            self._pause()
        elif action == RESUME:
            self._resume()
        elif action == AWAIT_QUIET:
            self._await_quiet(CHECKS)
        else:
            raise InvalidRequest(f"unknown action {action[:64]!r}")

    def _continue(self, step: Callable[[], None]) -> None:
        if self._context.is_dropped:
            self._reply.fail(
                NotLeader("the group has a new coordinator", hint="try again in a moment")
            )
            return
        try:
            step()
        except BrokerError as refusal:
            self._reply.fail(refusal)

    def _check_may_pause(self) -> None:
        request, group = self._request, self._find().group
        for name, text in (("reason", request.reason), ("user", request.user)):
            if len(text) > MAX_TEXT or not text.isprintable():
                raise InvalidRequest(f"the {name} must be one line of up to {MAX_TEXT} characters")
        for member in group.membership.members.values():
            if member.kafka is not None:
                raise GroupNotEmpty(
                    f"group {request.group_id!r} was not paused: its member {member.client_id!r} "
                    "is a Kafka client, which cannot obey a pause",
                    hint="stop the group's Kafka consumers; a pause then keeps them from joining",
                )

    def _pause(self) -> None:
        self._check_may_pause()
        request = self._request
        if self._find().group.pause is None:
            user = self._reply.user or request.user
            pause = GroupPaused(self._context.log.now_ms(), user, request.reason)
            self._context.change(request.group_id, [pause])
            _log.info("group %r is %s", request.group_id, pause.describe())
            self._on_changed()
        self._context.reply_to_read(self._reply, self._status)

    def _resume(self) -> None:
        group_id, heartbeats = self._request.group_id, self._find()
        if heartbeats.group.pause is not None:
            self._context.change(group_id, [GroupResumed()])
            _log.info("group %r has been resumed", group_id)
        else:
            heartbeats.resumed_ms = max(heartbeats.resumed_ms + 1, self._context.log.now_ms())
        self._on_changed()
        self._context.reply_to_read(self._reply, self._status)

    def _await_quiet(self, checks: int) -> None:
        status, runtime = self._status(), self._context.runtime
        if status.pause and status.busy and checks:
            again = partial(self._continue, partial(self._await_quiet, checks - 1))
            runtime.call_at(runtime.monotonic_ms() + CHECK_MS, again)
        else:
            self._context.reply_to_read(self._reply, self._status)

    def _status(self) -> PauseGroupResponse:
        heartbeats = self._find()
        group = heartbeats.group
        limit_ms = group.settings.max_processing_ms + 2 * group.settings.session_timeout_ms
        return PauseGroupResponse(group.wire_pause(), busy_with(heartbeats), limit_ms)
