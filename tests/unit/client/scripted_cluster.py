"""A fake cluster of three scripted brokers, with partition leaders set by the test."""

from functools import partial

from ringlog.client.errors import UnsupportedVersion
from ringlog.client.protocol.framing import RequestHeader
from ringlog.client.protocol.messages import (
    ApiKey,
    BrokerEndpoint,
    DescribeTopicResponse,
    MetadataResponse,
    PartitionDescription,
    PartitionMetadata,
    TopicMetadata,
)
from tests.unit.client.scripted_broker import ScriptedBroker

UUID = b"u" * 16


class ScriptedCluster:
    """Brokers 1 to 3, with 2 as the controller. `leaders[p]` leads partition p of topic `t`."""

    def __init__(self) -> None:
        self.brokers = {number: ScriptedBroker({}, broker_id=number) for number in (1, 2, 3)}
        self.leaders = {0: 1, 1: 2, 2: 3, 3: 2}
        self.leaders_seen_by = {number: dict(self.leaders) for number in self.brokers}
        """Each broker's own view of the partition leaders."""
        self.answers: dict[tuple[int, ApiKey], object] = {}
        for number, broker in self.brokers.items():
            broker.script = partial(self._script, number)

    def close(self) -> None:
        for broker in self.brokers.values():
            broker.close()

    def asked(self, api: ApiKey) -> dict[int, int]:
        return {number: broker.seen.count(api) for number, broker in self.brokers.items()}

    def _script(self, number: int, request: RequestHeader, _count: int) -> object:
        api = ApiKey(request.api_key)
        if (number, api) in self.answers:
            return self.answers[number, api]
        if api is ApiKey.METADATA:
            endpoints = [BrokerEndpoint(one, b.address) for one, b in self.brokers.items()]
            rows = [PartitionMetadata(p, leader, 1, [leader]) for p, leader in self.leaders.items()]
            return MetadataResponse("cluster", 2, endpoints, [TopicMetadata("t", UUID, rows)])
        if api is ApiKey.DESCRIBE_TOPIC:
            described = [
                PartitionDescription(p, leader, 1, [leader], 5, 7, 8, 100 * number)
                if leader == number
                else PartitionDescription(p, leader, 1, [leader], -1, -1, -1, -1)
                for p, leader in self.leaders_seen_by[number].items()
            ]
            return DescribeTopicResponse("t", UUID, "online", 1, {}, [], described)
        if api is ApiKey.COUNT_RECORDS:
            return UnsupportedVersion("this broker does not count records")
        return None
