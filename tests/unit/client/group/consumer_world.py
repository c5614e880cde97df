"""A real group consumer connected to a scripted broker that runs in a thread."""

import msgspec

from ringlog.client import Consumer
from ringlog.client.protocol.framing import RequestHeader
from ringlog.client.protocol.groups import GroupHeartbeatRequest
from ringlog.client.protocol.messages import APIS, ApiKey
from tests.unit.client.group.scripted_coordinator import Coordinator
from tests.unit.client.scripted_broker import ScriptedBroker

FAR_S = 20
GROUP_APIS = {
    ApiKey.PREPARE_GROUP,
    ApiKey.GROUP_HEARTBEAT,
    ApiKey.SETTLE,
    ApiKey.ACQUIRE,
    ApiKey.COMMIT_OFFSETS,
    ApiKey.FETCH_COMMITTED,
    ApiKey.DESCRIBE_GROUP,
}


class World:
    """Topic `t`, with ten records in partition 0, and a scripted coordinator for one group."""

    def __init__(self, partitions: int = 1) -> None:
        self.broker = ScriptedBroker({"t": partitions, "t.g.dlq": 1, "__groups": 16})
        self.broker.fill("t", 0, 10)
        self.coordinator = Coordinator({"t": partitions})
        self.broker.script = self.serve

    def serve(self, request: RequestHeader, _count: int) -> object:
        api = ApiKey(request.api_key)
        if api not in GROUP_APIS:
            return None
        body = msgspec.msgpack.decode(request.body, type=APIS[api].request)
        answer = self.coordinator.serve(body)
        # The broker has one thread and cannot long-poll, so it sends an empty response at once.
        return self.coordinator.nothing_new(body) if answer is None else answer

    def leave_request(self) -> tuple[int, dict[int, int]]:
        """Return the member epoch of the last heartbeat, and the pending retries."""
        heard = [one for one in self.coordinator.requests if isinstance(one, GroupHeartbeatRequest)]
        return heard[-1].member_epoch, self.coordinator.ledger().retries

    def consumer(self, **settings: object) -> Consumer:
        values = {"group_id": "g", "request_timeout_ms": 5_000, **settings}
        return Consumer("t", bootstrap_servers=self.broker.address, **values)  # type: ignore[arg-type]  # keyword settings
