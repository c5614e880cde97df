"""Keeps a topic's list of promotions within a bound, however often its sites switch.

A promotion has an offset for each partition, and the list is stored in a topic setting. Two kinds
of reader need it:

- A failback compares the promotions after the last one that both sites list. So the last two are
  always kept as they are.
- A reader with a stored offset goes back to the lowest end among the promotions that it has missed.
  A drained promotion cannot move it, and can be dropped. Merging two others into their lower ends
  can only move it further back, so it may repeat records, but skips none.
"""

from collections.abc import Sequence

import msgspec

from ringlog.client.protocol.mirror import Promotion

KEPT_WHOLE = 2
SHORT_LENGTH = 512
"""A list of up to this many characters is left as it is."""
MAX_LENGTH = 50_000
"""Above this many characters, the older promotions are merged, if need be into one."""


def shortened(promotions: Sequence[Promotion], kept: int = KEPT_WHOLE) -> tuple[Promotion, ...]:
    """Return the promotions to store. The last `kept` are unchanged."""
    if _length(promotions) <= SHORT_LENGTH:
        return tuple(promotions)
    split = max(0, len(promotions) - kept)
    older = [one for one in promotions[:split] if not one.is_drained]
    while len(older) > 1 and _length(older) > MAX_LENGTH:
        first, second = older[:2]
        ends = tuple(map(min, first.ends, second.ends))
        older[:2] = [Promotion(second.epoch, ends, second.site)]
    return (*older, *promotions[split:])


def missed_by_either(first: Sequence[Promotion], second: Sequence[Promotion]) -> list[Promotion]:
    """Return the promotions of two copies that came after the last one that both list."""
    positions = {_identity(one): at for at, one in enumerate(second)}
    for at in reversed(range(len(first))):
        if (other := positions.get(_identity(first[at]))) is not None:
            return [*first[at + 1 :], *second[other + 1 :]]
    return [*first, *second]


def _identity(promotion: Promotion) -> object:
    # Not `is_drained`, which a mirror of release 0.11.0 drops when it copies a lineage.
    return promotion.epoch, promotion.site, promotion.ends


def _length(promotions: Sequence[Promotion]) -> int:
    return len(msgspec.json.encode(promotions))
