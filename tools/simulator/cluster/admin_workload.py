"""Admin requests sent to a simulated cluster while faults are injected.

A request may succeed or fail. The simulator only checks that each one completes (see `liveness`)
and that no invariant is violated.
"""

import random
from collections.abc import Callable, Sequence

from ringlog.client.group.config import group_settings
from ringlog.client.network.requests import AtController, AtLeader, Request, Response, Route
from ringlog.client.protocol.cluster import (
    ApplyPlanRequest,
    CancelPlanRequest,
    MakePlanRequest,
    PlanDescription,
)
from ringlog.client.protocol.compaction import CompactRequest
from ringlog.client.protocol.group_admin import (
    AlterGroupRequest,
    DeleteGroupRequest,
    ResetGroupRequest,
    ResetPartition,
)
from ringlog.client.protocol.groups import GROUPS_TOPIC, PrepareGroupRequest, coordinator_partition
from ringlog.client.protocol.messages import (
    AlterTopicRequest,
    CreateTopicRequest,
    DeleteRecordsRequest,
    DeleteTopicRequest,
    Message,
    ProducePartition,
    ProduceRequest,
    TransferLeaderRequest,
)
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.types import Buffer, TopicPartition
from ringlog.tools.simulator.cluster.client_process import ClientProcess

TIMEOUT_MS = 12_000
PLAN_KINDS = ("join", "decommission", "decommission", "replace", "replace", "weight")
SCRATCH_TOPICS = ("x0", "x1", "x2")


class Administrator:
    """A simulated admin client.

    Attributes:
        waiting: The number of requests that have not completed yet.
        answered: The number of requests that succeeded.
        refused: The number of requests that failed.
    """

    def __init__(self, client: ClientProcess) -> None:
        self._client = client
        self._plan_id = ""
        self.waiting = self.succeeded = self.failed = 0

    def create(self, name: str, partitions: int, factor: int, config: dict[str, str]) -> None:
        """Create a topic."""
        request_id = name.encode().ljust(8, b"-") + self._client.rng.randbytes(8)
        body = CreateTopicRequest(name, partitions, factor, config, request_id, TIMEOUT_MS)
        self._send(AtController(), body)

    def alter(self, name: str, config: dict[str, str | None]) -> None:
        """Change a topic's settings."""
        self._send(AtController(), AlterTopicRequest(name, config, TIMEOUT_MS))

    def transfer(self, partition: TopicPartition, broker_id: int) -> None:
        """Transfer the partition's leadership to the given broker."""
        body = TransferLeaderRequest(*_partition_fields(partition), broker_id, TIMEOUT_MS)
        self._send(AtLeader(*partition), body)

    def delete_records(self, partition: TopicPartition, before_offset: int) -> None:
        """Delete the partition's records below `before_offset`."""
        body = DeleteRecordsRequest(*_partition_fields(partition), before_offset, TIMEOUT_MS)
        self._send(AtLeader(*partition), body)

    def compact(self, partition: TopicPartition) -> None:
        """Start compacting the partition."""
        self._send(AtLeader(*partition), CompactRequest(*_partition_fields(partition), -1, 200))

    def churn(self, rng: random.Random, brokers: int) -> None:
        """Create, produce to or delete a scratch topic that no other client uses."""
        name, choice = rng.choice(SCRATCH_TOPICS), rng.random()
        if choice < 0.4:
            factor = rng.randint(1, min(3, brokers))
            self.create(name, rng.randint(1, 2), factor, {"segment.bytes": "700"})
        elif choice < 0.7:
            self._send(AtController(), DeleteTopicRequest(name, b"", TIMEOUT_MS))
        else:
            batch = encode_batch([b"%s" % name.encode()] * rng.randint(1, 9), timestamps=1)
            body = ProduceRequest(-1, TIMEOUT_MS, [ProducePartition(name, b"", 0)])
            self._send(AtLeader(name, 0), body, [batch])

    def reassign(self, rng: random.Random, brokers: Sequence[int]) -> None:
        """Create and apply a random reassignment plan, or cancel the previous plan."""
        if self._plan_id and rng.random() < 0.35:
            self._send(AtController(), CancelPlanRequest(self._plan_id, TIMEOUT_MS))
            return
        kind = rng.choice(PLAN_KINDS)
        broker, other = rng.choice(brokers), rng.choice(brokers)
        weight = rng.randint(1, 4) if kind == "weight" else 0
        by = other if kind == "replace" else -1
        speed = rng.choice((0, 65_536, 1_000_000))

        def made(answer: Message) -> None:
            assert isinstance(answer, PlanDescription)
            self._plan_id = answer.plan_id
            self._send(AtController(), ApplyPlanRequest(answer.plan_id, speed, TIMEOUT_MS))

        body = MakePlanRequest(kind, broker, by, weight, TIMEOUT_MS)
        self._send(AtController(), body, then=made)

    def prepare_groups(self) -> None:
        """Create the topic `__groups`."""
        self._send(AtController(), PrepareGroupRequest("any", [], "", TIMEOUT_MS))

    def create_group(self, group_id: str) -> None:
        """Create a group without members."""
        route = AtLeader(GROUPS_TOPIC, coordinator_partition(group_id))
        self._send(route, AlterGroupRequest(group_id, group_settings({}), create=True))

    def delete_group(self, group_id: str) -> None:
        """Delete a group without members."""
        route = AtLeader(GROUPS_TOPIC, coordinator_partition(group_id))
        self._send(route, DeleteGroupRequest(group_id))

    def reset_group(self, group_id: str, topic: str, uuid: bytes, offsets: dict[int, int]) -> None:
        """Reset a group's offsets on a topic, even if the group has active members."""
        rows = [ResetPartition(number, offset) for number, offset in offsets.items()]
        route = AtLeader(GROUPS_TOPIC, coordinator_partition(group_id))
        self._send(route, ResetGroupRequest(group_id, topic, uuid, rows, force=True))

    def _send(
        self,
        route: Route,
        body: Message,
        frames: Sequence[Buffer] = (),
        then: Callable[[Message], None] | None = None,
    ) -> None:
        def done(answer: Response, now_ms: int) -> None:
            del now_ms
            self.waiting -= 1
            if answer.error is None:
                self.succeeded += 1
                if then is not None:
                    assert answer.body is not None
                    then(answer.body)
            else:
                self.failed += 1

        self.waiting += 1
        request = Request(route, body, frames, timeout_ms=TIMEOUT_MS, on_done=done)
        self._client.call(lambda: self._client.submit(request))


def _partition_fields(partition: TopicPartition) -> tuple[str, bytes, int]:
    return partition.topic, b"", partition.partition
