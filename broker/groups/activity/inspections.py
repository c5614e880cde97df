"""Collects a group's running calls from its members, while an operator is asking for them.

The ledgers already have each failed record with its attempt, error and next try. Only the members
know which calls are running, and since when a record has been failing. An inspection therefore ends
their waiting heartbeats, and each member sends a report with its next one.
"""

import heapq
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice

import msgspec

from ringlog.broker.groups.context import CoordinatorContext
from ringlog.broker.groups.state.assignors import PartitionKey
from ringlog.broker.groups.state.group import Group
from ringlog.broker.groups.state.ledger import RetryState
from ringlog.broker.runtime.interface import Reply, Timer
from ringlog.client.errors import BrokerError, Busy, InvalidRequest
from ringlog.client.protocol.groups import GroupHeartbeatRequest
from ringlog.client.protocol.inspection import (
    MAX_INSPECTED,
    RETRYING,
    RUNNING,
    WAITING,
    InspectedMember,
    InspectedRecord,
    InspectGroupRequest,
    InspectGroupResponse,
    MemberReport,
    ReportedRecord,
)

MAX_WAIT_MS = 2_000
MAX_PENDING = 16
MAX_HOST_CHARS = 255

type _Place = tuple[PartitionKey, int]
"""A partition and an offset."""


class _Inspection(msgspec.Struct):
    limit: int
    reply: Reply
    timer: Timer
    unanswered: set[str]
    reports: dict[str, MemberReport]


class Inspections:
    """The inspections of one group, and its members' processes. Nothing here is persisted."""

    def __init__(
        self, context: CoordinatorContext, group: Group, ask_members: Callable[[], None]
    ) -> None:
        """`ask_members` answers all waiting heartbeats."""
        self._context = context
        self._group = group
        self._ask_members = ask_members
        self._processes: dict[str, tuple[str, int]] = {}
        """The host and process id in each member's last heartbeat. The id is 0 before 1.0.0."""
        self._pending: dict[int, _Inspection] = {}
        self._number = 0

    def process_of(self, member_id: str) -> tuple[str, int]:
        """Return a member's host and process id, which are empty and 0 if they are unknown."""
        kafka = self._group.membership.members[member_id].kafka
        return (kafka.host, 0) if kafka else self._processes.get(member_id, ("", 0))

    def start(self, request: InspectGroupRequest, reply: Reply) -> None:
        """Ask the members, and reply when all have answered or the wait ends."""
        if not 1 <= request.limit <= MAX_INSPECTED:
            raise InvalidRequest(f"the limit must be from 1 to {MAX_INSPECTED}")
        if len(self._pending) >= MAX_PENDING:
            raise Busy("too many inspections of this group are waiting", hint="try again")
        # The time keeps a member's late report to an earlier coordinator from matching.
        number = self._number = max(self._number + 1, self._context.log.now_ms())
        runtime = self._context.runtime
        due_ms = runtime.monotonic_ms() + min(max(0, request.wait_ms), MAX_WAIT_MS)
        timer = runtime.call_at(due_ms, partial(self._finish, number))
        able = {one for one in self._group.membership.members if not self._inability(one)}
        self._pending[number] = _Inspection(request.limit, reply, timer, able, {})
        if able:
            self._ask_members()
        else:
            self._finish(number)

    def question_for(self, member_id: str) -> tuple[int, int] | None:
        """Return the number and the limit of an inspection that the member has yet to answer."""
        for number, inspection in self._pending.items():
            if member_id in inspection.unanswered:
                return number, inspection.limit
        return None

    def on_heartbeat(self, request: GroupHeartbeatRequest) -> None:
        """Note a member's process and its report."""
        member_id, report = request.member_id, request.report
        self._processes[member_id] = (request.host[:MAX_HOST_CHARS], request.pid)
        if not request.pid:
            self._stop_waiting_for(member_id)
        elif report is not None and (inspection := self._pending.get(report.inspection)):
            del report.running[inspection.limit :], report.failed[inspection.limit :]
            inspection.reports[member_id] = report
            inspection.unanswered.discard(member_id)
            if not inspection.unanswered:
                self._finish(report.inspection)

    def forget(self, member_id: str) -> None:
        """Forget a member that has left."""
        self._processes.pop(member_id, None)
        self._stop_waiting_for(member_id)

    def drop(self, error: BrokerError) -> None:
        """Fail all waiting requests with `error`."""
        pending, self._pending = self._pending, {}
        for inspection in pending.values():
            inspection.timer.cancel()
            inspection.reply.fail(error)

    def _stop_waiting_for(self, member_id: str) -> None:
        for number, inspection in list(self._pending.items()):
            inspection.unanswered.discard(member_id)
            if not inspection.unanswered:
                self._finish(number)

    def _inability(self, member_id: str) -> str:
        if self._group.membership.members[member_id].kafka:
            return "it is a Kafka client, which cannot report its calls"
        if member_id in self._processes and not self._processes[member_id][1]:
            return "it runs a release before 1.0.0, which cannot report its calls"
        return ""

    def _finish(self, number: int) -> None:
        inspection = self._pending.pop(number)
        inspection.timer.cancel()
        members = self._group.membership.members
        reports = {one: report for one, report in inspection.reports.items() if one in members}
        response = _Summary(self._context, self._group, reports).response(inspection.limit)
        for member_id, member in sorted(members.items()):
            no_answer = self._inability(member_id)
            if member_id in inspection.unanswered:
                no_answer = "it has not answered; it may be frozen, cut off or holding the GIL"
            process = self.process_of(member_id)
            response.members.append(
                InspectedMember(member_id, member.client_id, *process, no_answer)
            )
        self._context.reply_after_commit(inspection.reply, response)


class _Summary:
    """Joins the members' reports with the ledgers."""

    def __init__(
        self, context: CoordinatorContext, group: Group, reports: dict[str, MemberReport]
    ) -> None:
        self._group = group
        self._reports = reports
        self._topics = context.topics()
        self._now_ms = context.log.now_ms()

    def response(self, limit: int) -> InspectGroupResponse:
        """Return the oldest records and the totals, without the members."""
        totals = self._count_failed()
        found: dict[_Place, InspectedRecord] = {}
        for member_id, report in self._reports.items():
            for place, reported in self._places(report.running):
                record = found[place] = self._record(place, member_id, reported.age_ms)
                if record.state:  # its retry is the running call
                    totals[record.state] -= 1
                record.state = RUNNING
                record.attempt = reported.attempt
                record.next_try_ms = -1
                record.records = reported.records
        for member_id, report in self._reports.items():
            for place, reported in self._places(report.failed):
                # In shared mode several members may have tried it, and another may have acked it.
                record = self._record(place, member_id, reported.age_ms)
                earlier = found.setdefault(place, record)
                if earlier.state != RUNNING:
                    earlier.age_ms = max(earlier.age_ms, record.age_ms)
        for place in islice((one for one in self._failed_places() if one not in found), limit):
            found[place] = self._record(place, self._group.membership.owners.get(place[0], ""), -1)
        records = [record for record in found.values() if record.state]
        calls = sum(report.calls for report in self._reports.values())
        return InspectGroupResponse(
            _oldest(records, limit), [], calls, max(0, totals[WAITING]), max(0, totals[RETRYING])
        )

    def _count_failed(self) -> dict[str, int]:
        totals = {WAITING: 0, RETRYING: 0}
        for ledger in self._group.ledgers.values():
            for start, end, retry in ledger.retries:
                if state := _state_of(retry):
                    totals[state] += end - start
        return totals

    def _places(self, reported: list[ReportedRecord]) -> Iterator[tuple[_Place, ReportedRecord]]:
        for one in reported:
            shape = self._topics.get(one.topic)
            if shape is not None and shape.topic_uuid in self._group.topics:
                yield ((shape.topic_uuid, one.partition), one.offset), one

    def _failed_places(self) -> Iterator[_Place]:
        for key, ledger in self._group.ledgers.items():
            for start, end, retry in ledger.retries:
                if _state_of(retry):
                    yield from ((key, offset) for offset in range(start, end))

    def _record(self, place: _Place, member_id: str, age_ms: int) -> InspectedRecord:
        """Describe a record as its ledger has it. The state is empty if it has not failed."""
        (topic_uuid, partition), offset = place
        retry = self._group.ledger(place[0]).retries.get(offset)
        state = _state_of(retry) if retry else ""
        return InspectedRecord(
            self._group.topics.get(topic_uuid, ""),
            topic_uuid,
            partition,
            offset,
            state=state,
            member_id=member_id,
            age_ms=age_ms,
            attempt=retry.attempt if retry else 1,
            error=retry.reason if retry and state else "",
            next_try_ms=max(0, retry.not_before_ms - self._now_ms) if retry else -1,
        )


def _state_of(retry: RetryState) -> str:
    """Return an empty string for a record that was only given back, and has never failed."""
    if retry.attempt > 1:
        return RETRYING
    return WAITING if retry.is_waiting else ""


def _oldest(records: list[InspectedRecord], limit: int) -> list[InspectedRecord]:
    """Return the oldest records. The calls get half of the places, so that failures hide none."""

    def rank(record: InspectedRecord) -> tuple[int, int, int]:
        return -record.age_ms, record.offset, record.partition

    calls = sorted((one for one in records if one.state == RUNNING), key=rank)
    first = calls[: (limit + 1) // 2]
    others = [one for one in records if one.state != RUNNING] + calls[len(first) :]
    return sorted(first + heapq.nsmallest(limit - len(first), others, key=rank), key=rank)
