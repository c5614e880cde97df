"""Which brokers' nodes are read again: none too few, one where one will do."""

from hypothesis import given
from hypothesis import strategies as st

from ringlog.registry.zookeeper.membership import Look, parse_ids, to_read


def test_ids_are_plain_numbers() -> None:
    children = [
        "0",
        "7",
        "12",
        "-1",
        "007",
        "+7",
        "x",
        "",
        "1.0",
        " 3",
        "99999999999",
        "2147483647",
    ]
    assert parse_ids(children) == {0, 7, 12, 2147483647}


def test_the_first_look_reads_all() -> None:
    assert to_read(None, Look(frozenset({1, 2}), 2)) == {1, 2}


def test_one_that_goes_costs_nothing_and_one_that_comes_one_read() -> None:
    before = Look(frozenset({1, 2, 3}), 3)
    assert to_read(before, Look(frozenset({1, 2}), 4)) == set()
    assert to_read(before, Look(frozenset({1, 2, 3, 4}), 4)) == {4}
    assert to_read(before, Look(frozenset({1, 2, 4}), 5)) == {4}
    assert to_read(before, before) == set()


def test_one_that_came_back_between_two_looks_is_found() -> None:
    before = Look(frozenset({1, 2}), 2)
    assert to_read(before, Look(frozenset({1, 2}), 4)) == {1, 2}


@given(st.lists(st.integers(0, 5)), st.lists(st.integers(0, 5)))
def test_no_broker_that_is_new_or_anew_is_missed(first: list[int], then: list[int]) -> None:
    """Each number is a broker that comes, or goes if it is there. A new life has a new number."""
    lives: dict[int, int] = {}
    changes = 0

    def play(steps: list[int]) -> Look:
        nonlocal changes
        for broker_id in steps:
            changes += 1
            if lives.pop(broker_id, None) is None:
                lives[broker_id] = changes
        return Look(frozenset(lives), changes)

    before = play(first)
    known = dict(lives)
    now = play(then)
    read = to_read(before, now)
    seen = {key: value for key, value in known.items() if key in now.ids}
    seen.update((broker_id, lives[broker_id]) for broker_id in read)
    assert seen == lives
