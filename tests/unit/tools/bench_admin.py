"""A fake `Admin` that sends the replica commands' requests to in-process test brokers."""

from typing import ClassVar, Self

import msgspec

from ringlog.client.cluster_info import ClusterStatus, TopicTrouble
from ringlog.client.errors import DeadlineExceeded
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.replicas import (
    DigestReplicaRequest,
    DigestReplicaResponse,
    ForceReplicaRequest,
    ForceReplicaResponse,
)
from ringlog.client.topic_info import TopicInfo
from tests.unit.broker.core_bench import Bench
from tests.unit.broker.replicated import Replicated
from tests.unit.tools.launch.test_cluster_command import HEALTHY


class BenchAdmin:
    """A fake `Admin` that queries `alone` if it is set, and `brokers` otherwise."""

    brokers: ClassVar[Replicated]
    alone: ClassVar[Bench | None] = None
    asked: ClassVar[list[int]] = []
    """The brokers that received a digest request."""

    def __init__(self, _servers: str | None = None, **_settings: object) -> None:
        pass

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        pass

    def cluster_status(self) -> ClusterStatus:
        troubles = (TopicTrouble("t", 0, "no leader"),)
        return msgspec.structs.replace(HEALTHY, troubles=troubles)

    def list_topics(self) -> list[str]:
        return ["t"]

    def describe_topic(self, name: str) -> TopicInfo:
        bench = self.alone or next(iter(self.brokers.brokers.values()))
        body = m.DescribeTopicRequest(name)
        return TopicInfo.of(bench.request(m.ApiKey.DESCRIBE_TOPIC, body, m.DescribeTopicResponse))

    def digest_replica(
        self,
        topic: str,
        partition: int,
        broker: int,
        offset: int = -1,
        end_offset: int = 0,
        max_bytes: int = 1,
    ) -> DigestReplicaResponse:
        self.asked.append(broker)
        bench = self.alone or self.brokers.brokers.get(broker)
        if bench is None:
            raise DeadlineExceeded("it does not answer")
        body = DigestReplicaRequest(topic, b"", partition, offset, end_offset, max_bytes)
        return bench.request(m.ApiKey.DIGEST_REPLICA, body, DigestReplicaResponse)

    def refetch_replica(self, topic: str, partition: int, broker: int) -> None:
        assert (topic, partition) == ("t", 0)
        self.brokers.refetch(broker)

    def force_replica(
        self, topic: str, partition: int, broker: int, seen: DigestReplicaResponse, reason: str
    ) -> ForceReplicaResponse:
        body = ForceReplicaRequest(
            topic, b"", partition, seen.last_epoch, seen.log_end, reason, 10_000
        )
        reply = self.brokers.bench(broker).send(m.ApiKey.FORCE_REPLICA, body)
        self.brokers.until(lambda: reply.done)
        return reply.result(ForceReplicaResponse)
