"""The queue of rebalance events for the application."""

from ringlog.client.errors import GroupTaken
from ringlog.client.group.joining.rebalance_listener import Notice, Notices
from ringlog.storage.types import TopicPartition

ZERO, ONE, TWO = (TopicPartition("t", number) for number in range(3))


def test_consecutive_assignments_merge_without_reordering_other_events() -> None:
    notices, between = Notices(), Notice([], [], GroupTaken("in use"))
    for notice in (Notice([ZERO], []), Notice([ONE], []), between, Notice([TWO], [])):
        notices.add(notice)
    assert list(iter(notices.take, None)) == [Notice([ZERO, ONE], []), between, Notice([TWO], [])]
    assert not notices
