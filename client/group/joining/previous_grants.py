"""Remember what was delivered from a partition under earlier grants.

The application may still acknowledge or commit those records, although their offsets can belong to
different records after a log truncation or after the topic was recreated.

- A record that reuses the offset of a previously delivered record has a higher generation. The
  generation is 0 unless the log lost records or the topic was recreated.
- A commit lists the earlier records that its offset may be based on, until the application has read
  that far again. The coordinator knows whether those records were lost. Records of a deleted topic
  always are.
- A commit must not undo a reset that came after the application polled its records. See `Resets`.
"""

from collections import deque

from ringlog.client.protocol.leader_epochs import EpochOffsets, has_lost

_KEPT = 8
"""The number of most recent leader epochs to remember."""
_KEPT_GRANTS = 64
"""The number of ended grants whose offsets `Resets` remembers."""


def _joined(ends: EpochOffsets) -> EpochOffsets:
    """Return the highest end offset of each of the most recent epochs."""
    return tuple(dict(sorted(ends)).items())[-_KEPT:]


class Resets:
    """Recognizes the explicit offsets that the application took from before a reset.

    The coordinator refuses a commit with the epoch of an ended grant, but that is not enough:

    1. The application polls records 1,000 to 1,009, and starts to process them.
    2. An operator rewinds the group to 0. The member gets a new grant, with a new epoch.
    3. The application commits 1,010. The request has the new epoch, and would finish all records.

    An offset does not say when it was polled. So it counts as stale if the application could have
    it from an earlier grant, and has not reached it since the reset. A seek ends all suspicion,
    because the application has then chosen its position itself.
    """

    def __init__(self) -> None:
        self._is_expected = False
        """Whether the coordinator ended the last grant, although the member's session was alive."""
        self._has_warned = False
        self._ended: deque[range] = deque(maxlen=_KEPT_GRANTS)
        """For each ended grant, the offsets that the application may still commit."""
        self._last_committed = 0
        """The committed offset as the last grant knew it."""
        self._before_reset: tuple[range, ...] = ()
        """`_ended` at the time of the last reset."""
        self._reset_to = 0
        self._reached = 0
        """How far the application has come under the grants that ended after the last reset."""

    def note_ended(self, offsets: range, committed: int, position: int) -> None:
        """Record the end of a grant, from which the application may still commit `offsets`."""
        self._ended.append(offsets)
        self._last_committed = committed
        self._reached = max(self._reached, position)

    def note_expected(self) -> None:
        """Record that the coordinator has ended the grant, although the session is alive.

        The offset of the next grant may not show the reset: a rewind by a few records, or a skip
        within the polled ones, looks like the member's own progress.
        """
        self._is_expected = True

    def take_warning(self) -> bool:
        """Return True for the first stale commit after each reset."""
        is_first = not self._has_warned
        self._has_warned = True
        return is_first

    def note_granted(self, committed: int) -> None:
        """Record the start of a grant at the offset `committed`.

        A member that was away from the partition is not told of a reset. It sees one only if the
        offset has left the records that it had polled. Another owner's progress looks the same,
        and a stale commit must not undo that either.
        """
        has_moved = self._ended and not self._last_committed <= committed < self._ended[-1].stop
        if self._is_expected or has_moved:
            self._before_reset = tuple(self._ended)
            self._reset_to = committed
            self._reached = 0
            self._has_warned = False
        self._is_expected = False

    def forget(self) -> None:
        """Take all later commits as intended."""
        self._ended.clear()
        self._before_reset = ()

    def is_stale(self, offset: int, reached: int) -> bool:
        """Return True for an offset from before a reset. The present grant has `reached` so far."""
        if offset < self._reset_to:
            return any(offset in offsets for offsets in self._before_reset)
        is_new = offset > max(self._reset_to, self._reached, reached)
        return is_new and any(offset < offsets.stop for offsets in self._before_reset)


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
        self.withheld_end = 0
        """Below this offset, a record may have been withheld while later ones were delivered."""
        self._first = 0
        """The first generation of this topic UUID."""
        self._diverged_epochs: set[int] = set()
        """The leader epochs found to reuse offsets that had been fetched in older epochs."""
        self._fetched: EpochOffsets = ()
        self._received: EpochOffsets = ()
        """The offset that the application reached in each epoch, minus what it has reread since."""
        self.resets = Resets()

    def recreated(self, topic_uuid: bytes) -> PreviousGrants:
        """Return the history for a new topic that has replaced this one under the same name."""
        past = PreviousGrants(topic_uuid)
        past.end = past.deleted_end = self.end
        past._first = self._first + len(self._diverged_epochs) + 1
        return past

    def generation_of(self, epoch: int, base_offset: int) -> int:
        """Return the generation of a batch's records. Only the decoding thread calls this."""
        if self._fetched and has_lost(((epoch, base_offset),), self._fetched):
            self._diverged_epochs.add(epoch)
        if not self._diverged_epochs:
            return self._first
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
