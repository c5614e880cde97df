"""What the registry holds comes back from znodes and from disk, and any state follows any other."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ringlog.registry.model import BrokerInfo, DeletedTopic, RegistryState, TopicInfo
from ringlog.registry.zookeeper import znodes
from ringlog.registry.zookeeper.local_cache import Keeper, KeptRegistry
from ringlog.registry.zookeeper.resync import merged
from ringlog.registry.zookeeper.znodes import Create, Delete, Journal, SetData, state_items
from ringlog.storage.fs.memory import MemoryDirectory
from tests.property.registry_strategies import brokers, deleted_topics, states, topics


@given(topics)
def test_a_topic_comes_back(topic: TopicInfo) -> None:
    assert znodes.decode_topic(topic.name, znodes.encode_topic(topic)) == topic


@given(deleted_topics)
def test_a_deleted_topic_comes_back(row: DeletedTopic) -> None:
    data = znodes.encode_deleted(row)
    assert znodes.decode_deleted(row.topic.topic_uuid.hex(), data) == row


@given(brokers)
def test_a_broker_comes_back(broker: BrokerInfo) -> None:
    assert znodes.decode_broker(broker.broker_id, znodes.encode_broker(broker)) == broker


@given(states(), states())
def test_changes_make_one_state_of_the_other(old: RegistryState, new: RegistryState) -> None:
    nodes = {f"{znodes.ROOT}/{p}": znodes.encode_item(i) for p, i in state_items(old).items()}
    paths, operations = znodes.changes(old, new)
    assert [f"{znodes.ROOT}/{path}" for path in paths] == [op.path for op in operations]
    for operation in operations:
        match operation:
            case Create(path, data):
                assert path not in nodes
                nodes[path] = data
            case SetData(path, data):
                assert path in nodes
                assert nodes[path] != data
                nodes[path] = data
            case Delete(path):
                del nodes[path]
            case _:
                pytest.fail("a change of nodes checks nothing")
    wanted = {f"{znodes.ROOT}/{p}": znodes.encode_item(i) for p, i in state_items(new).items()}
    assert nodes == wanted


@given(states(), states())
def test_reading_everything_gives_what_is_there(old: RegistryState, new: RegistryState) -> None:
    found = merged(old, new.version, state_items(new), everything=True)
    assert found == new


@given(states(), states())
def test_reading_what_changed_gives_what_is_there(old: RegistryState, new: RegistryState) -> None:
    before, after = state_items(old), state_items(new)
    changed = {
        path: after.get(path)
        for path in before.keys() | after.keys()
        if before.get(path) != after.get(path)
    }
    assert merged(old, new.version, changed) == new


@given(states(), st.lists(brokers, max_size=3))
def test_what_was_kept_comes_back(state: RegistryState, others: list[BrokerInfo]) -> None:
    directory = MemoryDirectory()
    directory.create()
    journal = Journal().extended("0" * 16, ["topics/a"])
    kept = KeptRegistry("c", state, journal, tuple(others), 1)
    Keeper(directory).keep(kept)
    assert Keeper(directory).load("c") == kept
