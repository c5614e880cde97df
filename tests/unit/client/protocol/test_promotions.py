"""The bound on a topic's promotions, and what readers and failbacks still learn from them."""

import random

import pytest

from ringlog.client.protocol.ancestors import (
    IMPORT_ANCESTORS,
    Ancestor,
    ancestors_of,
    ancestors_setting,
)
from ringlog.client.protocol.mirror import (
    LINEAGE_SETTING,
    CopyState,
    Lineage,
    Promotion,
    as_setting,
)
from ringlog.client.protocol.promotions import missed_by_either, shortened
from ringlog.registry.model import Assignment, Moving, TopicInfo, TopicState
from ringlog.registry.topic_limits import check_size

FAR = 10**12


def switches(count, partitions, forced_share):
    """Yield each promotion, with the list that is stored after it."""
    rng, stored = random.Random(1), ()
    for epoch in range(2, count + 2):
        ends = (FAR + 10 * epoch + rng.randrange(30),) * partitions
        latest = Promotion(epoch, ends, "s" * 36, rng.random() >= forced_share)
        stored = shortened([*stored, latest])
        yield latest, stored


@pytest.mark.parametrize("forced_share", [0, 0.3, 1])
def test_5000_partitions_fit_after_100_switches_a_restore_and_during_a_move(forced_share):
    *_, (latest, stored) = switches(100, 5000, forced_share)
    original = Ancestor(("0" * 32,), stored, latest.ends)
    config = {
        LINEAGE_SETTING: as_setting(Lineage("0" * 32, 1, stored, copy=CopyState("", latest.ends))),
        IMPORT_ANCESTORS: ancestors_setting([original]),
    }
    assert ancestors_of(config)[0].ends == latest.ends
    row = Assignment((1, 2, 3), 10, directories=("a", "b", "c"), moving=Moving((4, 5, 6), 10**8))
    check_size(TopicInfo("t", bytes(16), TopicState.ONLINE, config, (row,) * 5000, 0))


@pytest.mark.parametrize("partitions", [1, 1000])
def test_no_reader_stays_beyond_a_forced_promotion_that_it_missed(partitions):
    history = list(switches(100, partitions, 0.3))
    stored = history[-1][1]
    for epoch in range(1, 100):
        forced = [one.ends[0] for one, _ in history if one.epoch > epoch and not one.is_drained]
        known = min(one.ends[0] for one in stored if one.epoch > epoch)
        assert known <= min(forced, default=known)


def test_a_failback_sees_only_the_promotion_that_it_missed():
    before = ()
    for latest, stored in switches(100, 1000, 0.3):
        assert missed_by_either(stored, before) == [latest]
        before = stored
