"""A minimal group member that sends raw requests, to test coordinators without the consumer."""

from collections.abc import Sequence

from ringlog.client.errors import DeadlineExceeded, error_from
from ringlog.client.network.io_thread import Client
from ringlog.client.network.requests import AT_CONTROLLER, AtLeader
from ringlog.client.protocol import groups as g
from ringlog.client.protocol.messages import Message
from ringlog.client.runtime.config import ClientConfig

TIMEOUT_MS = 30_000


class CoordinatorClient:
    """Sends group requests with the client's routing and retries. Use it in a `with` block."""

    def __init__(self, addresses: Sequence[str]) -> None:
        self.client = Client(ClientConfig(tuple(addresses)))

    def __enter__(self) -> CoordinatorClient:
        return self

    def __exit__(self, *_error: object) -> None:
        self.client.close(5)

    def prepare(self, group_id: str) -> None:
        """Ask the controller to create the `__groups` topic, as a consumer does before it joins."""
        body = g.PrepareGroupRequest(group_id, [], "", TIMEOUT_MS)
        answer = self.client.call(AT_CONTROLLER, body, timeout_ms=TIMEOUT_MS)
        answer.expect(g.PrepareGroupResponse)

    def request[M: Message](self, group_id: str, body: Message, kind: type[M]) -> M:
        """Send a request to the group's coordinator and return the response."""
        route = AtLeader(g.GROUPS_TOPIC, g.coordinator_partition(group_id))
        return self.client.call(route, body, timeout_ms=TIMEOUT_MS).expect(kind)

    def committed(self, group_id: str) -> dict[int, tuple[int, str]]:
        """Return the committed (offset, metadata) by partition, for a group with a single topic."""
        body = g.FetchCommittedRequest(group_id)
        answer = self.request(group_id, body, g.FetchCommittedResponse)
        return {row.partition: (row.offset, row.metadata) for row in answer.partitions}


class Member:
    """The sole member of a group, which is assigned all partitions of one topic."""

    def __init__(self, caller: CoordinatorClient, group_id: str, topic: str) -> None:
        """Join the group and wait for an assignment."""
        self.group_id = group_id
        self.member_id = group_id.encode().hex().rjust(32, "0")[-32:]
        self._caller = caller
        self._topic = topic
        self._epoch = g.JOINING
        self.grants: list[g.Grant] = []
        settings = g.GroupSettings(session_timeout_ms=600_000)
        self._heartbeat(topics=[topic], settings=settings)
        for _ in range(100):
            if self.grants:
                return
            self._heartbeat(wait_ms=200)
        raise DeadlineExceeded(f"member of group {group_id} was granted nothing")

    def _heartbeat(
        self,
        *,
        wait_ms: int = 0,
        topics: list[str] | None = None,
        settings: g.GroupSettings | None = None,
    ) -> None:
        body = g.GroupHeartbeatRequest(
            self.group_id, self.member_id, self._epoch, "test", wait_ms, topics, settings
        )
        answer = self._caller.request(self.group_id, body, g.GroupHeartbeatResponse)
        self._epoch = answer.member_epoch
        self.grants = answer.assignment or []

    def commit(self, offset: int, metadata: str = "") -> None:
        """Commit the same offset in each partition."""
        rows = [
            g.CommitPartition(
                self._topic, grant.topic_uuid, grant.partition, offset, metadata=metadata
            )
            for grant in self.grants
        ]
        body = g.CommitOffsetsRequest(self.group_id, self.member_id, self._epoch, rows)
        answer = self._caller.request(self.group_id, body, g.CommitOffsetsResponse)
        for result in answer.results:
            if result.error is not None:
                raise error_from(result.error)
