"""Remember what was delivered from a partition under earlier grants.

The application may still acknowledge or commit those records, although their offsets can belong to
different records after a log truncation or after the topic was recreated.

- A record that reuses the offset of a previously delivered record has a higher generation. The
  generation is 0 unless the log lost records or the topic was recreated.
- A commit lists the earlier records that its offset may be based on, until the application has read
  that far again. The coordinator knows whether those records were lost. Records of a deleted topic
  always are.
"""

from ringlog.client.protocol.leader_epochs import EpochOffsets, has_lost

_KEPT = 8
"""The number of most recent leader epochs to remember."""


def _joined(ends: EpochOffsets) -> EpochOffsets:
    """Return the highest end offset of each of the most recent epochs."""
    return tuple(dict(sorted(ends)).items())[-_KEPT:]


class PreviousGrants:
    """The delivery history of one partition, for one topic UUID.

    Guarded by the consumer's lock, except for `generation_of`.
    """

    def __init__(self, topic_uuid: bytes = b"") -> None:
        self.topic_uuid = topic_uuid
        self.end = 0
        """One past the highest offset delivered, including from deleted topics of the same name."""
        self.deleted_end = 0
        """One past the highest offset delivered from deleted topics of the same name."""
        self._first = 0
        """The first generation of this topic UUID."""
        self._diverged_epochs: set[int] = set()
        """The leader epochs found to reuse offsets that had been fetched in older epochs."""
        self._fetched: EpochOffsets = ()
        self._received: EpochOffsets = ()
        """The offset that the application reached in each epoch, minus what it has reread since."""

    def recreated(self, topic_uuid: bytes) -> "PreviousGrants":
        """Return the history for a new topic that has replaced this one under the same name."""
        past = PreviousGrants(topic_uuid)
        past.end = past.deleted_end = self.end
        past._first = self._first + len(self._diverged_epochs) + 1
        return past

    def generation_of(self, epoch: int, base_offset: int) -> int:
        """Return the generation of a batch's records. Only the decoding thread calls this."""
        if self._fetched and has_lost(((epoch, base_offset),), self._fetched):
            self._diverged_epochs.add(epoch)
        return self._first + sum(one <= epoch for one in self._diverged_epochs)

    def note_delivered(self, fetched: EpochOffsets, end: int) -> None:
        """Record the epochs fetched and the delivery end offset of a grant that has ended."""
        self.end = max(self.end, end)
        self._fetched = _joined((*self._fetched, *fetched))

    def note_received(self, read: EpochOffsets, received: range) -> None:
        """Record how far the application read under a grant that has ended.

        `read` holds the (epoch, end offset) pairs that later commits may be based on, and
        `received` the offsets that the application received under that grant.
        """
        left = (
            (epoch, received.start if end - 1 in received else end) for epoch, end in self._received
        )
        self._received = _joined((*left, *read))

    def reads_before(self, offset: int, got: int) -> EpochOffsets:
        """Return the (epoch, end offset) pairs of earlier grants that `offset` may be based on.

        `got` is the offset that the application has reached under the current grant.
        """
        if offset > self.end:
            return ()
        ends = ((epoch, min(end, offset)) for epoch, end in self._received)
        return tuple(one for one in ends if one[1] > got)
