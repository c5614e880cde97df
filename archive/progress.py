"""Prepares a group's exported progress for the import into a copy of its topic."""

from bisect import bisect_left

from msgspec.structs import replace

from ringlog.client.protocol.mirror import MAX_SETTLED, GroupProgress

_NO_END = 2**63 - 1


def cut_off(row: GroupProgress, topic_uuid: bytes, end: int) -> GroupProgress:
    """Return a group's progress for a copy of its partition that ends at `end`."""
    return replace(
        row,
        topic_uuid=topic_uuid,
        offset=min(row.offset, end),
        settled=_below(row.settled, end),
        later_settled=row.later_settled and _below(row.later_settled, end),
    )


def _below(ranges: list[int], end: int) -> list[int]:
    kept = ranges[: bisect_left(ranges, end)]
    return [*kept, end] if len(kept) % 2 else kept


def rows_to_import(row: GroupProgress) -> list[GroupProgress]:
    """Split a row into some that each fit in a request."""
    first = replace(row, later_settled=None)
    if not row.later_settled:
        return [first]
    ranges = row.settled + row.later_settled
    rows = []
    begin = 0
    for at in range(0, len(ranges), MAX_SETTLED):
        part = ranges[at : at + MAX_SETTLED]
        end = part[-1] if at + MAX_SETTLED < len(ranges) else _NO_END
        rows.append(replace(first, settled=part, window=(begin, end)))
        begin = end
    return rows
