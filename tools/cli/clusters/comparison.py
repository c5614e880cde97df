"""Find the offset ranges in which the replicas of a partition differ.

The comparison runs from the highest log start offset to the high watermark, because uncommitted
records may legitimately differ. The first replica that responds digests a long range, and the
others digest the same offsets. If the digests differ, the range is compared again in short steps.

- A replica that does not respond or catch up is reported as missing, never as equal.
- Compacted replicas hold the same records only when they have compacted equally far. The comparison
  waits for that, and otherwise reports a replica as missing.
- Adjacent ranges in which the same replicas differ are merged into one difference.
- Records deleted during the comparison are skipped, since brokers delete at different times.
- If a replica stops responding partway, the reported bounds cover only what all remaining replicas
  digested, and differences found so far are still reported.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Protocol

import msgspec

from ringlog.client.errors import RinglogError

LONG_BYTES = 4 << 20
SHORT_BYTES = 64 << 10
"""The precision with which a difference is located, unless a single batch is larger."""

MAX_CATCH_UP_PAUSES = 20
"""Maximum number of pauses while waiting for a replica to catch up."""


class Digest(Protocol):
    """The fields of `DigestReplicaResponse` that the comparison uses."""

    log_start: int
    high_watermark: int
    next_offset: int
    size_bytes: int
    crc: int
    log_end: int
    compacted_to: int
    purged_to: int


RequestDigest = Callable[[int, int, int, int], Digest]
"""(broker id, offset, end offset, max bytes) -> digest. Raises RinglogError."""


class ComparedRange(msgspec.Struct, frozen=True):
    """An offset range, with the brokers grouped by their content. `end_offset` is exclusive."""

    first_offset: int
    end_offset: int
    groups: tuple[tuple[int, ...], ...]
    """Groups of brokers with identical content, largest group first."""

    @property
    def differs(self) -> bool:
        """True if the replicas differ in this range."""
        return len(self.groups) > 1

    @property
    def outliers(self) -> tuple[int, ...]:
        """The brokers that differ from the majority, or () if there is no majority."""
        majority = self.groups[0]
        others = tuple(broker for group in self.groups[1:] for broker in group)
        return tuple(sorted(others)) if len(majority) > len(others) else ()


class Comparison:
    """A comparison of the replicas of one partition.

    Attributes:
        first_offset, end_offset: The range that was compared. The end is exclusive.
        missing: The reason for each broker whose replica could not be fully compared.
        differences: The ranges that differ, in offset order.
    """

    def __init__(
        self, replicas: Sequence[int], request_digest: RequestDigest, pause: Callable[[], None]
    ) -> None:
        """Prepare the comparison without sending any request.

        Args:
            replicas: Broker IDs. The leader, if any, comes first because it is the most up to date.
            request_digest: Requests a digest from a broker.
            pause: Waits briefly so that lagging replicas can catch up.
        """
        self.missing: dict[int, str] = {}
        self.differences: list[ComparedRange] = []
        self.first_offset = self.end_offset = 0
        self._replicas = replicas
        self._request_digest = request_digest
        self._pause = pause

    def run(self) -> Iterator[int]:
        """Compare the replicas, yielding the number of offsets covered by each step."""
        end = self._find_bounds()
        passed = self.first_offset
        for found in self._walk(passed, end, LONG_BYTES):
            for one in self._narrow_down(found) if found.differs else ():
                self._add_difference(one)
            self.end_offset = found.end_offset
            yield found.end_offset - passed
            passed = found.end_offset

    def _find_bounds(self) -> int:
        """Set `first_offset` and return the highest high watermark that any replica reports.

        A restarted broker does not know at first what is committed, so this waits for the high
        watermark to reach the log end. If there are records but no broker knows any of them to be
        committed, all replicas are reported as missing.
        """
        high_watermark = log_end = 0
        for _ in range(MAX_CATCH_UP_PAUSES):
            digests = [
                row for one in self._replicas if (row := self._digest(one, -1, 0, 1)) is not None
            ]
            self.first_offset = max((row.log_start for row in digests), default=0)
            high_watermark = max((row.high_watermark for row in digests), default=0)
            # Keep the log end from the first poll, so that newer records are not waited for.
            log_end = log_end or max((row.log_end for row in digests), default=0)
            if high_watermark >= log_end:
                break
            self._pause()
        self.end_offset = self.first_offset
        if high_watermark <= self.first_offset < log_end:
            unsure = dict.fromkeys(self._replicas, "it does not know the high watermark yet")
            self.missing = unsure | self.missing
        return high_watermark

    def _walk(self, offset: int, end: int, max_bytes: int) -> Iterator[ComparedRange]:
        """Yield each range of [offset, end), equal or not, while at least two replicas respond."""
        while offset < end:
            found = self._comparable_digests(offset, end, max_bytes)
            log_start = max((row.log_start for row in found.values()), default=0)
            if log_start > offset:
                self.first_offset = offset = min(log_start, end)
                self.end_offset = max(self.end_offset, offset)
                continue
            if len(found) <= 1:  # nothing to compare with
                return
            first, offset = offset, max(row.next_offset for row in found.values())
            yield ComparedRange(first, offset, _groups(found))

    def _narrow_down(self, found: ComparedRange) -> Sequence[ComparedRange]:
        """Return the short ranges within `found` in which the replicas differ.

        If none is found because a replica stopped responding, return `found` itself so that the
        difference is still reported.
        """
        short = [
            one
            for one in self._walk(found.first_offset, found.end_offset, SHORT_BYTES)
            if one.differs
        ]
        is_lost = any(broker in self.missing for group in found.groups for broker in group)
        return [found] if is_lost and not short else short

    def _add_difference(self, new: ComparedRange) -> None:
        """Record a difference, merging it with an adjacent one that has the same broker groups."""
        last = self.differences[-1] if self.differences else None
        if last is not None and (last.end_offset, last.groups) == (new.first_offset, new.groups):
            self.differences[-1] = ComparedRange(last.first_offset, new.end_offset, new.groups)
        else:
            self.differences.append(new)

    def _comparable_digests(self, offset: int, end: int, max_bytes: int) -> Mapping[int, Digest]:
        """Return the digests of one range from the brokers that have compacted equally far."""
        behind: list[int] = []
        for pauses_left in range(MAX_CATCH_UP_PAUSES, -1, -1):
            found = self._digest_range(offset, end, max_bytes)
            stages = {broker: (row.compacted_to, row.purged_to) for broker, row in found.items()}
            newest = max([(0, 0), *stages.values()])
            behind = [broker for broker, stage in stages.items() if stage != newest]
            if not behind:
                return found
            if pauses_left:
                self._pause()
        self.missing |= dict.fromkeys(behind, "it has not finished compacting; try again later")
        return self._comparable_digests(offset, end, max_bytes)

    def _digest_range(self, offset: int, end: int, max_bytes: int) -> Mapping[int, Digest]:
        """Return each broker's digest of one range, starting at `offset`.

        The first broker that responds determines where the range ends, within `max_bytes`.
        """
        found: dict[int, Digest] = {}
        for broker in self._replicas:
            row = self._committed_digest(broker, offset, end, max_bytes)
            if row is None:
                continue
            if not found and row.log_start <= offset:
                if row.next_offset <= offset:
                    self.missing[broker] = f"its batch at offset {offset} extends past offset {end}"
                    continue
                # Allow the others twice the bytes: a replica that needs more differs anyway.
                end, max_bytes = row.next_offset, max(1, 2 * row.size_bytes)
            found[broker] = row
            if row.log_start > offset:
                break
        return found

    def _committed_digest(
        self, broker: int, offset: int, end: int, max_bytes: int
    ) -> Digest | None:
        """Request a digest, waiting until the broker knows that the whole range is committed."""
        row = self._digest(broker, offset, end, max_bytes)
        for _ in range(MAX_CATCH_UP_PAUSES):
            if row is None or row.high_watermark >= end:
                return row
            self._pause()
            row = self._digest(broker, offset, end, max_bytes)
        if row is not None:
            self.missing[broker] = f"it has only caught up to offset {row.high_watermark}"
        return None

    def _digest(self, broker: int, offset: int, end: int, max_bytes: int) -> Digest | None:
        if broker in self.missing:
            return None
        try:
            return self._request_digest(broker, offset, end, max_bytes)
        except RinglogError as error:
            self.missing[broker] = str(error)
            return None


def _groups(found: Mapping[int, Digest]) -> tuple[tuple[int, ...], ...]:
    """Group the brokers by digest, largest group first."""
    groups: dict[tuple[int, int, int], list[int]] = {}
    for broker, row in found.items():
        groups.setdefault((row.next_offset, row.size_bytes, row.crc), []).append(broker)
    return tuple(sorted((tuple(sorted(group)) for group in groups.values()), key=_by_size))


def _by_size(group: tuple[int, ...]) -> tuple[int, tuple[int, ...]]:
    return -len(group), group
