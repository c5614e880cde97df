"""Gossip on a faulty network never exposes partial state, and converges to the true state."""

from collections.abc import Iterator
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ringlog.broker.peers import sequencing
from ringlog.broker.peers.messages import Digest, Refusal
from ringlog.broker.peers.replica_states import (
    WHOLE_TOPIC,
    ReplicaState,
    ReplicaStateSet,
    ReplicaStatus,
)
from ringlog.client.errors import ErrorInfo
from tests.unit.broker.gossip_world import INTERVAL_MS, Faults, Node, World, topic

SIZE = 3
SENTINELS = 5
"""The number of replica states that every broker always has, for partitions 100 and up."""

HEALED_WITHIN_MS = 6 * INTERVAL_MS

ids = st.integers(0, SIZE - 1)
pairs = st.tuples(ids, ids).filter(lambda pair: pair[0] != pair[1])
keys = st.tuples(st.integers(1, 2).map(topic), st.integers(WHOLE_TOPIC, 3))
shares = st.sampled_from([0.0, 0.1, 0.5, 1.0])
rows = st.builds(
    lambda key, state, epoch, error: ReplicaState(key[0], key[1], state, epoch, error),
    keys,
    st.sampled_from(ReplicaStatus),
    st.integers(-1, 3),
    st.sampled_from([None, ErrorInfo(1, "cause"), ErrorInfo(2, "x" * 400, "hint")]),
)
faults = st.builds(Faults, loss=shares, double=shares, delay=shares, full=shares)
steps = st.one_of(
    st.tuples(st.just("hold"), ids, rows),
    st.tuples(st.just("release"), ids, keys),
    st.tuples(st.just("version"), ids, st.integers(0, 50)),
    st.tuples(st.just("cut"), pairs),
    st.tuples(st.just("connect"), pairs),
    st.tuples(st.just("connect all")),
    st.tuples(st.just("restart"), ids),
    st.tuples(st.just("list"), ids, st.sets(ids)),
    st.tuples(st.just("faults"), faults),
    st.tuples(st.just("advance"), st.integers(0, 2 * INTERVAL_MS)),
    st.tuples(st.just("settle")),
)  # fmt: skip


@pytest.fixture(scope="module", autouse=True)
def small_messages() -> Iterator[None]:
    """Limit messages to three entries, so that a small update spans several messages."""
    with patch.object(sequencing, "MAX_STATES_PER_MESSAGE", 3):
        yield


def hold_sentinels(node: Node) -> None:
    for number in range(100, 100 + SENTINELS):
        node.set_state(ReplicaState(topic(9), number, ReplicaStatus.LEADING, 1))


def sentinels_of(node: Node, broker_id: int) -> int:
    return sum(1 for number in node.gossip.states_of(topic(9)).values() if broker_id in number)


def check_visible_state(node: Node) -> None:
    """Assert that no partial update is visible and that each peer's digest matches its state."""
    for broker_id in range(SIZE):
        if broker_id != node.broker_id:
            assert sentinels_of(node, broker_id) in {0, SENTINELS}
            kept = node.gossip._table.of(broker_id)
            assert kept.digest == ReplicaStateSet(kept.states.values()).digest


def apply_step(world: World, step: tuple[object, ...]) -> None:
    match step:
        case ("hold", int(who), ReplicaState() as row):
            world.nodes[who].set_state(row)
        case ("release", int(who), (bytes(topic_uuid), int(partition))):
            world.nodes[who].remove_state((topic_uuid, partition))
        case ("version", int(who), int(version)):
            world.nodes[who].set_registry_version(version)
        case ("cut", (int(one), int(other))):
            world.cut(one, other)
        case ("connect", (int(one), int(other))):
            world.connect(one, other)
        case ("connect all",):
            world.connect_all()
        case ("restart", int(who)):
            hold_sentinels(world.restart(who))
        case ("list", int(who), set(listed)):
            world.nodes[who].gossip.set_peers([world.nodes[other].info for other in listed])
        case ("faults", Faults() as wanted):
            world.faults = wanted
        case ("advance", int(duration_ms)):
            world.advance(duration_ms)
        case ("settle",):
            world.settle()
        case _:
            raise AssertionError(step)


def check_agreement(world: World) -> None:
    for node in world.nodes:
        for other in world.nodes:
            assert node.gossip.is_connected(other.broker_id)
            assert node.gossip.version_seen(other.broker_id) == other.version
            shown = node.known_states(other.broker_id)
            assert shown.keys() == other.actual_states.keys()
            for key, row in other.actual_states.items():
                assert (shown[key].state, shown[key].leader_epoch) == (row.state, row.leader_epoch)
        check_lookups(world, node)
        assert node.changes > 0


def check_lookups(world: World, node: Node) -> None:
    """Compare the lookups by topic and by leader with a scan of the true state."""
    truth = [
        (key, other.broker_id, row)
        for other in world.nodes
        for key, row in other.actual_states.items()
    ]
    for topic_uuid in (topic(1), topic(2), topic(9)):
        found = {
            (number, broker_id)
            for number, by_broker in node.gossip.states_of(topic_uuid).items()
            for broker_id in by_broker
        }
        assert found == {(key[1], who) for key, who, _ in truth if key[0] == topic_uuid}
    for wanted in {key for key, _, _ in truth}:
        leaders = [
            (-row.leader_epoch, who)
            for key, who, row in truth
            if key == wanted and row.state is ReplicaStatus.LEADING
        ]
        leader = node.gossip.leader_of(*wanted)
        assert leader == ((min(leaders)[1], -min(leaders)[0]) if leaders else None)


def heal(world: World, *, relist: bool, reconnect: bool) -> None:
    """Stop the faults, and list and connect all brokers. `relist` also refreshes stale entries."""
    world.faults = Faults()
    for node in world.nodes:
        known = {peer.info.broker_id: peer.info for peer in node.gossip._peers.values()}
        node.gossip.set_peers(
            [
                other.info if relist else known.get(other.broker_id, other.info)
                for other in world.nodes
            ]
        )
    if reconnect:
        world.cut_all()
    world.connect_all()


def check_quiet(world: World) -> None:
    """Assert that brokers send only digests, one per peer and interval."""
    for node in world.nodes:
        node.sent.clear()
    world.advance(3 * INTERVAL_MS)
    for node in world.nodes:
        assert len(node.sent) == 3 * (SIZE - 1)
        assert all(isinstance(message, Digest) for _, message in node.sent)
        assert node.gossip.refused.keys() <= {
            *(Refusal.BEFORE_HELLO, Refusal.UNLISTED, Refusal.OTHER_BOOT),
        }


@given(
    steps=st.lists(steps, max_size=40),
    seed=st.integers(0, 2**32),
    relist=st.booleans(),
    reconnect=st.booleans(),
)
def test_all_brokers_converge_to_the_true_state(
    steps: list[tuple[object, ...]], seed: int, relist: bool, reconnect: bool
) -> None:
    world = World(SIZE, seed)
    world.after_message = check_visible_state
    for node in world.nodes:
        hold_sentinels(node)
    world.list_all()
    world.connect_all()
    for step in steps:
        apply_step(world, step)
        for node in world.nodes:
            check_visible_state(node)
    heal(world, relist=relist, reconnect=reconnect)
    world.advance(HEALED_WITHIN_MS)
    check_agreement(world)
    check_quiet(world)
