"""Producing at the wire level: discover the leader, send, persist, acknowledge.

The Metadata response names the leader and its address. The batch is sent there with the topic's
UUID, and the response carries its offset.
"""

from pathlib import Path

import pytest

from ringlog.client.errors import StaleTopic, UnknownTopic
from ringlog.client.protocol import messages as m
from ringlog.storage.records.codec import encode_batch
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.wire_client import WireClient, records_in


def discover(client: WireClient, topic: str) -> tuple[m.TopicMetadata, dict[int, str]]:
    """Return the topic's metadata and the broker addresses by broker id."""
    body = m.MetadataRequest([topic])
    answer, _frames = client.call(m.ApiKey.METADATA, body, m.MetadataResponse)
    return answer.topics[0], {broker.broker_id: broker.endpoint for broker in answer.brokers}


def test_record_is_routed_to_the_leader_persisted_and_acknowledged(tmp_path: Path) -> None:
    with InProcessBroker(tmp_path) as broker, WireClient(broker.address) as client:
        client.create_topic("orders", 3)
        topic, addresses = discover(client, "orders")
        assert [partition.partition for partition in topic.partitions] == [0, 1, 2]
        leader = topic.partitions[2].leader
        with WireClient(addresses[leader]) as producer:
            for expected in range(2):
                offset = producer.produce(
                    "orders",
                    encode_batch([b"message"]),
                    partition=2,
                    topic_uuid=topic.topic_uuid,
                )
                assert offset == expected
    with InProcessBroker(tmp_path) as broker, WireClient(broker.address) as client:
        assert len(records_in(client.fetch("orders", 0, partition=2)[1])) == 2
        assert client.fetch("orders", 0, partition=0)[1] == b""


def test_produce_with_a_stale_topic_uuid_is_rejected(broker: InProcessBroker) -> None:
    with WireClient(broker.address) as client:
        client.create_topic("orders")
        stale, _addresses = discover(client, "orders")
        client.delete_topic("orders")
        with pytest.raises(UnknownTopic):
            client.produce("orders", encode_batch([b"x"]), topic_uuid=stale.topic_uuid)
        client.create_topic("orders")
        with pytest.raises(StaleTopic):
            client.produce("orders", encode_batch([b"x"]), topic_uuid=stale.topic_uuid)
        fresh, _addresses = discover(client, "orders")
        assert client.produce("orders", encode_batch([b"x"]), topic_uuid=fresh.topic_uuid) == 0
