"""Switches and deletions whose records outgrow a short topic setting, on both registries."""

import pytest

from ringlog.broker.cluster import deletions
from ringlog.client import errors
from ringlog.client.protocol.mirror import deletion_mark, lineage_of
from ringlog.client.topic_identity import QueueIdentity
from tests.fixtures.clients import fill, make_topic, make_topic_at
from tests.fixtures.mirror import Pair, Site
from tests.fixtures.waiting import until

WIDE = 100
STARTS = [2 * 10**9] * WIDE
ENDS = [start + 1 for start in STARTS]


@pytest.fixture
def pair(tmp_path, either_registry):
    with Pair(tmp_path, either_registry) as sites:
        yield sites


def promotions(site):
    return lineage_of(site.client.survey().topics["orders"].config).promotions


def test_a_wide_topic_with_large_offsets_switches_and_fails_back(pair):
    first, second = pair.first, pair.second
    make_topic_at(first.address, "orders", STARTS)
    fill(first.address, "orders", WIDE, WIDE)
    pair.copy("orders")
    for site in (second, first, second, first):
        assert pair.promote(site).is_drained
    assert [one.epoch for one in promotions(first)] == [4, 5]

    fill(first.address, "orders", 1)
    pair.lose_first()
    first.start()
    with pair.mirror():
        until(lambda: "orders.unmirrored.6" in first.admin.list_topics())
        until(lambda: first.ends("orders.unmirrored.6") == [ENDS[0] + 1, *ENDS[1:]])
        pair.wait_for_copy("orders")
    assert first.values("orders.unmirrored.6") == [b"0"]
    assert first.records("orders") == second.records("orders")


@pytest.mark.parametrize("switches", [16, pytest.param(100, marks=pytest.mark.long)])
def test_planned_switches_move_no_stored_offset_and_save_nothing(pair, switches):
    make_topic(pair.first.address, "orders", 1)
    pair.copy("orders")
    stored = QueueIdentity(pair.first.admin.describe_topic("orders"))
    for site in (pair.second, pair.first) * (switches // 2):
        assert pair.promote(site).is_drained
        fill(site.address, "orders", 1)
    pair.copy("orders")
    assert len(promotions(pair.first)) < 16
    assert pair.first.admin.list_topics() == pair.second.admin.list_topics() == ["orders"]
    assert len(pair.second.values("orders")) == switches + 1
    now = QueueIdentity(pair.first.admin.describe_topic("orders"))
    assert now.surviving(0, 1, stored.id, stored.epoch) == 1


@pytest.mark.parametrize("force", [False, True])
def test_a_promotion_that_could_not_be_stored_leaves_the_primary_writable(pair, monkeypatch, force):
    make_topic_at(pair.first.address, "orders", STARTS)
    pair.copy("orders")
    before = pair.first.record
    monkeypatch.setattr("ringlog.registry.topic_limits.MAX_TOPIC_BYTES", 2_500)
    with pytest.raises(errors.LimitExceeded, match=r"nothing was changed.*topic 'orders'"):
        pair.promote(pair.second, force=force)
    assert (pair.first.record, pair.second.record.role) == (before, "standby")
    fill(pair.first.address, "orders", 1)


def test_a_deletion_is_copied_after_thousands_of_others(pair):
    make_topic(pair.first.address, "orders", 1)
    pair.copy("orders")
    registry = pair.first.broker.core._context.registry
    marks = [deletion_mark("user", str(number)) for number in range(deletions.MAX_MARKS - 1)]
    deletions.record(registry, marks)
    pair.first.admin.delete_topic("orders")
    assert len(deletions.recorded(registry.view(), marks)) == len(marks)
    with pair.mirror():
        until(lambda: not pair.second.admin.list_topics())


def test_a_second_request_for_a_wide_topic_learns_that_it_exists(tmp_path, either_registry):
    """A mirror asks again while a copy is being created, and expects this answer."""
    with Site(tmp_path, max_partitions=5, **either_registry()) as site:
        site.admin.create_topic("orders", 4)
        with pytest.raises(errors.TopicExists):
            site.admin.create_topic("orders", 4)
