"""What a member had of one partition under earlier grants: its application may still speak of it.

Owns how records at equal offsets are told apart, and what a commit may stem from. Must not know
verdicts, requests, or why a grant has ended.

Invariants:
    PST1 A record that has taken the offset of one that was handed out before has a higher
        generation. Where no log has lost anything and no topic was made again, it is 0.
    PST2 A commit names the earlier records that it may stem from, until the application has got
        others up to there. Whether those are lost, the coordinator knows; a deleted topic's are.
"""

from ringlog.client.protocol.leader_epochs import EpochOffsets, has_lost

_KEPT = 8
"""Epochs that are remembered: the newest."""


def _joined(ends: EpochOffsets) -> EpochOffsets:
    """The highest end of each epoch."""
    return tuple(dict(sorted(ends)).items())[-_KEPT:]


class Past:
    """Of one life of a topic. Guarded by the lock of the consumer, but for `generation_of`."""

    def __init__(self, topic_uuid: bytes = b"") -> None:
        self.topic_uuid = topic_uuid
        self.end = 0
        """Behind all that was handed out, in earlier lives too."""
        self.deleted_end = 0
        """The same, in earlier lives only."""
        self._first = 0
        """Generation with which this life began."""
        self._partings: set[int] = set()
        """Epochs that were seen to have records where older ones had been fetched."""
        self._fetched: EpochOffsets = ()
        self._got: EpochOffsets = ()
        """How far the application got in each epoch, less what it has got anew since."""

    def made_again(self, topic_uuid: bytes) -> "Past":
        """That of the topic which has the name now."""
        past = Past(topic_uuid)
        past.end = past.deleted_end = self.end
        past._first = self._first + len(self._partings) + 1
        return past

    def generation_of(self, epoch: int, base_offset: int) -> int:
        """Of the records of a batch (PST1); asked by the one thread that takes records out."""
        if self._fetched and has_lost(((epoch, base_offset),), self._fetched):
            self._partings.add(epoch)
        return self._first + sum(one <= epoch for one in self._partings)

    def note_handed(self, fetched: EpochOffsets, end: int) -> None:
        """A grant has ended, under which records were handed out up to `end`."""
        self.end = max(self.end, end)
        self._fetched = _joined((*self._fetched, *fetched))

    def note_got(self, read: EpochOffsets, anew: range) -> None:
        """Likewise: what its commits may stem from, and the offsets that the application got."""
        left = ((epoch, anew.start if end - 1 in anew else end) for epoch, end in self._got)
        self._got = _joined((*left, *read))

    def behind(self, offset: int, got: int) -> EpochOffsets:
        """What a commit of `offset` may stem from (PST2), the application being at `got` now."""
        if offset > self.end:
            return ()
        ends = ((epoch, min(end, offset)) for epoch, end in self._got)
        return tuple(one for one in ends if one[1] > got)
