"""Replicas are spread over racks, and over the hosts within a rack."""

import random
from collections import Counter

import pytest
from msgspec.structs import replace

from ringlog.registry.errors import PlanRefused
from ringlog.registry.model import BrokerInfo
from ringlog.registry.placement.assign import place
from ringlog.registry.placement.planner import (
    make_heal_plan,
    make_plan,
    make_replication_plan,
    make_spread_plan,
)
from ringlog.registry.plan import PlanKind
from tests.unit.registry.placement_world import applied, rows_of, state_of, topic_of


def brokers_on(*zones):
    """Each zone is a word with one letter, its host, for each broker."""
    places = [(zone, host) for zone in zones for host in zone]
    return [
        BrokerInfo(number, "", rack=zone, peer_endpoint=f"{host}:{5556 + 10 * number}")
        for number, (zone, host) in enumerate(places)
    ]


def as_before(brokers):
    """Return the brokers as they count when only racks matter."""
    return [replace(one, peer_endpoint=f"own{one.broker_id}:1") for one in brokers]


def placed(brokers, factor=3):
    return state_of(topic_of("t", [row.replicas for row in place("t", 60, factor, brokers)]))


def most_on_one(what, state, brokers):
    names = {one.broker_id: getattr(one, what) for one in brokers}
    return [max(Counter(map(names.get, row)).values()) for row in rows_of(state)["t"]]


@pytest.mark.parametrize(
    ("address", "host"),
    [
        ("Big.example.org:5566", "big.example.org"),
        ("[2001:db8::1]:1", "2001:db8::1"),
        *((f"{name}:1", "localhost") for name in ("127.0.0.2", "[::1]", "localhost")),
    ],
)
def test_the_host_comes_from_the_address_for_brokers(address, host):
    assert BrokerInfo(1, "shared-proxy:1", peer_endpoint=address).host == host


@pytest.mark.parametrize(
    "zones", [("aaaabbbbcccc",), ("aaaaaaaabc",), ("aabb", "ccdd"), ("aaaa", "bbcc")]
)
def test_a_new_partition_is_on_three_hosts(zones):
    brokers = brokers_on(*zones)
    assert max(most_on_one("host", placed(as_before(brokers)), brokers)) > 1
    assert max(most_on_one("host", placed(brokers), brokers)) == 1
    assert set(most_on_one("rack", placed(brokers), brokers)) == {3 if len(zones) == 1 else 2}


@pytest.mark.parametrize("zones", [("aaaaa",), ("aa", "bb"), ("aabb", "cc", "ddee")])
def test_hosts_change_nothing_where_they_leave_no_choice(zones):
    brokers = brokers_on(*zones)
    assert placed(brokers) == placed(as_before(brokers))


def test_containers_with_racks_of_their_own_are_spread_by_their_hosts_address():
    brokers = [replace(one, rack=f"container{one.broker_id}") for one in brokers_on("aaabbbccc")]
    assert max(most_on_one("host", placed(brokers), brokers)) == 1


def test_plans_keep_replicas_on_different_hosts():
    *old, new = brokers = brokers_on("aaabbbccc")
    state = placed(old)
    plans = [
        make_plan(PlanKind.JOIN, new.broker_id, -1, 0, state, brokers, "p", 0),
        make_plan(PlanKind.DECOMMISSION, 0, -1, 0, state, brokers, "p", 0),
        make_plan(PlanKind.WEIGHT, 0, -1, 3, state, brokers, "p", 0),
        make_heal_plan(0, state, brokers[1:], brokers, "p", 0),
    ]
    for plan in plans:
        assert max(most_on_one("host", applied(plan, state), brokers)) == 1
    for before in (1, 5):
        state = placed(brokers, before)
        plan = make_replication_plan("t", 3, state, brokers, "p", 0, allow_fewer=True)
        assert max(most_on_one("host", applied(plan, state), brokers)) == 1


def test_a_lost_host_is_still_healed_within_its_zone():
    brokers = brokers_on("abbcc")
    state = placed(brokers)
    assert len(make_heal_plan(0, state, brokers[1:], brokers, "p", 0).moves) == 60


def test_a_spread_plan_moves_only_the_replicas_that_share_a_host():
    brokers = brokers_on("aaabbbccc")
    state = placed(as_before(brokers))
    plan = make_spread_plan(state, brokers, "p", 0)
    surplus = sum(count - 1 for count in most_on_one("host", state, brokers))
    assert sum(len(set(move.after) - set(move.before)) for move in plan.moves) == surplus > 0
    assert all(move.after[0] == move.before[0] for move in plan.moves)
    assert max(most_on_one("host", applied(plan, state), brokers)) == 1
    with pytest.raises(PlanRefused, match="no replica can be moved"):
        make_spread_plan(applied(plan, state), brokers, "p", 0)
    with pytest.raises(PlanRefused, match="down or drained: 0"):
        make_spread_plan(state, brokers[1:], "p", 0)


@pytest.mark.parametrize("seed", range(30))
def test_no_new_topic_can_be_spread_further(seed):
    rng = random.Random(seed)
    zones = ["".join(rng.choices(hosts, k=rng.randint(3, 6))) for hosts in ("abc", "de", "fgh")]
    brokers = [
        replace(one, weight=rng.randint(1, 4)) for one in brokers_on(*zones[: rng.randint(1, 3)])
    ]
    state = placed(brokers, rng.randint(2, min(5, len(brokers))))
    with pytest.raises(PlanRefused, match="no replica can be moved"):
        make_spread_plan(state, brokers, "p", 0)
