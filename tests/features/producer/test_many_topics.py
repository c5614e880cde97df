"""The cost of sending a record does not grow with the number of topics."""

import sys
from types import FrameType

import pytest

from ringlog.client.protocol.messages import MetadataResponse, PartitionMetadata, TopicMetadata
from tests.unit.client.producer_world import World


def calls_per_record(topics: int) -> float:
    """Return the function calls needed to send one record, with `topics` topics in use."""
    world = World()
    names = [f"topic-{number}" for number in range(topics)]
    rows = [PartitionMetadata(0, 1, 1, [1])]
    known = [TopicMetadata(name, name.encode(), rows) for name in names]
    world.metadata.apply(MetadataResponse("c", 1, [], known))
    world.ack_first_batch()
    for name in names:
        world.open(topic=name)
        world.answer(world.take(), 0)
    calls = 0

    def count(_frame: FrameType, event: str, _argument: object) -> None:
        nonlocal calls
        calls += event in {"call", "c_call"}

    sys.setprofile(count)
    try:
        for _ in range(100):
            world.open()
            world.answer(world.take(), 0)
    finally:
        sys.setprofile(None)
    return calls / 100


@pytest.mark.own_process
def test_send_is_as_cheap_with_5000_topics_as_with_5() -> None:
    """Count function calls instead of time, so that machine load does not matter."""
    assert calls_per_record(5_000) < 1.1 * calls_per_record(5)
