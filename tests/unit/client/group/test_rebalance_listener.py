"""What the application has yet to be told."""

from ringlog.client.errors import GroupTaken
from ringlog.client.group.rebalance_listener import Notice, Notices
from ringlog.storage.types import TopicPartition

ZERO, ONE, TWO = (TopicPartition("t", number) for number in range(3))


def test_assignments_in_a_row_are_one_and_none_passes_what_lies_between() -> None:
    notices, between = Notices(), Notice([], [], GroupTaken("in use"))
    for notice in (Notice([ZERO], []), Notice([ONE], []), between, Notice([TWO], [])):
        notices.add(notice)
    assert list(iter(notices.take, None)) == [Notice([ZERO, ONE], []), between, Notice([TWO], [])]
    assert not notices
