"""The result types for topic descriptions."""

import copy

from ringlog.client.errors import UnknownTopic
from ringlog.client.protocol.messages import DescribeTopicResponse, PartitionDescription
from ringlog.client.topic_info import TopicInfo


def test_topic_info_is_built_from_the_broker_response() -> None:
    rows = [
        PartitionDescription(0, 1, 4, [1, 2], 5, 6, 7, 800),
        PartitionDescription(
            *(1, -1, 4, [2], -1, -1, -1, -1),
            error=UnknownTopic("no leader").info(),
            conditions=("starting",),
        ),
    ]
    found = DescribeTopicResponse("t", b"u", "online", 2, {"a": "b"}, ["a"], rows, ("weak",))
    topic = TopicInfo.of(found)
    assert (topic.name, topic.topic_uuid, topic.state) == ("t", b"u", "online")
    assert (topic.replication_factor, topic.overrides, topic.warnings) == (2, ("a",), ("weak",))
    first, second = topic.partitions
    assert (first.log_start, first.high_watermark, first.log_end) == (5, 6, 7)
    assert (first.replicas, first.size_bytes, first.error) == ((1, 2), 800, None)
    assert isinstance(second.error, UnknownTopic)
    assert second.conditions == ("starting",)
    twin = copy.deepcopy(topic)  # uses the same protocol as pickle
    assert twin.config == {"a": "b"}
    assert repr(twin) == repr(topic)
