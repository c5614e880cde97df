"""A consumer in a group against a thread that stands in for brokers."""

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
    """Topic `t` with ten records in its first partition, and a coordinator of one group."""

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
        # One thread holds nothing back: what would wait hears at once that there is nothing.
        return self.coordinator.nothing_new(body) if answer is None else answer

    def goodbye(self) -> tuple[int, dict[int, int]]:
        """How the last member went, and what comes again."""
        heard = [one for one in self.coordinator.heard if isinstance(one, GroupHeartbeatRequest)]
        return heard[-1].member_epoch, self.coordinator.ledger().retries

    def consumer(self, **settings: object) -> Consumer:
        values = {"group_id": "g", "request_timeout_ms": 5_000, **settings}
        return Consumer("t", bootstrap_servers=self.broker.address, **values)  # type: ignore[arg-type]  # by name
