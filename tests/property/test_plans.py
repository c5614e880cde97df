"""Reassignment plans on random clusters: what moves, and the effect on racks and load limits."""

import itertools
from collections.abc import Iterator, Sequence
from fractions import Fraction
from math import ceil, floor

from hypothesis import assume, event, given
from hypothesis import strategies as st

from ringlog.registry.errors import PlanRefused
from ringlog.registry.model import BrokerInfo, RegistryState, TopicInfo
from ringlog.registry.placement.assign import place
from ringlog.registry.placement.layout import Layout, without
from ringlog.registry.placement.planner import check_fits, make_plan
from ringlog.registry.placement.shares import Bounds, Member, load_bounds
from ringlog.registry.plan import Plan, PlanKind
from tests.property.test_placement import clusters
from tests.unit.registry.placement_world import (
    applied,
    broker,
    leaders_of,
    load_of,
    moved,
    rack_counts,
    rack_of,
    rows_of,
    state_of,
    topic_of,
)

Rows = list[tuple[int, ...]]


@st.composite
def placed_topics(draw: st.DrawFn, brokers: list[BrokerInfo], most: int = 4) -> RegistryState:
    """Generate topics placed by `place`, each on the brokers that existed at its creation."""
    topics = []
    for number in range(draw(st.integers(1, most))):
        there = draw(st.integers(1, len(brokers)))
        factor = draw(st.integers(1, min(4, there)))
        partitions = draw(st.integers(1, 30))
        rows = [row.replicas for row in place(f"t{number}", partitions, factor, brokers[:there])]
        topics.append(topic_of(f"t{number}", rows))
    return state_of(*topics)


@st.composite
def any_topics(draw: st.DrawFn, ids: Sequence[int]) -> RegistryState:
    """Generate topics with arbitrary placements that may violate rack and load limits."""
    topics = []
    for number in range(draw(st.integers(1, 3))):
        factor = draw(st.integers(1, min(3, len(ids))))
        orders = draw(st.lists(st.permutations(ids), min_size=1, max_size=12))
        topics.append(topic_of(f"t{number}", [order[:factor] for order in orders]))
    return state_of(*topics)


@st.composite
def worlds(draw: st.DrawFn) -> tuple[list[BrokerInfo], RegistryState]:
    """Generate brokers and topics. The last broker may be new, and a replica's broker gone."""
    brokers = draw(clusters(most=7, racks=4))
    assume(len(brokers) >= 2)
    if draw(st.booleans()):
        return brokers, draw(placed_topics(brokers[:-1] if draw(st.booleans()) else brokers))
    ids = [one.broker_id for one in brokers]
    return brokers, draw(any_topics([*ids, 20_000] if draw(st.booleans()) else ids))


def plan_of(
    kind: PlanKind,
    broker_id: int,
    state: RegistryState,
    brokers: list[BrokerInfo],
    by: int = -1,
    weight: int = 0,
) -> Plan | None:
    """Make and validate a plan. Return None if the planner refuses."""
    try:
        plan = make_plan(kind, broker_id, by, weight, state, brokers, "ab", 5)
    except PlanRefused as error:
        event(f"{kind} refused")
        check_refusal(error)
        return None
    event(f"{kind}")
    assert plan.moves
    check_fits(plan, state)
    moved(plan)  # asserts that at most one replica per partition moves
    return plan


def check_refusal(error: PlanRefused) -> None:
    """Assert that a refusal has a cause and a hint."""
    assert str(error)
    assert error.hint


def after_weights(
    brokers: list[BrokerInfo], state: RegistryState, broker_id: int, weight: int
) -> tuple[Member, ...]:
    return tuple(
        member._replace(weight=weight) if member.broker_id == broker_id else member
        for member in Layout(state, brokers).members
    )


def sizes_of(topic: TopicInfo) -> tuple[tuple[int, int], ...]:
    factors = [len(partition.replicas) for partition in topic.partitions]
    return tuple(sorted((factor, factors.count(factor)) for factor in set(factors)))


def topics_before_and_after(
    state: RegistryState, plan: Plan, members: tuple[Member, ...]
) -> Iterator[tuple[str, Rows, Rows, Bounds]]:
    """Yield each topic's name, replica lists before and after the plan, and load limits."""
    before, after = rows_of(state), rows_of(applied(plan, state))
    for name, rows in before.items():
        for row in after[name]:
            assert len(set(row)) == len(row)
        yield name, rows, after[name], load_bounds(members, sizes_of(state.topics[name]))


def check_racks(brokers: list[BrokerInfo], before: Rows, after: Rows) -> None:
    for old, new in zip(before, after, strict=True):
        assert rack_counts(brokers, new) <= rack_counts(brokers, old)


def check_nobody_else_gains(broker_id: int, before: Rows, after: Rows, bounds: Bounds) -> None:
    """Assert that only this broker gains replicas or leaders, and only up to its limits."""
    for count, limits in ((load_of, bounds.replicas), (leaders_of, bounds.leaders)):
        old, new = count(before), count(after)
        for one in {*old, *new} - {broker_id}:
            assert new[one] <= old[one]
        assert new[broker_id] <= max(limits[broker_id], old[broker_id])


@given(worlds(), st.data())
def test_join_moves_a_bounded_share_to_the_joining_broker(
    world: tuple[list[BrokerInfo], RegistryState], data: st.DataObject
) -> None:
    brokers, state = world
    joiner = data.draw(st.sampled_from(brokers))
    plan = plan_of(PlanKind.JOIN, joiner.broker_id, state, brokers)
    if plan is None:
        return
    members = Layout(state, brokers).members
    everything = sum(len(rows) for topic in rows_of(state).values() for rows in topic)
    share = Fraction(everything * joiner.weight, sum(member.weight for member in members))
    assert len(moved(plan)) <= ceil(Fraction(11, 10) * share)
    if len({member.weight for member in members}) == 1:
        assert len(moved(plan)) <= ceil(1.1 * everything / len(members))
    assert {come for *_, come in moved(plan)} == {joiner.broker_id}
    for _, before, after, bounds in topics_before_and_after(state, plan, members):
        check_racks(brokers, before, after)
        check_nobody_else_gains(joiner.broker_id, before, after, bounds)


@given(clusters(most=7).filter(lambda brokers: len(brokers) >= 2), st.data())
def test_new_broker_gets_its_full_share_without_rack_constraints(
    brokers: list[BrokerInfo], data: st.DataObject
) -> None:
    brokers = [broker(one.broker_id, "", one.weight) for one in brokers]
    state = data.draw(placed_topics(brokers[:-1]))
    joiner = brokers[-1]
    plan = plan_of(PlanKind.JOIN, joiner.broker_id, state, brokers)
    total = sum(one.weight for one in brokers)
    shares = [
        min(Fraction(len(rows) * len(rows[0]) * joiner.weight, total), Fraction(len(rows)))
        for rows in rows_of(state).values()
    ]
    assert len(moved(plan) if plan else []) == floor(sum(shares))


@given(worlds(), st.data())
def test_decommission_moves_exactly_the_leaving_brokers_replicas(
    world: tuple[list[BrokerInfo], RegistryState], data: st.DataObject
) -> None:
    brokers, state = world
    holders = sorted(load_of(itertools.chain.from_iterable(rows_of(state).values())))
    leaver = data.draw(st.sampled_from(holders))
    plan = plan_of(PlanKind.DECOMMISSION, leaver, state, brokers)
    takers = [one for one in brokers if one.broker_id != leaver]
    everywhere = [row for rows in rows_of(state).values() for row in rows]
    if plan is None:
        ids = {one.broker_id for one in takers}
        assert any(leaver in row and ids <= set(row) for row in everywhere)
        return
    held = load_of(everywhere)[leaver]
    assert len(moved(plan)) == held <= ceil(1.1 * held)
    assert {gone for _, _, gone, _ in moved(plan)} == {leaver}
    assert {come for *_, come in moved(plan)} <= {one.broker_id for one in takers}
    members = without(Layout(state, brokers).members, leaver)
    for _, before, after, bounds in topics_before_and_after(state, plan, members):
        numbers = [number for number, row in enumerate(before) if leaver in row]
        for number in numbers:
            check_best_rack(brokers, takers, leaver, before[number], after[number])
        check_bounds_if_possible(takers, leaver, before, after, bounds)


def check_best_rack(
    brokers: list[BrokerInfo],
    takers: list[BrokerInfo],
    leaver: int,
    before: tuple[int, ...],
    after: tuple[int, ...],
) -> None:
    """Assert that the new replica's rack has the fewest other replicas of the partition."""
    (new,) = set(after) - set(before)
    racks = [rack_of(brokers, one) for one in before if one != leaver]
    free = [racks.count(rack_of(brokers, t.broker_id)) for t in takers if t.broker_id not in before]
    assert racks.count(rack_of(brokers, new)) == min(free)


def check_bounds_if_possible(
    takers: list[BrokerInfo], leaver: int, before: Rows, after: Rows, bounds: Bounds
) -> None:
    """Assert that no receiving broker exceeds its limits, unless every alternative would too."""
    changed = [n for n, row in enumerate(before) if leaver in row and leaver not in after[n]]
    gained = {one for number in changed for one in set(after[number]) - set(before[number])}
    load = load_of(after)
    if any(load[one] > bounds.replicas[one] for one in gained):
        event("bounds of replicas passed")
        if len(changed) <= 5:
            rest = load_of([[one for one in row if one != leaver] for row in before])
            for choice in itertools.product(*(free_for(takers, before[n]) for n in changed)):
                now = rest + load_of([choice])
                assert any(now[one] > bounds.replicas[one] for one in choice), choice
    leaders = leaders_of(after)
    led = {after[number][0] for number in changed if before[number][0] == leaver}
    if any(leaders[one] > bounds.leaders[one] for one in led):
        event("bounds of leaders passed")
        mine = [number for number in changed if before[number][0] == leaver]
        if len(mine) <= 5:
            rest = leaders_of([row for n, row in enumerate(before) if n not in mine])
            able = {one.broker_id for one in takers}
            rows = [[one for one in after[number] if one in able] for number in mine]
            for choice in itertools.product(*rows):
                now = rest + load_of([choice])
                assert any(now[one] > bounds.leaders[one] for one in choice), choice


def free_for(takers: list[BrokerInfo], row: tuple[int, ...]) -> list[int]:
    """Return the eligible brokers in the racks with the fewest of this partition's replicas."""
    free = [taker for taker in takers if taker.broker_id not in row]
    known = {one.broker_id: rack_of(takers, one.broker_id) for one in takers}
    racks = [known.get(one, "gone") for one in row]
    count = {one.broker_id: racks.count(known[one.broker_id]) for one in free}
    return [one for one, others in count.items() if others == min(count.values())]


@given(worlds(), st.data())
def test_replace_moves_every_replica_to_the_replacement(
    world: tuple[list[BrokerInfo], RegistryState], data: st.DataObject
) -> None:
    brokers, state = world
    everywhere = [row for rows in rows_of(state).values() for row in rows]
    old = data.draw(st.sampled_from(sorted(load_of(everywhere))))
    by = data.draw(st.sampled_from(brokers)).broker_id
    plan = plan_of(PlanKind.REPLACE, old, state, brokers, by=by)
    if plan is None:
        return
    assert len(moved(plan)) == load_of(everywhere)[old]
    members = without(Layout(state, brokers).members, old)
    takers = [one for one in brokers if one.broker_id != old]
    for _, before, after, bounds in topics_before_and_after(state, plan, members):
        for row, new in zip(before, after, strict=True):
            assert new == tuple(by if one == old else one for one in row)
            if old in row:
                best = min(
                    rack_counts(brokers, [one.broker_id if r == old else r for r in row])
                    for one in takers
                    if one.broker_id not in row
                )
                assert rack_counts(brokers, new) <= max(best, rack_counts(brokers, row))
        for count, limits in ((load_of, bounds.replicas), (leaders_of, bounds.leaders)):
            if count(before)[old]:
                assert count(after)[by] <= max(limits[by], count(before)[old])


@given(worlds(), st.integers(1, 100), st.data())
def test_weight_change_moves_at_most_the_change_in_share(
    world: tuple[list[BrokerInfo], RegistryState], weight: int, data: st.DataObject
) -> None:
    brokers, state = world
    one = data.draw(st.sampled_from(brokers))
    plan = plan_of(PlanKind.WEIGHT, one.broker_id, state, brokers, weight=weight)
    if plan is None:
        return
    assert weight != one.weight
    members = after_weights(brokers, state, one.broker_id, weight)
    everything = sum(len(row) for rows in rows_of(state).values() for row in rows)
    others = sum(m.weight for m in members if m.broker_id != one.broker_id)
    shares = [Fraction(everything * w, others + w) for w in (one.weight, weight)]
    assert len(moved(plan)) <= ceil(abs(shares[0] - shares[1]))
    for _, before, after, bounds in topics_before_and_after(state, plan, members):
        check_racks(brokers, before, after)
        if weight > one.weight:
            check_nobody_else_gains(one.broker_id, before, after, bounds)
        else:
            assert {gone for _, _, gone, _ in moved(plan)} == {one.broker_id}
            assert leaders_of(after)[one.broker_id] <= leaders_of(before)[one.broker_id]
            takers = [taker for taker in brokers if taker is not one]
            check_bounds_if_possible(takers, one.broker_id, before, after, bounds)


@given(st.integers(1, 3), st.integers(1, 24), st.lists(st.booleans(), max_size=12), st.data())
def test_sequence_of_joins_and_leaves_keeps_replicas_in_distinct_racks(
    factor: int, partitions: int, steps: list[bool], data: st.DataObject
) -> None:
    racks = st.sampled_from("abcd")
    brokers = [broker(number, "abc"[number]) for number in range(3)]
    rows = [row.replicas for row in place("t", partitions, factor, brokers)]
    state = state_of(topic_of("t", rows))
    for number, joins in enumerate(steps, len(brokers)):
        if joins:
            brokers = [*brokers, broker(number, data.draw(racks))]
            plan = plan_of(PlanKind.JOIN, number, state, brokers)
        else:
            leaver = data.draw(st.sampled_from(brokers))
            left = [one for one in brokers if one is not leaver]
            if len({one.rack for one in left}) < factor:
                continue
            plan = plan_of(PlanKind.DECOMMISSION, leaver.broker_id, state, brokers)
            brokers = left
        state = applied(plan, state) if plan else state
        now = rows_of(state)["t"]
        assert {one for row in now for one in row} <= {one.broker_id for one in brokers}
        assert all(rack_counts(brokers, row) == [1] * factor for row in now)
