"""Which group is furthest behind in a partition. Default retention waits for it.

Finding it takes a scan of all groups, so the result is kept: the slowest group, and a lower bound
for all others. A command can only lower that bound, at a constant cost. The next scan is needed
when retention reaches the bound, which is days later if the groups keep up. This is not stored.
"""

from typing import Final

from ringlog.broker.groups.state.assignors import PartitionKey

NO_GROUP: Final = 2**63 - 1
"""The offset of a group that needs no record of a partition."""


class Slowest:
    """What one coordinator knows about the groups of one partition."""

    __slots__ = ("group_id", "is_complete", "key", "offset", "others_from", "topic")

    def __init__(self, topic: str, key: PartitionKey) -> None:
        self.topic = topic
        self.key = key
        self.group_id = ""
        self.offset = NO_GROUP
        """The first offset that this group has not finished."""
        self.others_from = NO_GROUP
        """No other group needs a record below this offset."""
        self.is_complete = False
        """Whether a scan has noted every group."""

    def note(self, group_id: str, offset: int) -> None:
        """Note the first offset that a group has not finished."""
        if group_id == self.group_id:
            self.offset = offset
        elif offset < self.offset:
            self.others_from = min(self.others_from, self.offset)
            self.group_id = group_id
            self.offset = offset
        else:
            self.others_from = min(self.others_from, offset)

    def answers(self, due_end: int) -> bool:
        """Return True if no other group can be the slowest of those below `due_end`."""
        return self.is_complete and self.others_from >= min(self.offset, due_end)

    @property
    def finished_below(self) -> int:
        """The offset below which all groups have finished. It is valid if `is_complete`."""
        return min(self.offset, self.others_from)
