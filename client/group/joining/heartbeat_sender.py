"""Send a member's heartbeats, with what it reports of its calls.

`Member` decides when a heartbeat is due, and reads the response. The caller holds the consumer's
lock.
"""

from functools import partial
from typing import Protocol

from ringlog.client.errors import CoordinatorNotReady, RinglogError, UnknownTopic
from ringlog.client.fetch.prefetch import PrefetchQueue
from ringlog.client.group import reports
from ringlog.client.group.acks.pending_outputs import PendingOutputs
from ringlog.client.group.assigned_partition import AssignedPartition
from ringlog.client.group.busy_keys import BusyKeyLimits
from ringlog.client.group.failures.policy import FailurePolicy
from ringlog.client.group.joining.coordinator_client import CoordinatorClient, CoordinatorRequest
from ringlog.client.group.joining.grants import Grants
from ringlog.client.group.joining.groups_topic import GroupsTopicCheck
from ringlog.client.group.joining.membership import Member
from ringlog.client.group.leases import LeaseBacklog
from ringlog.client.network.requests import Response
from ringlog.client.protocol.groups import GroupHeartbeatRequest, GroupHeartbeatResponse
from ringlog.storage.types import TopicPartition


class Reported(Protocol):
    """The part of `GroupCore` that heartbeats describe."""

    backlog: LeaseBacklog
    busy_keys: BusyKeyLimits
    coordinator: CoordinatorClient
    grants: Grants
    member: Member
    needs_wakeup: bool
    outputs: PendingOutputs | None
    partitions: dict[TopicPartition, AssignedPartition]
    policy: FailurePolicy
    prefetched: PrefetchQueue


class HeartbeatSender:
    """The heartbeats of one member."""

    def __init__(self, core: Reported, groups_topic: GroupsTopicCheck) -> None:
        self._core = core
        self._member = core.member
        self._groups_topic = groups_topic

    def step(self, requests: list[CoordinatorRequest], now_ms: int) -> None:
        """Add a heartbeat to `requests` if one is due."""
        core, member = self._core, self._member
        member.note_calls(core.prefetched.running)
        member.note_postponing(postpones=core.grants.has_postponed)
        due = None if self._groups_topic.is_running else member.next_heartbeat(now_ms)
        if due is None:
            return
        number, body = due
        body.crowded = core.busy_keys.why
        self._report_calls(body, now_ms)
        if core.outputs is not None and (stalled := core.outputs.health(now_ms)) is not None:
            body.unstored = stalled.why
        on_response = partial(self._on_response, number)
        requests.append(core.coordinator.request(body, on_response, long_poll_ms=body.wait_ms))

    def _on_response(self, number: int, answer: Response, now_ms: int) -> None:
        error = answer.error
        if isinstance(error, UnknownTopic):
            # The `__groups` topic is missing. Recreate it and then retry the heartbeat.
            self._groups_topic.recheck(now_ms)
            error = CoordinatorNotReady(error.cause, hint=error.hint)
        response = error or answer.body
        assert isinstance(response, RinglogError | GroupHeartbeatResponse), (
            "a heartbeat gets an error or a heartbeat response"
        )
        self._member.on_response(number, response, now_ms)
        self._core.needs_wakeup = True

    def _report_calls(self, heartbeat: GroupHeartbeatRequest, now_ms: int) -> None:
        """Say where calls are slow, and list them only if someone asks."""
        core = self._core
        prefetched, assigned = core.prefetched, core.partitions.values()
        if prefetched.has_item_since(now_ms - reports.SLOW_CALL_MS):
            slow = reports.in_slow_calls(prefetched.in_progress, now_ms)
            heartbeat.in_slow_calls = tuple(one.key for one in assigned if one.partition in slow)
        if moving := self._member.moving:
            partitions = {one.partition for one in assigned if one.key in moving}
            heartbeat.move_delay = reports.move_delay(partitions, prefetched.in_progress)
        if (question := self._member.take_question()) is None:
            return
        if core.backlog.handlers or prefetched.running:
            calls = reports.handler_calls(prefetched.in_progress, now_ms)
        else:
            calls = reports.unanswered_deliveries(assigned, now_ms)
        heartbeat.report = reports.member_report(question, calls, core.policy, now_ms)
