"""Minimal fakes of the group state and the coordinator, for testing the `__groups` log.

`FakeGroupState` stores each group's commands in order. `FakeCoordinator` appends one command per
heartbeat and replies when it commits.
"""

from collections.abc import Iterator, Sequence
from typing import Any

from ringlog.broker.groups.log import DEFAULT_LIMITS, GroupLog, Limits
from ringlog.broker.groups.shards import CoordinatorShards
from ringlog.broker.groups.state.commands import Command, MemberJoined, MemberLeft
from ringlog.broker.runtime.interface import Reply
from ringlog.client.errors import BrokerError
from ringlog.client.protocol import group_admin as ga
from ringlog.client.protocol import groups as g
from ringlog.client.protocol.messages import ApiKey
from tests.unit.broker.core_bench import Bench, FakeReply

PREPARE = g.PrepareGroupRequest("g", [], "auto", 10_000)
SETTINGS = g.GroupSettings()


class FakeGroupState:
    """A `broker.groups.loader.GroupState` that stores the commands of each group."""

    def __init__(self) -> None:
        self.groups: dict[str, list[MemberJoined]] = {}
        self.part = 1_000
        """Number of commands in one snapshot part."""

    def apply(self, group_id: str, command: Command) -> None:
        if isinstance(command, MemberLeft):
            self.groups.pop(group_id, None)
        else:
            assert isinstance(command, MemberJoined)
            self.groups.setdefault(group_id, []).append(command)

    def restore(self, group_id, commands):
        for command in commands:
            self.apply(group_id, command)

    def snapshot_parts(self) -> Iterator[tuple[str, Sequence[Command]]]:
        for group_id, commands in self.groups.items():
            for first in range(0, len(commands), self.part):
                yield group_id, commands[first : first + self.part]

    def clear(self) -> None:
        self.groups.clear()


def joined(name: str) -> MemberJoined:
    """Return a command that is identified by `name`."""
    return MemberJoined(name, "client", ())


def names(commands: Sequence[MemberJoined]) -> list[str]:
    """Return the names that identify these commands."""
    return [command.member_id for command in commands]


class FakeCoordinator:
    """A `broker.groups.shards.Coordinator` that logs the member id of each heartbeat."""

    def __init__(self, number: int, log: GroupLog, state: FakeGroupState) -> None:
        self.number = number
        self.log = log
        self.state = state
        self.waiting: list[Reply] = []
        self.dropped: list[BrokerError] = []
        self.changes = 0

    def heartbeat(self, request: g.GroupHeartbeatRequest, reply: Reply) -> None:
        if request.wait_ms:
            self.waiting.append(reply)
            return
        command = joined(request.member_id)
        end = self.log.append(request.group_id, [command])
        self.state.apply(request.group_id, command)
        self.log.when_committed(end, lambda error: self._answer(reply, error))

    def _answer(self, reply: Reply, error: BrokerError | None) -> None:
        if error is not None:
            reply.fail(error)
        else:
            reply.send(g.GroupHeartbeatResponse(1, 3000, SETTINGS))

    def _unused(self, request: Any, reply: Reply) -> None:
        raise AssertionError(f"{request} was not to come, nor {reply}")

    settle = acquire = commit_offsets = fetch_committed = describe = _unused
    alter = reset = delete = _unused

    def list_groups(self, request: ga.ListGroupsRequest, reply: Reply) -> None:
        assert request.partition == self.number
        rows = [ga.GroupRow(name, "empty", "ordered", 0, []) for name in sorted(self.state.groups)]
        self.log.confirm(
            lambda error: reply.fail(error) if error else reply.send(ga.ListGroupsResponse(rows))
        )

    def on_topics_changed(self) -> None:
        self.changes += 1

    def drop(self, error: BrokerError) -> None:
        self.dropped.append(error)
        waiting, self.waiting = self.waiting, []
        for reply in waiting:
            reply.fail(error)


def install_fake_coordinators(
    bench: Bench, limits: Limits = DEFAULT_LIMITS
) -> CoordinatorShards[FakeGroupState]:
    """Replace the broker's coordinators with fake ones."""
    host = CoordinatorShards(bench, bench.core.partitions, FakeGroupState, FakeCoordinator, limits)
    bench.handlers = {**bench.handlers, **host.handlers()}
    return host


def prepared(bench: Bench) -> Bench:
    """Create the `__groups` topic and return `bench`."""
    bench.request(ApiKey.PREPARE_GROUP, PREPARE, g.PrepareGroupResponse)
    return bench


def send_heartbeat(bench: Bench, group_id: str, member_id: str, wait_ms: int = 0) -> FakeReply:
    """Send a heartbeat without running the event loop."""
    body = g.GroupHeartbeatRequest(group_id, member_id, 0, "client", wait_ms)
    return bench.send(ApiKey.GROUP_HEARTBEAT, body)
