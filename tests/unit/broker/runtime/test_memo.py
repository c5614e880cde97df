"""Tests for the LRU cache of computed values."""

from ringlog.broker.runtime.memo import MAX_ENTRIES, Memo


class Finder:
    """A computation that returns the number of times it has been called."""

    def __init__(self) -> None:
        self.asked = 0

    def find(self) -> int:
        self.asked += 1
        return self.asked


def test_value_is_reused_only_for_equal_inputs() -> None:
    kept: Memo[tuple[int, str], int] = Memo()
    finder = Finder()
    given = [kept.get("t", grounds, finder.find) for grounds in ((1, "a"), (1, "a"), (2, "a"))]
    assert given == [1, 1, 2]
    assert kept.get("t", (1, "a"), finder.find) == 3  # the call in between replaced the entry


def test_least_recently_used_entry_is_evicted() -> None:
    kept: Memo[int, int] = Memo()
    finder = Finder()
    for number in range(MAX_ENTRIES):
        kept.get(str(number), 0, finder.find)
    assert kept.get("0", 0, finder.find) == 1
    kept.get("one more", 0, finder.find)
    assert kept.get("0", 0, finder.find) == 1
    assert kept.get("1", 0, finder.find) == MAX_ENTRIES + 2
