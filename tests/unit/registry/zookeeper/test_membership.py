"""Tests for choosing which broker znodes to reread after a change."""

from hypothesis import given
from hypothesis import strategies as st

from ringlog.registry.zookeeper.membership import BrokerListing, parse_ids, to_read


def test_only_plain_numbers_are_broker_ids() -> None:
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


def test_first_listing_reads_all_brokers() -> None:
    assert to_read(None, BrokerListing(frozenset({1, 2}), 2)) == {1, 2}


def test_leaving_broker_needs_no_read_and_joining_broker_needs_one() -> None:
    before = BrokerListing(frozenset({1, 2, 3}), 3)
    assert to_read(before, BrokerListing(frozenset({1, 2}), 4)) == set()
    assert to_read(before, BrokerListing(frozenset({1, 2, 3, 4}), 4)) == {4}
    assert to_read(before, BrokerListing(frozenset({1, 2, 4}), 5)) == {4}
    assert to_read(before, before) == set()


def test_broker_that_restarted_between_listings_is_reread() -> None:
    before = BrokerListing(frozenset({1, 2}), 2)
    assert to_read(before, BrokerListing(frozenset({1, 2}), 4)) == {1, 2}


@given(st.lists(st.integers(0, 5)), st.lists(st.integers(0, 5)))
def test_no_new_or_restarted_broker_is_missed(first: list[int], then: list[int]) -> None:
    """Each number toggles a broker's registration, and each registration gets a new serial."""
    lives: dict[int, int] = {}
    changes = 0

    def play(steps: list[int]) -> BrokerListing:
        nonlocal changes
        for broker_id in steps:
            changes += 1
            if lives.pop(broker_id, None) is None:
                lives[broker_id] = changes
        return BrokerListing(frozenset(lives), changes)

    before = play(first)
    known = dict(lives)
    now = play(then)
    read = to_read(before, now)
    seen = {key: value for key, value in known.items() if key in now.ids}
    seen.update((broker_id, lives[broker_id]) for broker_id in read)
    assert seen == lives
