"""Tests for the encoding and retention of reassignment plans."""

import json

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ringlog.registry.errors import RegistryRefused
from ringlog.registry.plan import Move, Plan, PlanKind
from ringlog.registry.zookeeper.plan_nodes import (
    KEPT_PLANS,
    decode_plan,
    encode_plan,
    is_plan_id,
    newest_first,
    to_remove,
)
from ringlog.registry.zookeeper.znodes import MAX_NODE_BYTES, BadZnode
from tests.property.registry_strategies import broker_ids, names, replica_lists, uuids, versions

moves = st.builds(
    Move,
    topic=names,
    topic_uuid=uuids,
    partition=broker_ids,
    before=replica_lists,
    after=replica_lists,
    generation=versions,
)
plans = st.builds(
    Plan,
    plan_id=st.text("0123456789abcdef", min_size=1, max_size=32),
    kind=st.sampled_from(PlanKind),
    broker_id=broker_ids,
    by_broker_id=st.integers(-1, 2**31 - 1),
    weight=st.integers(0, 100),
    registry_version=versions,
    created_ms=versions,
    moves=st.lists(moves, max_size=5).map(tuple),
    replicas=versions,
)


@given(plans)
def test_plan_round_trips(plan: Plan) -> None:
    assert decode_plan(plan.plan_id, encode_plan(plan)) == plan


def plan(number: int, moves: tuple[Move, ...] = ()) -> Plan:
    return Plan(f"{number:x}", PlanKind.JOIN, 3, -1, 0, 7, number, moves, 12)


def test_ten_thousand_moves_fit_and_a_hundred_thousand_are_rejected() -> None:
    def many(count: int) -> tuple[Move, ...]:
        return tuple(Move("t" * 249, b"u" * 16, n, (1, 2, 3), (2, 3, 4), 5) for n in range(count))

    assert len(encode_plan(plan(1, many(10_000)))) < MAX_NODE_BYTES // 2
    with pytest.raises(RegistryRefused, match="bytes; the limit is"):
        encode_plan(plan(1, many(100_000)))


def test_newest_sixteen_plans_are_kept() -> None:
    kept = {f"{n:x}": plan(n) for n in range(100, 100 + KEPT_PLANS)}
    assert newest_first(kept)[0].created_ms == 100 + KEPT_PLANS - 1
    assert to_remove(kept, plan(500)) == ["64"]
    assert to_remove(kept, plan(105)) == []  # this plan is already stored
    assert to_remove({}, plan(1)) == []


@given(st.binary(max_size=100))
def test_garbage_raises_bad_znode(data: bytes) -> None:
    with pytest.raises(BadZnode, match="/ringlog/plans/ab"):
        decode_plan("ab", data)


def test_move_of_an_unlisted_topic_is_rejected() -> None:
    node = json.loads(encode_plan(plan(1, (Move("a", b"u" * 16, 0, (1,), (2,), 0),))))
    node["topics"] = []
    with pytest.raises(BadZnode, match="does not list"):
        decode_plan("1", json.dumps(node).encode())


def test_plan_id_validation() -> None:
    assert is_plan_id("0af")
    assert not any(map(is_plan_id, ["", "..", "A", "0" * 65, "a/b"]))
    with pytest.raises(BadZnode, match="not a valid plan id"):
        decode_plan("..", msgspec.json.encode({}))


def test_stored_replication_plan_of_format_4_is_read():
    stored = (
        b'{"format":4,"kind":"replication","broker_id":-1,"by_broker_id":-1,"weight":0,'
        b'"registry_version":7,"created_ms":1,"replicas":1,'
        b'"topics":[["a","75757575757575757575757575757575"]],"moves":[[0,0,[1],[2,1,3],0]],'
        b'"state":"made","max_bytes_per_second":0}'
    )
    found = decode_plan("ab", stored)
    assert found.kind is PlanKind.REPLICATION
    assert found.moves == (Move("a", b"u" * 16, 0, (1,), (2, 1, 3), 0),)
    assert encode_plan(found) == stored
    assert json.loads(encode_plan(plan(1)))["format"] == 3  # release 0.1.0 reads other plans
