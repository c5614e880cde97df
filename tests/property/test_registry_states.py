"""Registry state round-trips through znodes and the disk cache, and can change to any state."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ringlog.registry.model import BrokerInfo, DeletedTopic, RegistryState, TopicInfo
from ringlog.registry.zookeeper import znodes
from ringlog.registry.zookeeper.local_cache import CachedRegistry, RegistryCache
from ringlog.registry.zookeeper.resync import merged
from ringlog.registry.zookeeper.znodes import Create, Delete, Journal, SetData, state_items
from ringlog.storage.fs.memory import MemoryDirectory
from tests.property.registry_strategies import brokers, deleted_topics, states, topics


@given(topics)
def test_topic_round_trips(topic: TopicInfo) -> None:
    assert znodes.decode_topic(topic.name, znodes.encode_topic(topic)) == topic


@given(deleted_topics)
def test_deleted_topic_round_trips(row: DeletedTopic) -> None:
    data = znodes.encode_deleted(row)
    assert znodes.decode_deleted(row.topic.topic_uuid.hex(), data) == row


@given(brokers)
def test_broker_round_trips(broker: BrokerInfo) -> None:
    assert znodes.decode_broker(broker.broker_id, znodes.encode_broker(broker)) == broker


@given(states(), states())
def test_znode_changes_transform_one_state_into_another(
    old: RegistryState, new: RegistryState
) -> None:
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
def test_full_read_gives_the_new_state(old: RegistryState, new: RegistryState) -> None:
    found = merged(old, new.version, state_items(new), everything=True)
    assert found == new


@given(states(), states())
def test_incremental_read_gives_the_new_state(old: RegistryState, new: RegistryState) -> None:
    before, after = state_items(old), state_items(new)
    changed = {
        path: after.get(path)
        for path in before.keys() | after.keys()
        if before.get(path) != after.get(path)
    }
    assert merged(old, new.version, changed) == new


@given(states(), st.lists(brokers, max_size=3))
def test_disk_cache_round_trips(state: RegistryState, others: list[BrokerInfo]) -> None:
    directory = MemoryDirectory()
    directory.create()
    journal = Journal().extended("0" * 16, ["topics/a"])
    kept = CachedRegistry("c", state, journal, tuple(others), 1)
    RegistryCache(directory).save(kept)
    assert RegistryCache(directory).load("c") == kept
