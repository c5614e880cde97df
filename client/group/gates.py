"""When the paths of a partition hand out, and when the main path is not even fetched.

Owns the reasons for both. Must not know how they come about, or end.

    a slot is    while                                          what it has buffered
    paused       it waits for anything but records of its own   makes room for the others
    shut         the coordinator has to hear something first    stays

Invariants:
    GAT1 What waits for another partition, for time or for the application takes no room from what
        may go on; and what gave its room away is not fetched again before it may go on itself.
    GAT2 Among lots nothing is read ahead: each takes answers of the coordinator, and on a slow
        link they would wait behind it.
"""

import sys

from ringlog.client.group.holding import Holding


def set_gate(holding: Holding, solo: Holding | None, *, stands: bool) -> bool:
    """Let through what may be handed out, and nothing else; returns whether that opened it.

    Args:
        holding: the partition.
        solo: the one whose lot has its turn, if any.
        stands: whether nothing of it is wanted.
    """
    slot = holding.slot
    if slot is None:
        return False
    offset, was_shut = holding.next_offset(slot.position), slot.is_shut
    slot.ahead_until = 0 if offset < holding.careful_until else sys.maxsize
    slot.paused = (
        stands
        or holding.is_revoked
        or holding.is_blocked
        or not holding.begun  # only its place is wanted: a gap that is met would move that
        or (holding.is_at_limit(offset) if solo is None else solo is not holding)
    )
    slot.is_shut = (
        slot.paused
        or holding.is_sought
        or slot.position >= holding.told_end
        or holding.is_behind
        or (offset < holding.careful_until if solo is None else offset not in holding.lot)
    )
    return was_shut and not slot.is_shut


def holds_side_path(holding: Holding, solo: Holding | None, *, stands: bool) -> bool:
    """Whether nothing is read of what comes again; the arguments are those of `set_gate`."""
    if stands or holding.is_revoked or holding.is_sought:
        return True
    # Keys are looked up beside another's lot: until they are known it could have none of its own.
    only_looks = holding.reading is not None and holding.reading.only_looks
    return solo is not None and solo is not holding and not only_looks
