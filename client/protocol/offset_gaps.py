"""The offsets that a restore or a forced promotion leaves unused.

Both lose the newest records of a partition, whose offsets applications may have stored. New records
therefore start behind a *gap*. The log covers a gap with empty batches, and the topic's ancestors
and promotions say where it is, so that lag and counts can leave it out.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache

from ringlog.client.protocol.ancestors import IMPORT_ANCESTORS, Ancestor, ancestors_of
from ringlog.client.protocol.mirror import LINEAGE_SETTING, Promotion, lineage_of

Gaps = tuple[tuple[int, int], ...]
"""The start and the exclusive end of each gap in a partition, in ascending order."""

DAY_MS = 86_400_000
MIN_GAP = 10**9
"""Allows for bursts, and for clocks that differ."""
MAX_TOTAL_GAP = 10**12
FIRST_DAY_OFFSETS_PER_MS = 1_000
LATER_OFFSETS_PER_MS = 10
"""Lower, because every 2**32 offsets of a gap cost each replica a segment."""


def gap_after(elapsed_ms: int) -> int:
    """Return a gap that exceeds what a partition can have received in this time.

    It grows with the time, so a second restore of a checkpoint starts above the first.
    """
    first_day_ms = min(max(0, elapsed_ms), DAY_MS)
    later_ms = max(0, elapsed_ms - DAY_MS)
    gap = MIN_GAP + first_day_ms * FIRST_DAY_OFFSETS_PER_MS + later_ms * LATER_OFFSETS_PER_MS
    return min(gap, MAX_TOTAL_GAP)


def find_gaps(ancestors: Iterable[Ancestor], promotions: Iterable[Promotion]) -> dict[int, Gaps]:
    """Return the gaps of a topic with these ancestors and promotions, by partition."""
    history: list[Ancestor | Promotion] = []
    for ancestor in ancestors:
        history += [*ancestor.promotions, ancestor]
    found = defaultdict[int, Gaps](tuple)
    for event in (*history, *promotions):
        if not (event.gap or found):
            continue
        skipped = set(event.without_gap) if isinstance(event, Promotion) else set()
        for number, end in enumerate(event.ends):
            if number in skipped:
                continue
            # The copy may have ended before the end of an earlier gap.
            kept = tuple((start, min(stop, end)) for start, stop in found[number] if start < end)
            found[number] = (*kept, (end, end + event.gap)) if event.gap else kept
    return dict(found)


def gaps_in(config: Mapping[str, str]) -> Mapping[int, Gaps]:
    """Return the gaps by partition, from a topic's stored settings with the internal ones."""
    return _parsed_gaps(config.get(IMPORT_ANCESTORS, ""), config.get(LINEAGE_SETTING))


@lru_cache(maxsize=256)
def _parsed_gaps(ancestors: str, lineage: str | None) -> Mapping[int, Gaps]:
    found = None if lineage is None else lineage_of({LINEAGE_SETTING: lineage})
    return find_gaps(ancestors_of({IMPORT_ANCESTORS: ancestors}), found.promotions if found else ())


def gaps_within(gaps: Sequence[tuple[int, int]], start: int, end: int) -> Gaps:
    """Return the parts of the gaps that lie between `start` and the exclusive `end`."""
    parts = ((max(start, first), min(end, last)) for first, last in gaps)
    return tuple((first, last) for first, last in parts if first < last)


def count_records(gaps: Sequence[tuple[int, int]], start: int, end: int) -> int:
    """Return the number of offsets from `start` to the exclusive `end`, without the gaps."""
    unused = sum(last - first for first, last in gaps_within(gaps, start, end))
    return max(0, end - start) - unused
