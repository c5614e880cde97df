"""Decides whether a time range is whole, from the newest timestamp that each partition has deleted.

Check a range after its start has been resolved to offsets. A deletion before the check shows in the
check. A later deletion of a record in the range passes those offsets, so the read fails.
"""

from collections.abc import Callable, Collection, Generator
from datetime import UTC, datetime
from typing import Any

from ringlog.client.errors import OffsetOutOfRange, some_of
from ringlog.client.protocol.messages import DELETED_TIME
from ringlog.storage.types import TopicPartition

FindEach = Callable[
    [Collection[TopicPartition], int], Generator[Any, Any, dict[TopicPartition, int]]
]
"""Looks up each partition's offset for a time, or -1, as `Lookups.find_each` does."""

_LAST_DATE_MS = 253_402_300_799_999


def check_complete(
    find_each: FindEach, partitions: Collection[TopicPartition], since_ms: int, *, option: str
) -> Generator[Any, Any]:
    """Raise OffsetOutOfRange if a record from `since_ms` on has been deleted.

    `option` is how the user accepts an incomplete range.
    """
    deleted = yield from find_each(partitions, DELETED_TIME)
    if cut := [partition for partition in partitions if deleted[partition] >= since_ms]:
        raise OffsetOutOfRange(
            "the range is incomplete: retention or delete_records has deleted records of "
            f"{some_of([str(partition) for partition in sorted(cut)])} with times up to "
            f"{_time(max(deleted.values()))}",
            hint=f"start later, restore the topic from a backup, or take what is left: {option}",
        )


def _time(time_ms: int) -> str:
    at = datetime.fromtimestamp(min(max(0, time_ms), _LAST_DATE_MS) / 1000, UTC)
    return at.isoformat(timespec="milliseconds").replace("+00:00", "Z")
