"""Plans: what moves when a broker joins, leaves, is replaced or is weighed anew.

Owns what is asked, refused and promised. Must not know how moves are carried out: a plan is a
value, made from the stored assignments (the ring is not asked again), shown, and kept.

`n` brokers are there before; brokers that are not registered but hold replicas count, with weight
1. A broker's share is replicas x weight / all weights.

Invariants:
    PP1 A join moves at most ceil(1.1 x replicas / (n + 1)), or by weight, ceil(1.1 x the joiner's
        share), all to the joiner, which then holds no more than its share.
    PP2 A decommission moves exactly what the leaver held.
    PP3 A replacement moves exactly what the old broker held, all to the new one, same places.
    PP4 A change of weight moves at most ceil(the difference of the shares), all to or off the
        one broker.
    PP5 No partition gets two replicas on one broker; no rack more of a partition than before, but
        where a decommission leaves no better one.
    PP6 Nobody is brought beyond ceil(1.25 x its share) of a topic's replicas, or of its leaders, by
        a join or more weight. By a decommission or less weight only where no distribution of the
        moved replicas avoids it. By a replacement no further than the old broker was.
    PP7 A plan has at least one move.
    PP8 A join also gives the cluster's own topics (`__...`) replicas up to 3, or one on each broker
        where fewer are registered: they were made when fewer were there. This is beside the bounds.
"""

from collections.abc import Sequence
from math import ceil

from ringlog.registry.errors import PlanRefused, PlanStale
from ringlog.registry.model import (
    INTERNAL_PREFIX,
    MAX_WEIGHT,
    BrokerInfo,
    RegistryState,
    TopicState,
)
from ringlog.registry.placement.layout import Layout, TopicLayout, fullness, with_weight, without
from ringlog.registry.placement.rebalance import attract, release_all, release_some
from ringlog.registry.placement.shares import leader_shares
from ringlog.registry.plan import Plan, PlanKind
from ringlog.storage.types import TopicPartition

NOBODY = -1
INTERNAL_REPLICAS = 3


def make_plan(
    kind: PlanKind,
    broker_id: int,
    by_broker_id: int,
    weight: int,
    state: RegistryState,
    brokers: Sequence[BrokerInfo],
    plan_id: str,
    now_ms: int,
) -> Plan:
    """Compute a plan; nothing is changed.

    `brokers` are those registered now. `decommission` and `replace` may name a `broker_id` that is
    not among them (it is dead). `by_broker_id` counts for `replace` only, `weight` (the new one)
    for `weight` only.

    Raises:
        PlanRefused: it cannot be made, or would move nothing; text and hint say why.
    """
    layout = Layout(state, brokers)
    match kind:
        case PlanKind.JOIN:
            _join(layout, broker_id)
        case PlanKind.DECOMMISSION:
            _decommission(layout, broker_id)
        case PlanKind.REPLACE:
            _replace(layout, broker_id, by_broker_id)
        case PlanKind.WEIGHT:
            _weigh(layout, broker_id, weight)
    return Plan(
        plan_id=plan_id,
        kind=kind,
        broker_id=broker_id,
        by_broker_id=by_broker_id if kind is PlanKind.REPLACE else NOBODY,
        weight=weight if kind is PlanKind.WEIGHT else 0,
        registry_version=state.version,
        created_ms=now_ms,
        moves=layout.moves(),
        replicas=layout.replicas,
    )


def check_fits(plan: Plan, state: RegistryState) -> None:
    """Refuse a plan whose moves do not all start from what is stored now (PN1).

    Raises:
        PlanStale: naming the first assignment that has changed.
    """
    for move in plan.moves:
        topic = state.topics.get(move.topic)
        where = TopicPartition(move.topic, move.partition)
        if topic is None or topic.topic_uuid != move.topic_uuid:
            raise _stale(plan, f"topic {move.topic!r} was deleted")
        if topic.state is TopicState.DELETING:
            raise _stale(plan, f"topic {move.topic!r} is being deleted")
        stored = topic.partitions[move.partition]
        if (stored.generation, stored.replicas) != (move.generation, move.before):
            raise _stale(
                plan,
                f"{where} is on brokers {_names(stored.replicas)} (generation "
                f"{stored.generation}), no longer on {_names(move.before)} "
                f"(generation {move.generation})",
            )


def _join(layout: Layout, broker_id: int) -> None:
    _must_be_registered(layout, broker_id, f"ringlog cluster plan join --broker {broker_id}")
    share = leader_shares(layout.members)[broker_id]
    attract(layout, layout.members, broker_id, ceil(layout.replicas * share))
    _raise_internal(layout)
    if not layout.moves():
        raise PlanRefused(
            f"broker {broker_id} holds {layout.load.get(broker_id, 0)} of {layout.replicas} "
            f"replicas; no more can move to it within its share and the rules of racks",
            hint="new topics are placed on it without a plan",
        )


def _raise_internal(layout: Layout) -> None:
    """Add replicas where the cluster's own topics have fewer than they would get today (PP8)."""
    wanted = min(INTERNAL_REPLICAS, len(layout.registered))
    for topic in layout.topics:
        if not topic.topic.name.startswith(INTERNAL_PREFIX):
            continue
        for number in range(len(topic.rows)):
            while len(row := topic.rows[number]) < wanted:
                keys = fullness(layout.registered, topic.load, layout.load)
                taker = min(
                    (other for other in keys if other not in row),
                    key=lambda other: (
                        layout.in_rack_of(row, other, without=NOBODY),
                        keys[other],
                    ),
                )
                layout.set_row(topic, number, [*row, taker])


def _weigh(layout: Layout, broker_id: int, weight: int) -> None:
    _must_be_registered(layout, broker_id, f"ringlog cluster plan weight --broker {broker_id}")
    if not 1 <= weight <= MAX_WEIGHT:
        less = f"to take everything off it: {_spreading(broker_id)}"
        raise PlanRefused(
            f"a broker's weight is 1 to {MAX_WEIGHT}, not {weight}",
            hint=less if weight < 1 else "it is relative to the weights of the others, 1 as a rule",
        )
    members = with_weight(layout.members, broker_id, weight)
    before = leader_shares(layout.members)[broker_id]
    after = leader_shares(members)[broker_id]
    limit = ceil(layout.replicas * abs(after - before))
    if after > before:
        attract(layout, members, broker_id, limit)
    elif after < before:
        release_some(layout, members, broker_id, limit)
    if not layout.moves():
        raise PlanRefused(
            f"broker {broker_id} holds {layout.load.get(broker_id, 0)} of {layout.replicas} "
            f"replicas: with weight {weight} instead of {_weight(layout, broker_id)} none of "
            f"them would move",
            hint="set the weight in its settings; new topics follow it",
        )


def _decommission(layout: Layout, broker_id: int) -> None:
    _must_hold(layout, broker_id, hint="it can be stopped")
    takers = without(layout.registered, broker_id)
    if not takers:
        raise PlanRefused(
            f"broker {broker_id} is the last one: nobody is left to hold its replicas",
            hint="start another broker first",
        )
    for topic in layout.topics:
        for number, row in enumerate(topic.rows):
            if broker_id in row and all(taker.broker_id in row for taker in takers):
                raise PlanRefused(
                    f"{TopicPartition(topic.topic.name, number)} has {len(row)} replicas, and "
                    f"without broker {broker_id} no registered broker is left that does not "
                    f"hold one",
                    hint="start another broker first",
                )
    release_all(layout, without(layout.members, broker_id), broker_id)


def _replace(layout: Layout, broker_id: int, by_broker_id: int) -> None:
    if broker_id == by_broker_id:
        raise PlanRefused(
            f"broker {broker_id} cannot replace itself",
            hint="a broker that comes back with an empty directory needs no plan",
        )
    _must_hold(layout, broker_id, hint="nothing has to be replaced")
    _must_be_registered(
        layout,
        by_broker_id,
        f"ringlog cluster plan replace --broker {broker_id} --by {by_broker_id}",
    )
    for topic in layout.topics:
        for number, row in enumerate(topic.rows):
            if broker_id in row:
                _check_swap(layout, topic, number, broker_id, by_broker_id)
        _check_load(layout, topic, broker_id, by_broker_id)
    for topic in layout.topics:
        for number, row in enumerate(topic.rows):
            if broker_id in row:
                after = [by_broker_id if other == broker_id else other for other in row]
                layout.set_row(topic, number, after)


def _check_swap(
    layout: Layout, topic: TopicLayout, number: int, broker_id: int, by_broker_id: int
) -> None:
    """Refuse a replacement that would put two replicas on one broker, or more on a rack (PP5)."""
    row = topic.rows[number]
    where = TopicPartition(topic.topic.name, number)
    hint = f"{_spreading(broker_id)} spreads its replicas over all brokers"
    if by_broker_id in row:
        raise PlanRefused(
            f"broker {by_broker_id} holds a replica of {where} already, as does {broker_id}",
            hint=hint,
        )
    least = min(
        layout.in_rack_of(row, other.broker_id, without=broker_id)
        for other in layout.registered
        if other.broker_id not in row
    )
    allowed = max(least, layout.in_rack_of(row, broker_id, without=broker_id))
    if layout.in_rack_of(row, by_broker_id, without=broker_id) > allowed:
        raise PlanRefused(
            f"broker {by_broker_id} is in rack {layout.rack(by_broker_id)!r}, where another "
            f"replica of {where} is; broker {broker_id} was not",
            hint=hint,
        )


def _check_load(layout: Layout, topic: TopicLayout, broker_id: int, by_broker_id: int) -> None:
    """Refuse a replacement that loads the new broker more than the bounds and the old one."""
    bounds = topic.bounds(without(layout.members, broker_id))
    for what, load, bound in (
        ("replicas", topic.load, bounds.replicas),
        ("preferred leaders", topic.leaders, bounds.leaders),
    ):
        moved = load.get(broker_id, 0)
        total = moved + load.get(by_broker_id, 0)
        if moved and total > max(moved, bound[by_broker_id]):
            raise PlanRefused(
                f"broker {by_broker_id} would hold {total} {what} of topic "
                f"{topic.topic.name!r}; the most for it is {bound[by_broker_id]}",
                hint=f"{_spreading(broker_id)} spreads them over all brokers",
            )


def _must_be_registered(layout: Layout, broker_id: int, command: str) -> None:
    if all(member.broker_id != broker_id for member in layout.registered):
        known = _names([member.broker_id for member in layout.registered]) or "none"
        raise PlanRefused(
            f"broker {broker_id} is not registered (registered: {known})",
            hint=f"start it, then repeat {command}",
        )


def _must_hold(layout: Layout, broker_id: int, *, hint: str) -> None:
    if layout.load.get(broker_id, 0):
        return
    if any(member.broker_id == broker_id for member in layout.registered):
        raise PlanRefused(f"broker {broker_id} holds no replicas", hint=hint)
    raise PlanRefused(
        f"broker {broker_id} is unknown: it is not registered, and holds no replicas",
        hint="ringlog cluster brokers shows all",
    )


def _spreading(broker_id: int) -> str:
    return f"ringlog cluster plan decommission --broker {broker_id}"


def _weight(layout: Layout, broker_id: int) -> int:
    return next(member.weight for member in layout.members if member.broker_id == broker_id)


def _names(brokers: Sequence[int]) -> str:
    return ", ".join(map(str, brokers))


def _stale(plan: Plan, cause: str) -> PlanStale:
    return PlanStale(f"plan {plan.plan_id} no longer fits: {cause}", hint="make the plan again")
