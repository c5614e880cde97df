"""Applies `retention.*` to a history, as the log does to its segments.

The functions read only the pages in which a partition begins. They block, and raise StoreFailed.
"""

from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

from ringlog.archive.formats import Copy, Span
from ringlog.archive.span_tree import SpanTree


class Retention(NamedTuple):
    """A topic's limits, or -1, and the times at which they are applied."""

    limit_ms: int
    limit_bytes: int
    now_ms: int
    steady_ms: int


def stored_bytes(copy: Copy) -> Counter[int]:
    """Return each partition's size in the listed packs, including its deleted records."""
    sizes = Counter[int]()
    for span in copy.spans:
        for number, share in span.shares.items():
            sizes[number] += share.size_bytes
    return sizes


def expired_ends(tree: SpanTree, copy: Copy, retention: Retention) -> dict[int, int]:
    """Return, for each partition, the offset below which its records have expired."""
    ends = {number: one.start for number, one in enumerate(copy.partitions)}
    if retention.limit_ms < 0 and retention.limit_bytes < 0:
        return ends
    rest_bytes = stored_bytes(copy)
    undecided = set(rest_bytes)

    def has_expired(span: Span, number: int) -> bool:
        share = span.shares[number]
        age_ms = min(retention.steady_ms - span.stored_ms, retention.now_ms - share.last_ms)
        return (
            span.ends[number] <= ends[number]
            or 0 <= retention.limit_ms <= age_ms
            or 0 <= retention.limit_bytes <= rest_bytes[number] - share.size_bytes
        )

    def enters(entry: Span) -> bool:
        return not all(has_expired(entry, number) for number in undecided & entry.ends.keys())

    for span in tree.walk(copy.spans, enters):
        for number in undecided & span.ends.keys():
            if has_expired(span, number):
                ends[number] = max(ends[number], span.ends[number])
                rest_bytes[number] -= span.shares[number].size_bytes
            else:
                undecided.remove(number)
        if not undecided:
            break
    return ends


def newest_times(tree: SpanTree, copy: Copy, firsts: Mapping[int, int]) -> dict[int, int]:
    """Return each partition's newest timestamp in the spans that begin below its first offset."""

    def enters(entry: Span) -> bool:
        return any(one.begin < firsts[n] < entry.ends[n] for n, one in entry.shares.items())

    newest = dict.fromkeys(firsts, -1)
    for span in tree.walk(copy.spans, enters):
        for number, share in span.shares.items():
            if share.begin < firsts[number]:
                newest[number] = max(newest[number], share.last_ms)
    return newest


def deleted_bytes(tree: SpanTree, copy: Copy, spans: tuple[Span, ...]) -> int:
    """Return the size of the shares in these spans that have only deleted records."""
    starts = [one.start for one in copy.partitions]

    def enters(entry: Span) -> bool:
        return any(one.begin < starts[n] < entry.ends[n] for n, one in entry.shares.items())

    return sum(
        share.size_bytes
        for span in tree.walk(spans, enters)
        for number, share in span.shares.items()
        if span.ends[number] <= starts[number]
    )
