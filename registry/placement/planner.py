"""Reassignment plans for changes to the brokers or to a topic's replication factor.

A plan is computed from the stored assignments, not from the hash ring, and computing it changes
nothing. A broker's share is replicas x weight / total weight. Brokers that hold replicas but are
not registered count with weight 1.

- A join moves replicas only to the new broker, and at most ceil(1.1 x its share). The broker does
  not end up with more than its share.
- A join also adds replicas to internal topics that were created in a smaller cluster, up to three
  or the number of registered brokers. These moves are exempt from the limits given here.
- A decommission moves exactly the replicas of the leaving broker. If that broker is down, it leaves
  out those that no other broker can take.
- A replacement moves exactly the old broker's replicas to the new broker, which takes the same
  place in each replica list.
- A weight change moves at most ceil(the change in share) replicas, all to or from that broker.
- No partition gets two replicas on one broker. No rack gets more replicas of a partition than
  before, unless a decommission leaves no better choice.
- A join or weight increase takes no broker above ceil(1.25 x its share) of a topic's replicas or
  leaders. A decommission or weight decrease does so only if that is unavoidable. A replacement may
  exceed the bound only as far as the old broker did.
- Raising a replication factor only adds replicas, each to the least loaded broker in the rack with
  the fewest. Preferred leaders then shift from brokers that have more than their share.
- Lowering one only removes replicas: first those of brokers that are down or drained, then those
  that share a rack or a host, then those of the most loaded brokers.
- Wherever racks leave a choice, a replica goes to a host with the fewest of its partition. Hosts
  never stop a decommission, a replacement or healing.
- A spread plan moves only replicas that then share their rack or host with fewer others.
- A plan that would move nothing is rejected.
"""

from collections.abc import Collection, Mapping, Sequence
from math import ceil

from msgspec.structs import replace

from ringlog.registry.errors import PlanRefused, PlanStale, TopicMissing
from ringlog.registry.model import MAX_WEIGHT, BrokerInfo, RegistryState, TopicState
from ringlog.registry.placement.assign import check_chosen
from ringlog.registry.placement.layout import Layout, TopicLayout, load_keys, with_weight, without
from ringlog.registry.placement.rebalance import attract, release_all, release_some, spread_out
from ringlog.registry.placement.shares import leader_shares
from ringlog.registry.plan import Move, Plan, PlanKind
from ringlog.storage.types import TopicPartition

NO_BROKER = -1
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
    """Compute a reassignment plan without changing anything.

    `brokers` are the currently registered brokers. For `decommission` and `replace`, `broker_id`
    may be a dead broker that is not among them. `by_broker_id` is used only for `replace`, and
    `weight` (the new weight) only for `weight`.

    Raises:
        PlanRefused: The plan is impossible or would move nothing.
    """
    layout = Layout(state, brokers)
    match kind:
        case PlanKind.JOIN:
            _join(layout, broker_id)
        case PlanKind.DECOMMISSION if (
            broker_id in state.awaited_for_deletions() - state.replica_holders()
        ):
            pass  # there is nothing to move, but the plan tells the cluster to forget the broker
        case PlanKind.DECOMMISSION:
            _decommission(layout, broker_id)
        case PlanKind.REPLACE:
            _replace(layout, broker_id, by_broker_id)
        case PlanKind.WEIGHT:
            _reweight(layout, broker_id, weight)
        case PlanKind.REPLICATION | PlanKind.ASSIGNMENT:
            raise AssertionError(f"use make_{kind}_plan")
    return Plan(
        plan_id=plan_id,
        kind=kind,
        broker_id=broker_id,
        by_broker_id=by_broker_id if kind is PlanKind.REPLACE else NO_BROKER,
        weight=weight if kind is PlanKind.WEIGHT else 0,
        registry_version=state.version,
        created_ms=now_ms,
        moves=layout.moves(),
        replicas=layout.replicas,
    )


def make_heal_plan(
    broker_id: int,
    state: RegistryState,
    takers: Sequence[BrokerInfo],
    known: Sequence[BrokerInfo],
    plan_id: str,
    now_ms: int,
) -> Plan:
    """Plan the moves off a lost broker that keep the spread over racks. Raises PlanRefused.

    `known` has the racks of other brokers. An unknown rack is taken to be one of its own, unless
    all brokers are in the same.
    """
    racks, in_use = {one.broker_id: one.rack for one in known}, {one.rack for one in known}
    racks.setdefault(broker_id, in_use.pop() if len(in_use) == 1 else "")
    layout = Layout(state, takers, racks)
    if takers and layout.load.get(broker_id):
        release_all(layout, without(layout.members, broker_id), broker_id, keeps_spread=True)
    if not (moves := layout.moves()):
        raise PlanRefused(
            "no other broker can take them without sharing a rack or a partition, or their topics "
            "cannot be moved",
            hint="start it again, or start another broker in its rack",
        )
    kind, replicas = PlanKind.DECOMMISSION, layout.replicas
    return Plan(plan_id, kind, broker_id, NO_BROKER, 0, state.version, now_ms, moves, replicas)


def holds_too_little(state: RegistryState, brokers: Sequence[BrokerInfo]) -> list[int]:
    """Return the brokers that hold less than 80% of their share of the replicas."""
    layout = Layout(state, brokers)
    shares = leader_shares(layout.members)
    return [
        one.broker_id
        for one in layout.registered
        if 5 * layout.load.get(one.broker_id, 0) < 4 * layout.replicas * shares[one.broker_id]
    ]


def make_replication_plan(
    name: str,
    factor: int,
    state: RegistryState,
    brokers: Sequence[BrokerInfo],
    plan_id: str,
    now_ms: int,
    *,
    owned: Collection[str] = (),
    allow_fewer: bool = False,
) -> Plan:
    """Compute a plan that gives each partition of a topic, and of those `owned`, `factor` replicas.

    The caller must check that at least `factor` `brokers` are registered.

    Raises:
        TopicMissing: The topic does not exist.
        PlanRefused: The topic is being created, needs no change, or has more replicas without
            `allow_fewer`.
    """
    layout = Layout(state, brokers)
    topic = next((one for one in layout.topics if one.topic.name == name), None)
    if topic is None:
        raise TopicMissing(
            f"topic {name!r} does not exist", hint="list the topics with ringlog topic list"
        )
    info = topic.topic
    if info.state is not TopicState.ONLINE or any(row.creating for row in info.partitions):
        raise PlanRefused(
            f"partitions of topic {name!r} are still being created", hint="try again in a moment"
        )
    current = min(map(len, topic.rows))
    if factor < current and not allow_fewer:
        raise PlanRefused(
            f"topic {name!r} has replication factor {current}, and {factor} would delete replicas",
            hint="to do that, add --allow-fewer (in Python, allow_fewer=True)",
        )
    _set_factor(layout, topic, factor, allow_fewer=allow_fewer)
    factors = dict.fromkeys(owned, factor)
    moves = (*topic.moves(), *_owned_moves(layout, factors, lowered=owned if allow_fewer else ()))
    if not moves:
        raise PlanRefused(f"topic {name!r} already has replication factor {current}")
    return _replication_plan(moves, layout, state, plan_id, now_ms)


def make_growth_plan(
    factors: Mapping[str, int],
    state: RegistryState,
    brokers: Sequence[BrokerInfo],
    plan_id: str,
    now_ms: int,
) -> Plan:
    """Compute a plan that raises several topics to `factors`. There must be enough `brokers`."""
    layout = Layout(state, brokers)
    moves = tuple(_owned_moves(layout, factors, lowered=()))
    return _replication_plan(moves, layout, state, plan_id, now_ms)


def _replication_plan(
    moves: tuple[Move, ...], layout: Layout, state: RegistryState, plan_id: str, now_ms: int
) -> Plan:
    return Plan(
        plan_id=plan_id,
        kind=PlanKind.REPLICATION,
        broker_id=NO_BROKER,
        by_broker_id=NO_BROKER,
        weight=0,
        registry_version=state.version,
        created_ms=now_ms,
        moves=moves,
        replicas=layout.replicas,
    )


def with_owned_topics(
    plan: Plan,
    factors: Mapping[str, int],
    state: RegistryState,
    brokers: Sequence[BrokerInfo],
    *,
    lowered: Collection[str] = (),
) -> Plan:
    """Add the moves that bring topics to `factors`, for the partitions that the plan leaves alone.

    Only the topics in `lowered` lose replicas. There must be enough `brokers`.
    """
    chosen = {(move.topic, move.partition) for move in plan.moves}
    moves = _owned_moves(Layout(state, brokers), factors, lowered=lowered)
    added = [move for move in moves if (move.topic, move.partition) not in chosen]
    return replace(plan, moves=(*plan.moves, *added))


def _owned_moves(
    layout: Layout, factors: Mapping[str, int], *, lowered: Collection[str]
) -> list[Move]:
    moves: list[Move] = []
    for topic in layout.topics:
        if factor := factors.get(topic.topic.name):
            _set_factor(layout, topic, factor, allow_fewer=topic.topic.name in lowered)
            moves += topic.moves()
    return moves


def chosen_move(
    name: str,
    number: int,
    after: Sequence[int],
    state: RegistryState,
    brokers: Sequence[BrokerInfo],
) -> Move:
    """Return the move of one partition to the brokers `after`.

    Raises:
        TopicMissing: The partition does not exist yet.
        BadReplicationFactor: The brokers are invalid.
    """
    topic = state.topics.get(name)
    rows = topic.partitions if topic and topic.state is TopicState.ONLINE else ()
    if topic is None or not 0 <= number < len(rows) or rows[number].creating:
        raise TopicMissing(f"partition {TopicPartition(name, number)} does not exist")
    row = rows[number]
    check_chosen(after, {*row.replicas, *(broker.broker_id for broker in brokers)})
    return Move(name, topic.topic_uuid, number, row.replicas, tuple(after), row.generation)


def make_assignment_plan(
    targets: Sequence[tuple[str, int, Sequence[int]]],
    state: RegistryState,
    brokers: Sequence[BrokerInfo],
    plan_id: str,
    now_ms: int,
) -> Plan:
    """Return a plan for (topic, partition, brokers) rows. See `chosen_move` for the errors."""
    latest = {target[:2]: chosen_move(*target, state, brokers) for target in targets}
    moves = tuple(move for move in latest.values() if move.after != move.before)
    if not moves:
        raise PlanRefused("the partitions are already on those brokers")
    replicas = sum(len(row.replicas) for one in state.topics.values() for row in one.partitions)
    kind = PlanKind.ASSIGNMENT
    return Plan(plan_id, kind, NO_BROKER, NO_BROKER, 0, state.version, now_ms, moves, replicas)


def make_spread_plan(
    state: RegistryState, brokers: Sequence[BrokerInfo], plan_id: str, now_ms: int
) -> Plan:
    """Plan the moves that separate replicas which share a rack or a host. Raises PlanRefused.

    It is stored as an assignment plan.
    """
    layout = Layout(state, brokers)
    if absent := sorted(layout.load.keys() - {one.broker_id for one in brokers}):
        raise PlanRefused(
            f"these brokers hold replicas, but are down or drained: {_names(absent)}",
            hint="start them, or finish their decommission first",
        )
    spread_out(layout)
    if not (moves := layout.moves()):
        raise PlanRefused(
            "no replica can be moved to a rack or host that has fewer of its partition",
            hint="to survive the loss of a host, three replicas need three hosts",
        )
    kind, replicas = PlanKind.ASSIGNMENT, layout.replicas
    return Plan(plan_id, kind, NO_BROKER, NO_BROKER, 0, state.version, now_ms, moves, replicas)


def check_fits(plan: Plan, state: RegistryState) -> None:
    """Check that every move of the plan starts from the currently stored assignment.

    Raises:
        PlanStale: An assignment has changed. The message names the first such partition.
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
    _add_internal_replicas(layout)
    if not layout.moves():
        raise PlanRefused(
            f"broker {broker_id} holds {layout.load.get(broker_id, 0)} of "
            f"{layout.replicas} replicas; no more can move to it without exceeding its "
            "share or breaking the rack rules",
            hint="new topics will use this broker without a plan",
        )


def _add_internal_replicas(layout: Layout) -> None:
    """Add replicas to internal topics that have fewer than the cluster now supports."""
    wanted = min(INTERNAL_REPLICAS, len(layout.registered))
    for topic in layout.topics:
        if topic.topic.is_internal:
            _add_replicas(layout, topic, wanted)


def _add_replicas(layout: Layout, topic: TopicLayout, wanted: int) -> list[int]:
    """Extend each partition to `wanted` replicas, and return the partitions that had fewer."""
    short = [number for number, row in enumerate(topic.rows) if len(row) < wanted]
    for number in short:
        while len(row := topic.rows[number]) < wanted:
            keys = load_keys(layout.registered, topic.load, layout.load)
            taker = min(
                (other for other in keys if other not in row),
                key=lambda other: (layout.crowding(row, other, without=NO_BROKER), keys[other]),
            )
            layout.set_row(topic, number, [*row, taker])
    return short


def _remove_replicas(layout: Layout, topic: TopicLayout, wanted: int) -> list[int]:
    """Cut each partition down to `wanted` replicas, and return the partitions that had more."""
    long = [number for number, row in enumerate(topic.rows) if len(row) > wanted]
    usable = {member.broker_id for member in layout.registered}
    for number in long:
        while len(row := topic.rows[number]) > wanted:
            keys = load_keys(layout.members, topic.load, layout.load)
            leaving = max(
                row,
                key=lambda one: (
                    one not in usable,
                    layout.crowding(row, one, without=one),
                    keys[one],
                ),
            )
            layout.set_row(topic, number, [one for one in row if one != leaving])
    return long


def _set_factor(layout: Layout, topic: TopicLayout, factor: int, *, allow_fewer: bool) -> None:
    changed = _add_replicas(layout, topic, factor)
    if allow_fewer:
        changed += _remove_replicas(layout, topic, factor)
    _spread_leaders(layout, topic, changed)


def _spread_leaders(layout: Layout, topic: TopicLayout, numbers: Sequence[int]) -> None:
    """Give each partition another preferred leader if its own leads more than its share."""
    shares = leader_shares(layout.members)
    for number in numbers:
        row = topic.rows[number]
        if topic.leaders[row[0]] > ceil(len(topic.rows) * shares[row[0]]):
            keys = load_keys(layout.registered, topic.leaders, layout.leaders)
            leader = min((other for other in row if other in keys), key=keys.__getitem__)
            layout.set_row(topic, number, [leader, *(other for other in row if other != leader)])


def _reweight(layout: Layout, broker_id: int, weight: int) -> None:
    _must_be_registered(layout, broker_id, f"ringlog cluster plan weight --broker {broker_id}")
    if not 1 <= weight <= MAX_WEIGHT:
        less = f"to remove all its replicas, run {_decommission_command(broker_id)}"
        raise PlanRefused(
            f"a broker's weight must be from 1 to {MAX_WEIGHT}, not {weight}",
            hint=less
            if weight < 1
            else "weights are relative to those of the other brokers; the default is 1",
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
            f"broker {broker_id} holds {layout.load.get(broker_id, 0)} of "
            f"{layout.replicas} replicas, and none would move with weight {weight} "
            f"instead of {_weight(layout, broker_id)}",
            hint="set the weight in the broker's settings so that it applies to new topics",
        )


def _decommission(layout: Layout, broker_id: int) -> None:
    _must_hold(layout, broker_id, hint="the broker can be stopped without a plan")
    takers = without(layout.registered, broker_id)
    if not takers:
        raise PlanRefused(
            f"broker {broker_id} cannot be decommissioned: no other broker is "
            "registered to take its replicas",
            hint="start another broker first",
        )
    is_down = takers == layout.registered
    if is_down:
        release_all(layout, without(layout.members, broker_id), broker_id)
    for topic in () if layout.moves() else layout.topics:
        for number, row in enumerate(topic.rows):
            if broker_id in row and all(taker.broker_id in row for taker in takers):
                raise PlanRefused(
                    f"{TopicPartition(topic.topic.name, number)} has {len(row)} "
                    "replicas, and every registered broker other than broker "
                    f"{broker_id} already holds one",
                    hint="start another broker first",
                )
    if not is_down:
        release_all(layout, without(layout.members, broker_id), broker_id)


def _replace(layout: Layout, broker_id: int, by_broker_id: int) -> None:
    if broker_id == by_broker_id:
        raise PlanRefused(
            f"broker {broker_id} cannot replace itself",
            hint="a broker that restarts with an empty data directory needs no plan",
        )
    _must_hold(layout, broker_id, hint="there is nothing to replace")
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
    """Reject a replacement that puts two replicas on one broker or worsens the rack spread."""
    row = topic.rows[number]
    where = TopicPartition(topic.topic.name, number)
    hint = f"run {_decommission_command(broker_id)} to spread its replicas over all brokers instead"
    if by_broker_id in row:
        raise PlanRefused(
            f"brokers {by_broker_id} and {broker_id} both already hold a replica of {where}",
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
            f"broker {by_broker_id} is in rack {layout.rack(by_broker_id)!r}, which "
            f"already has a replica of {where}; replacing broker {broker_id} with it "
            "would reduce rack diversity",
            hint=hint,
        )


def _check_load(layout: Layout, topic: TopicLayout, broker_id: int, by_broker_id: int) -> None:
    """Reject a replacement that exceeds both the new broker's bound and the old one's load."""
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
                f"{topic.topic.name!r}; its limit is {bound[by_broker_id]}",
                hint=f"run {_decommission_command(broker_id)} to spread them over "
                "all brokers instead",
            )


def _must_be_registered(layout: Layout, broker_id: int, command: str) -> None:
    if all(member.broker_id != broker_id for member in layout.registered):
        known = _names([member.broker_id for member in layout.registered]) or "none"
        raise PlanRefused(
            f"broker {broker_id} is not registered (registered: {known})",
            hint=f"start it, then run {command} again",
        )


def _must_hold(layout: Layout, broker_id: int, *, hint: str) -> None:
    if layout.load.get(broker_id, 0):
        return
    if any(member.broker_id == broker_id for member in layout.registered):
        raise PlanRefused(f"broker {broker_id} holds no replicas", hint=hint)
    raise PlanRefused(
        f"broker {broker_id} is unknown: it is not registered and holds no replicas",
        hint="list the brokers with ringlog cluster brokers",
    )


def _decommission_command(broker_id: int) -> str:
    return f"ringlog cluster plan decommission --broker {broker_id}"


def _weight(layout: Layout, broker_id: int) -> int:
    return next(member.weight for member in layout.members if member.broker_id == broker_id)


def _names(brokers: Sequence[int]) -> str:
    return ", ".join(map(str, brokers))


def _stale(plan: Plan, cause: str) -> PlanStale:
    return PlanStale(f"plan {plan.plan_id} is out of date: {cause}", hint="create a new plan")
