"""The offset from which an in-memory partition continues after a restart."""

from uuid import UUID

import pytest

from ringlog.storage.fs.memory import MemoryDirectory
from ringlog.storage.state.durable_marks import DurableMarks, MarkKey
from ringlog.storage.state.offset_ceiling import MAX_RESERVE, MIN_RESERVE, OffsetCeiling
from ringlog.storage.types import Offset

KEY = MarkKey(UUID(int=1), 0)


@pytest.mark.parametrize(
    ("used", "ahead"), [(1, MIN_RESERVE), (5_000, 5_000), (3 * MAX_RESERVE, MAX_RESERVE)]
)
def test_reserve_depends_on_offsets_used_since_the_restart(used: int, ahead: int) -> None:
    root = MemoryDirectory()
    root.create()
    marks = DurableMarks.open(root)
    for life in range(3):
        ceiling = OffsetCeiling(marks, KEY)
        assert ceiling.first == life * (used + ahead)
        ceiling.cover(Offset(ceiling.first + used))
