"""Flat ranges of offsets, `[start, end, start, end, ...]`, each end exclusive.

Owns their arithmetic. Must not know what they are ranges of.

Invariants:
    FT1 No list that is given is changed.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator

from ringlog.client.protocol.groups import Failure, Retry


def pairs(flat: list[int]) -> Iterator[tuple[int, int]]:
    """Flat ranges one by one."""
    return zip(flat[::2], flat[1::2], strict=True)


def merged(flat: list[int]) -> list[int]:
    """Flat ranges in any order as sorted ones that do not touch."""
    out: list[int] = []
    for start, end in sorted(pairs(flat)):
        if out and start <= out[-1]:
            out[-1] = max(out[-1], end)
        else:
            out += (start, end)
    return out


def without(flat: list[int], offsets: list[int]) -> list[int]:
    """Flat ranges without some offsets, which ascend."""
    out: list[int] = []
    for start, end in pairs(flat):
        at = start
        for offset in offsets[bisect_left(offsets, start) : bisect_left(offsets, end)]:
            out += (at, offset)
            at = offset + 1
        out += (at, end)
    return [edge for begin, end in pairs(out) if begin < end for edge in (begin, end)]


def ended(failed: Iterable[Failure], retries: Iterable[Retry]) -> list[int]:
    """Flat ranges that failed and do not come again: parked, or dropped."""
    flat: list[int] = []
    for failure in failed:
        at = failure.start
        for retry in retries:
            if at <= retry.start < failure.end:
                flat += (at, retry.start)
                at = retry.end
        flat += (at, failure.end)
    return [edge for start, end in pairs(flat) if start < end for edge in (start, end)]


def holds(flat: list[int], offset: int) -> bool:
    """Whether sorted ranges have an offset."""
    return bisect_right(flat, offset) % 2 == 1
