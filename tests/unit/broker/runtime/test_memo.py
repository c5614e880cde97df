"""What was found once is told again on equal grounds, and on no others."""

from ringlog.broker.runtime.memo import MOST, Kept


class Finder:
    """Gives the number of times it was asked."""

    def __init__(self) -> None:
        self.asked = 0

    def find(self) -> int:
        self.asked += 1
        return self.asked


def test_equal_grounds_give_what_was_found_before_and_others_do_not() -> None:
    kept: Kept[tuple[int, str], int] = Kept()
    finder = Finder()
    given = [kept.get("t", grounds, finder.find) for grounds in ((1, "a"), (1, "a"), (2, "a"))]
    assert given == [1, 1, 2]
    assert kept.get("t", (1, "a"), finder.find) == 3  # what came between has taken its place


def test_what_was_asked_for_longest_ago_goes_first() -> None:
    kept: Kept[int, int] = Kept()
    finder = Finder()
    for number in range(MOST):
        kept.get(str(number), 0, finder.find)
    assert kept.get("0", 0, finder.find) == 1
    kept.get("one more", 0, finder.find)
    assert kept.get("0", 0, finder.find) == 1
    assert kept.get("1", 0, finder.find) == MOST + 2
