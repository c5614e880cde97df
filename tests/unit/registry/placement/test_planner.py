"""Tests for reassignment plans: their contents, rejections and staleness checks."""

from collections import Counter
from collections.abc import Sequence

import msgspec
import pytest

from ringlog.registry import model
from ringlog.registry.errors import PlanRefused, PlanStale, TopicMissing
from ringlog.registry.model import BrokerInfo, RegistryState, TopicState
from ringlog.registry.placement.planner import check_fits, make_plan, make_replication_plan
from ringlog.registry.plan import Plan, PlanKind
from tests.unit.registry.placement_world import (
    applied,
    broker,
    brokers_in,
    load_of,
    moved,
    rows_of,
    state_of,
    topic_of,
)

ROWS = [(0, 1), (1, 2), (2, 0)] * 4
STATE = state_of(topic_of("t", ROWS))
THREE, FOUR = brokers_in("abc"), brokers_in("abcd")
JOIN, DECOMMISSION = PlanKind.JOIN, PlanKind.DECOMMISSION
REPLACE, WEIGHT = PlanKind.REPLACE, PlanKind.WEIGHT


def plan(
    kind: PlanKind,
    broker_id: int,
    brokers: Sequence[BrokerInfo],
    *,
    by: int = -1,
    weight: int = 0,
    state: RegistryState = STATE,
) -> Plan:
    return make_plan(kind, broker_id, by, weight, state, brokers, "c0ffee", 123)


def test_plan_records_its_kind_and_source_version() -> None:
    made = plan(REPLACE, 1, FOUR, by=3, weight=9)
    assert (made.plan_id, made.created_ms, made.registry_version) == ("c0ffee", 123, 7)
    assert (made.kind, made.broker_id, made.by_broker_id, made.weight) == (REPLACE, 1, 3, 0)
    assert made.replicas == 24
    weighed = plan(
        WEIGHT, 0, THREE, by=2, weight=3, state=state_of(topic_of("t", [(0,), (1,)] * 9))
    )
    assert (weighed.by_broker_id, weighed.weight) == (-1, 3)


def test_the_same_input_gives_the_same_plan() -> None:
    assert plan(JOIN, 3, FOUR) == plan(JOIN, 3, FOUR[::-1])
    assert plan(DECOMMISSION, 1, FOUR) == plan(DECOMMISSION, 1, FOUR[::-1])


def test_join_moves_a_fair_share_to_the_new_broker() -> None:
    made = plan(JOIN, 3, FOUR)
    assert len(moved(made)) == 6
    assert {come for *_, come in moved(made)} == {3}


@pytest.mark.parametrize(
    ("racks", "rows", "expected"),
    [
        ("ab", [(0,)] * 4, {0: 4, 1: 4}),
        ("abc", [(0,)] * 4, {0: 4, 1: 4, 2: 4}),
        ("abc", [(0, 1)] * 4, {0: 4, 1: 4, 2: 4}),
        ("aabc", [(0,)] * 4, {2: 4, 3: 4}),
    ],
)
def test_join_adds_missing_replicas_to_internal_topics(
    racks: str, rows: list[tuple[int, ...]], expected: dict[int, int]
) -> None:
    state = state_of(topic_of("__groups", rows), topic_of("t", rows))
    after = applied(plan(JOIN, len(racks) - 1, brokers_in(racks), state=state), state)
    load = load_of(rows_of(after)["__groups"])
    assert load | expected == load
    assert {len(row) for row in rows_of(after)["__groups"]} == {min(3, len(racks))}
    assert {len(row) for row in rows_of(after)["t"]} == {len(rows[0])}


def test_second_join_tops_up_the_brokers_share() -> None:
    more = state_of(topic_of("t", ROWS), topic_of("u", [(3, 0), (3, 1)]))
    assert len(moved(plan(JOIN, 3, FOUR, state=more))) == 5  # its share is 28 / 4, and it has 2


def test_decommission_moves_exactly_the_brokers_replicas() -> None:
    made = plan(DECOMMISSION, 1, FOUR)
    assert len(moved(made)) == 8
    assert load_of(rows_of(applied(made, STATE))["t"])[1] == 0


def test_dead_broker_can_be_decommissioned_or_replaced() -> None:
    left = [one for one in FOUR if one.broker_id != 1]
    assert len(moved(plan(DECOMMISSION, 1, left))) == 8
    assert len(moved(plan(REPLACE, 1, left, by=3))) == 8


def test_replacement_keeps_positions_in_replica_lists() -> None:
    rows = rows_of(applied(plan(REPLACE, 1, FOUR, by=3), STATE))["t"]
    assert rows == [(0, 3), (3, 2), (2, 0)] * 4


def test_replacement_ignores_topics_that_are_not_on_the_old_broker() -> None:
    state = state_of(topic_of("t", [(0,)]), topic_of("u", [(1,)] * 9))
    assert len(moved(plan(REPLACE, 0, THREE, by=1, state=state))) == 1


def test_replacement_may_share_a_rack_if_the_old_broker_did() -> None:
    made = plan(REPLACE, 0, brokers_in("aaba"), by=3, state=state_of(topic_of("t", [(0, 1)])))
    assert [move.after for move in made.moves] == [(3, 1)]


def test_topics_that_are_being_deleted_do_not_move() -> None:
    state = state_of(topic_of("t", ROWS), topic_of("u", ROWS, TopicState.DELETING))
    made = plan(DECOMMISSION, 1, FOUR, state=state)
    assert {move.topic for move in made.moves} == {"t"}
    assert made.replicas == 24


def test_weight_increase_moves_the_difference_to_the_broker() -> None:
    state = state_of(topic_of("t", [(0,), (1,), (2,)] * 20))
    made = plan(WEIGHT, 2, THREE, weight=2, state=state)
    assert len(moved(made)) == 10  # from 20 of 60 to 30
    assert {come for *_, come in moved(made)} == {2}


def test_weight_decrease_moves_the_difference_off_the_broker() -> None:
    state = state_of(topic_of("t", [(0,), (1,), (2,), (2,)] * 15))
    made = plan(WEIGHT, 2, brokers_in("abc", (1, 1, 2)), weight=1, state=state)
    assert len(moved(made)) == 10
    assert {gone for _, _, gone, _ in moved(made)} == {2}


ROOMY = state_of(topic_of("t", [(0, 1)] * 4))
SAME_RACK = brokers_in("abcb")
BUSY = state_of(topic_of("t", [(0,), (0,), (0,), (0,), (1,), (1,), (1,), (1,)]))


@pytest.mark.parametrize(
    ("kind", "broker_id", "changes", "says", "hint"),
    [
        (JOIN, 9, {}, "broker 9 is not registered (registered: 0, 1, 2)", "start it"),
        (JOIN, 2, {}, "broker 2 holds 8 of 24 replicas; no more can move", "new topics"),
        (JOIN, 2, {"state": RegistryState()}, "holds 0 of 0 replicas", "new topics"),
        (DECOMMISSION, 9, {}, "broker 9 is unknown", "cluster brokers"),
        (DECOMMISSION, 2, {"state": ROOMY}, "broker 2 holds no replicas", "stopped"),
        (DECOMMISSION, 0, {"brokers": [broker(0)], "state": state_of(topic_of("t", [(0,)]))},
         "broker 0 cannot be decommissioned: no other broker", "start another"),
        (DECOMMISSION, 0, {"brokers": brokers_in("ab"), "state": ROOMY},
         "t-0 has 2 replicas, and every registered broker other than", "start another"),
        (REPLACE, 1, {"by": 1}, "cannot replace itself", "no plan"),
        (REPLACE, 1, {"by": 9}, "broker 9 is not registered", "start it"),
        (REPLACE, 9, {"by": 1}, "broker 9 is unknown", "cluster brokers"),
        (REPLACE, 2, {"by": 1, "state": ROOMY}, "broker 2 holds no replicas", "nothing"),
        (REPLACE, 1, {"by": 0}, "brokers 0 and 1 both already hold a replica of t-0", "--broker 1"),
        (REPLACE, 0, {"by": 3, "brokers": SAME_RACK, "state": ROOMY},
         "broker 3 is in rack 'b', which already has a replica of t-0", "--broker 0"),
        (REPLACE, 0, {"by": 1, "state": BUSY},
         "broker 1 would hold 8 replicas of topic 't'; its limit is 5", "--broker 0"),
        (WEIGHT, 9, {"weight": 2}, "broker 9 is not registered", "start it"),
        (WEIGHT, 1, {"weight": 0}, "a broker's weight must be from 1 to 100, not 0", "--broker 1"),
        (WEIGHT, 1, {"weight": 101}, "weight must be from 1 to 100, not 101", "relative"),
        (WEIGHT, 1, {"weight": 1}, "none would move with weight 1 instead of 1", "settings"),
    ],
)  # fmt: skip
def test_rejection_gives_a_cause_and_a_hint(
    kind: PlanKind, broker_id: int, changes: dict[str, object], says: str, hint: str
) -> None:
    given = {"brokers": THREE, **changes}
    with pytest.raises(PlanRefused) as refused:
        plan(kind, broker_id, **given)  # type: ignore[arg-type]  # a table of keywords
    assert says in str(refused.value)
    assert hint in refused.value.hint


def test_plan_is_valid_until_one_of_its_assignments_changes() -> None:
    made = plan(DECOMMISSION, 1, FOUR)
    check_fits(made, STATE)
    check_fits(made, model.alter_topic(STATE, "t", b"", {"a": "1"}))
    check_fits(made, state_of(topic_of("t", ROWS), topic_of("u", ROWS)))
    with pytest.raises(PlanStale, match=r"t-0 is on brokers 0, 3 \(generation 4\), no longer on"):
        check_fits(made, applied(made, STATE))


def test_generation_change_alone_makes_a_plan_stale() -> None:
    made = plan(DECOMMISSION, 1, FOUR)
    topic = STATE.topics["t"]
    newer = [msgspec.structs.replace(row, generation=4) for row in topic.partitions]
    with pytest.raises(PlanStale, match="generation 4"):
        check_fits(made, state_of(msgspec.structs.replace(topic, partitions=tuple(newer))))


def test_deleted_or_recreated_topic_makes_a_plan_stale() -> None:
    made = plan(DECOMMISSION, 1, FOUR)
    again = msgspec.structs.replace(STATE.topics["t"], topic_uuid=b"n" * 16)
    for state in (RegistryState(), state_of(again)):
        with pytest.raises(PlanStale, match="topic 't' was deleted"):
            check_fits(made, state)
    with pytest.raises(PlanStale, match="being deleted") as stale:
        check_fits(made, model.mark_deleting(STATE, "t", b""))
    assert stale.value.hint == "create a new plan"


def test_raised_replication_factor_spreads_replicas_over_racks_and_leaders_over_brokers():
    state = state_of(topic_of("t", [(0,)] * 12), topic_of("other", [(0,)]))
    made = make_replication_plan("t", 3, state, brokers_in("abbc"), "c0ffee", 123)
    assert [(move.topic, move.before) for move in made.moves] == [("t", (0,))] * 12
    assert Counter(one for move in made.moves for one in move.after) == {0: 12, 1: 6, 2: 6, 3: 12}
    assert Counter(move.after[0] for move in made.moves)[0] == 3


def test_replication_plan_skips_partitions_that_have_enough_replicas():
    state = state_of(topic_of("t", [(0, 1, 2), (1,), (2, 0)]))
    made = make_replication_plan("t", 2, state, THREE, "c0ffee", 123)
    assert [(move.partition, move.after[0], len(move.after)) for move in made.moves] == [(1, 1, 2)]


@pytest.mark.parametrize(
    ("name", "factor", "error", "says"),
    [
        ("t", 2, PlanRefused, "already has replication factor 2"),
        ("t", 1, PlanRefused, "1 would delete replicas"),
        ("gone", 3, TopicMissing, "'gone' does not exist"),
    ],
)
def test_impossible_replication_plan_is_rejected(name, factor, error, says):
    with pytest.raises(error, match=says):
        make_replication_plan(name, factor, STATE, THREE, "c0ffee", 123)


def test_lowered_factor_drops_absent_brokers_then_shared_racks_and_keeps_the_balance():
    state = state_of(topic_of("t", [(9, 0, 1, 2)] * 6))
    made = make_replication_plan("t", 2, state, brokers_in("abb"), "c0ffee", 123, allow_fewer=True)
    assert Counter(one for move in made.moves for one in move.after) == {0: 6, 1: 3, 2: 3}
