"""Tests for the registry model: topic lifecycle, names and retried requests."""

import itertools
from collections.abc import Callable

import pytest

from ringlog.registry import model
from ringlog.registry.errors import (
    BadPartitionCount,
    BadTopicName,
    RegistryError,
    TopicBeingDeleted,
    TopicExists,
    TopicMissing,
    TopicReplaced,
)
from ringlog.registry.model import Assignment, RegistryState, TopicInfo, TopicState

UUID = b"u" * 16
OTHER_UUID = b"o" * 16
REQUEST = b"r" * 16


def topic(name: str = "t", **changes: object) -> TopicInfo:
    values: dict[str, object] = {
        "name": name,
        "topic_uuid": UUID,
        "state": TopicState.CREATING,
        "config": {},
        "partitions": (Assignment((0,)), Assignment((0,))),
        "created_ms": 1,
        "request_id": REQUEST,
    }
    return TopicInfo(**{**values, **changes})  # type: ignore[arg-type]  # test shorthand


EMPTY = RegistryState()
CREATING = model.create_topic(EMPTY, topic())
ONLINE = model.set_online(CREATING, "t", UUID)
DELETING = model.mark_deleting(ONLINE, "t", UUID)
STATES = {"absent": EMPTY, "creating": CREATING, "online": ONLINE, "deleting": DELETING}

CHANGES: dict[str, Callable[[RegistryState], RegistryState]] = {
    "create": lambda state: model.create_topic(state, topic()),
    "set_online": lambda state: model.set_online(state, "t", UUID),
    "alter": lambda state: model.alter_topic(state, "t", UUID, {"a": "1"}),
    "add": lambda state: model.add_partitions(state, "t", UUID, [Assignment((0,))], first=2),
    "mark_deleting": lambda state: model.mark_deleting(state, "t", UUID),
    "remove": lambda state: model.remove_topic(state, "t", UUID),
}

MISSING = TopicMissing

TABLE = {
    # before      create       set_online  alter       add         mark_deleting  remove
    "absent":   ("creating",   MISSING,    MISSING,    MISSING,    MISSING,       "absent"),
    "creating": ("creating",   "online",   "creating", "creating", "deleting",    "absent"),
    "online":   ("online",     "online",   "online",   "online",   "deleting",    "absent"),
    "deleting": (TopicBeingDeleted,   MISSING,    MISSING,    MISSING,    "deleting",    "absent"),
}  # fmt: skip

LIFE = [
    (before, change, TABLE[before][place])
    for before, (place, change) in itertools.product(TABLE, enumerate(CHANGES))
]


@pytest.mark.parametrize(("before", "change", "after"), LIFE)
def test_topic_lifecycle(before: str, change: str, after: str | type[RegistryError]) -> None:
    state = STATES[before]
    frozen = repr(state)
    if isinstance(after, str):
        new = CHANGES[change](state)
        found = new.topics.get("t")
        assert (found.state.value if found else "absent") == after
        assert (new.version > state.version) == (new is not state)
    else:
        with pytest.raises(after):
            CHANGES[change](state)
    assert repr(state) == frozen, "a state is never changed in place"


@pytest.mark.parametrize("change", [name for name in CHANGES if name not in {"create", "remove"}])
def test_change_with_a_different_uuid_is_rejected(change: str) -> None:
    reborn = model.create_topic(EMPTY, topic(topic_uuid=OTHER_UUID))
    with pytest.raises(TopicReplaced):
        CHANGES[change](model.set_online(reborn, "t", OTHER_UUID))


def test_removal_with_a_different_uuid_does_nothing() -> None:
    reborn = model.create_topic(EMPTY, topic(topic_uuid=OTHER_UUID))
    assert CHANGES["remove"](reborn) is reborn


def test_empty_uuid_matches_any_topic_with_the_name() -> None:
    assert model.alter_topic(ONLINE, "t", b"", {"a": "1"}).topics["t"].config == {"a": "1"}


def test_create_is_idempotent_only_for_the_same_request_id() -> None:
    again = model.create_topic(ONLINE, topic(topic_uuid=OTHER_UUID))
    assert again is ONLINE
    assert again.topics["t"].topic_uuid == UUID
    for state in (ONLINE, DELETING):
        with pytest.raises(TopicExists):
            model.create_topic(state, topic(request_id=b"x" * 16))
    nameless = model.create_topic(EMPTY, topic(request_id=b""))
    with pytest.raises(TopicExists):
        model.create_topic(nameless, topic(request_id=b""))


@pytest.mark.parametrize(
    ("first", "second"), [("a.b", "a_b"), ("Orders", "orders"), ("A.b", "a_B")]
)
def test_colliding_names_are_rejected(first: str, second: str) -> None:
    state = model.create_topic(EMPTY, topic(first))
    with pytest.raises(TopicExists, match="collides"):
        model.create_topic(state, topic(second))


@pytest.mark.parametrize(
    "name",
    [
        "",
        ".",
        "..",
        "a" * 250,
        "a/b",
        "a b",
        "a\n",
        "a\x00",
        "ü",
        "a:b",
        "../x",
        "٣",
        "a\\b",
        "\ud800",
    ],
)
def test_invalid_topic_name_is_rejected(name: str) -> None:
    with pytest.raises(BadTopicName):
        model.create_topic(EMPTY, topic(name))


@pytest.mark.parametrize("name", ["a", "a" * 249, "A.b_c-9", "...", "-", "__groups"])
def test_valid_topic_name_is_accepted(name: str) -> None:
    assert name in model.create_topic(EMPTY, topic(name)).topics


def test_topic_without_partitions_is_rejected() -> None:
    with pytest.raises(BadPartitionCount):
        model.create_topic(EMPTY, topic(partitions=()))
    with pytest.raises(BadPartitionCount, match="has 2 partitions"):
        model.add_partitions(ONLINE, "t", UUID, [], first=2)


def test_settings_can_be_set_and_removed() -> None:
    state = model.alter_topic(ONLINE, "t", UUID, {"a": "1", "b": "2"})
    state = model.alter_topic(state, "t", UUID, {"a": None, "b": "3", "missing": None})
    assert state.topics["t"].config == {"b": "3"}


def test_added_partitions_are_creating_until_the_topic_is_set_online() -> None:
    state = model.add_partitions(ONLINE, "t", UUID, [Assignment((0,), generation=4)], first=2)
    assert [one.creating for one in state.topics["t"].partitions] == [False, False, True]
    assert state.topics["t"].state is TopicState.ONLINE
    state = model.set_online(state, "t", UUID)
    assert [one.creating for one in state.topics["t"].partitions] == [False, False, False]
    assert state.topics["t"].partitions[2].generation == 4


def test_internal_topics_are_recognized_by_name() -> None:
    assert topic("__groups").is_internal
    assert not topic("_groups").is_internal


def test_tombstone_remains_until_all_brokers_confirm() -> None:
    state = model.create_topic(RegistryState(), topic())
    uuid = state.topics["t"].topic_uuid
    state = model.remove_topic(state, "t", uuid, pending=(3, 1))
    assert state.topics == {}
    (row,) = state.deleted.values()
    assert row.pending == (1, 3)
    assert row.topic.state is TopicState.DELETING
    assert row.topic.version == state.version
    assert model.confirm_deleted(state, uuid, [2]) is state
    state = model.confirm_deleted(state, uuid, [3])
    assert next(iter(state.deleted.values())).pending == (1,)
    state = model.confirm_deleted(state, uuid, [1])
    assert state.deleted == {}
    assert model.confirm_deleted(state, uuid, [1]) is state


def test_removal_without_pending_brokers_leaves_no_tombstone() -> None:
    state = model.create_topic(RegistryState(), topic())
    state = model.remove_topic(state, "t", state.topics["t"].topic_uuid)
    assert state.deleted == {}


def test_topic_records_the_version_of_its_last_change() -> None:
    state = model.create_topic(RegistryState(version=7), topic("a"))
    state = model.create_topic(state, topic("b"))
    assert (state.topics["a"].version, state.topics["b"].version) == (8, 9)
    state = model.alter_topic(state, "a", b"", {"retention.ms": "1"})
    assert (state.topics["a"].version, state.topics["b"].version) == (10, 9)


def test_holders_include_pending_deletions_only_if_no_topic_is_left() -> None:
    state = model.create_topic(
        RegistryState(), topic("a", partitions=(Assignment((1, 2)), Assignment((2,))))
    )
    state = model.create_topic(state, topic("b"))
    state = model.remove_topic(state, "b", state.topics["b"].topic_uuid, pending=(9,))
    assert state.holders() == {1, 2}
    assert model.remove_topic(state, "a", state.topics["a"].topic_uuid).holders() == {9}


def test_only_one_of_two_concurrent_partition_additions_applies() -> None:
    grown = model.add_partitions(ONLINE, "t", UUID, [Assignment((0,))] * 3, first=2)
    with pytest.raises(BadPartitionCount, match="now has 5 partitions, but had 2"):
        model.add_partitions(grown, "t", UUID, [Assignment((0,))] * 3, first=2)
