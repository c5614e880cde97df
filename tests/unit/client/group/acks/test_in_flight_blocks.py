"""The in-flight blocks of one partition, and the acknowledgements collected from them."""

from ringlog.client.group.acks.in_flight_blocks import (
    ACKED,
    FAILED,
    OPEN,
    TAKEN,
    Block,
    PartitionDeliveries,
)
from ringlog.client.protocol.groups import NACK, RELEASED
from ringlog.storage.types import TopicPartition

ZERO = TopicPartition("t", 0)


def block(base: int, marks: list[int]) -> Block:
    made = Block(
        ZERO, base, len(marks), attempt=1, serial=1, poll_batch=None, from_range_reader=True
    )
    made.marks[:] = bytes(marks)
    return made


def handed(*blocks: Block) -> PartitionDeliveries:
    made = PartitionDeliveries(ZERO)
    made.blocks += blocks
    return made


def test_acks_are_collected_once_and_finished_blocks_are_dropped() -> None:
    one = handed(block(0, [ACKED, OPEN, ACKED]), block(3, [ACKED, FAILED]))
    assert one.unsettled() == [0, 3, 3, 4]
    assert one.collect()
    assert one.acked == [0, 1, 2, 4]
    assert [each.base for each in one.blocks] == [0]
    assert not one.collect()
    assert one.acked == [0, 1, 2, 4]


def test_forget_affects_only_unacknowledged_records_in_its_range() -> None:
    one = handed(block(0, [OPEN, OPEN, ACKED]), block(3, [OPEN, OPEN]), block(9, [OPEN]))
    one.forget(1, 4)
    assert [list(each.marks) for each in one.blocks] == [
        [OPEN, TAKEN, ACKED],
        [TAKEN, OPEN],
        [OPEN],
    ]


def test_only_unacknowledged_records_are_returned_to_the_group() -> None:
    one = handed(block(0, [OPEN, ACKED, OPEN, OPEN]))
    one.fail(one.blocks[0], 0, 1, NACK, "bad")
    one.return_block(one.blocks[0])
    assert [(each.start, each.end, each.kind) for each in one.failures] == [
        (0, 1, NACK),
        (2, 4, RELEASED),
    ]
