"""The limits of a topic's metadata. Both registries apply them, though only a znode needs them.

What works on a standalone broker therefore works in a cluster, and the broker can join one.
"""

from ringlog.registry.errors import RegistryRefused, TopicTooLarge
from ringlog.registry.model import TopicInfo
from ringlog.registry.zookeeper.znodes import MAX_NODE_BYTES, encode_topic

MAX_TOPIC_BYTES = MAX_NODE_BYTES - (16 << 10)
"""The rest of the znode is kept for the topic's tombstone, so that it can always be deleted."""


def check_size(topic: TopicInfo) -> None:
    """Raise TopicTooLarge unless a topic's partitions and settings fit into a znode."""
    try:
        if len(encode_topic(topic)) <= MAX_TOPIC_BYTES:
            return
        reason = f"they would take more than {MAX_TOPIC_BYTES} bytes"
    except RegistryRefused as error:
        reason = str(error)
    raise TopicTooLarge(
        f"the partitions and settings of topic {topic.name!r} cannot be stored: {reason}",
        hint="use fewer partitions or replicas in one topic, or shorter settings",
    )
