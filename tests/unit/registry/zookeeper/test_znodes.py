"""Tests for encoding and validating znode data."""

import json
from collections.abc import Callable

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ringlog.registry.errors import RegistryRefused
from ringlog.registry.model import Assignment, BrokerInfo, DeletedTopic, TopicInfo, TopicState
from ringlog.registry.zookeeper import znodes
from ringlog.registry.zookeeper.znodes import (
    MAX_NODE_BYTES,
    MAX_RECENT,
    BadZnode,
    Journal,
    JournalEntry,
)

STAMP = "0123456789abcdef"
DECODERS: list[Callable[[bytes], object]] = [
    znodes.decode_cluster_id,
    znodes.decode_feature_level,
    znodes.decode_journal,
    lambda data: znodes.decode_broker(1, data),
    lambda data: znodes.decode_topic("orders", data),
    lambda data: znodes.decode_deleted("0" * 32, data),
    lambda data: znodes.decode(znodes.CONTROLLER, data, znodes.ControllerNode),
    lambda data: znodes.decode(znodes.CONTROLLER_EPOCH, data, znodes.EpochNode),
]


@pytest.mark.parametrize("field", ["endpoint", "rack", "peer_endpoint", "software_version"])
def test_data_that_would_not_decode_is_not_encoded(field: str) -> None:
    for text, fits in (("x" * 1024, True), ("x" * 1025, False), ("\udc80", False)):
        broker = msgspec.structs.replace(BrokerInfo(7, "h:1"), **{field: text})
        if fits:
            assert znodes.decode_broker(7, znodes.encode_broker(broker)) == broker
            continue
        with pytest.raises(RegistryRefused, match=r"cannot write invalid data to znode .*ids/7"):
            znodes.encode_broker(broker)


def test_topic_json_layout() -> None:
    data = znodes.encode_topic(_topic())
    assert json.loads(data) == {
        "format": 3,
        "topic_uuid": "01" * 16,
        "state": "online",
        "config": {"retention.ms": "5"},
        "partitions": [[[3, 1], 2, False, [0, 1]], [[1], 0, True, [1]], [[3], 0, False, []]],
        "directories": ["d3", "d1"],
        "moving": {},
        "created_ms": 7,
        "request_id": "ab",
        "version": 9,
    }


def test_format_1_topic_has_no_directories() -> None:
    fields = json.loads(znodes.encode_topic(_topic()))
    del fields["directories"]
    fields["partitions"] = [row[:3] for row in fields["partitions"]]
    read = znodes.decode_topic("orders", json.dumps(fields | {"format": 1}).encode())
    assert [row.directories for row in read.partitions] == [(), (), ()]
    assert [row.replicas for row in read.partitions] == [(3, 1), (1,), (3,)]


def test_ten_thousand_partitions_with_three_replicas_fit() -> None:
    names = [f"0b5d3f1c-aaaa-4bbb-8ccc-{number:012x}" for number in range(100)]
    rows = [(n % 100, (n + 1) % 100, (n + 2) % 100) for n in range(10_000)]
    partitions = [Assignment(row, 3, directories=tuple(names[b] for b in row)) for row in rows]
    topic = msgspec.structs.replace(_topic(), partitions=tuple(partitions))
    assert znodes.decode_topic("orders", znodes.encode_topic(topic)) == topic


@given(st.sampled_from(DECODERS), st.binary(max_size=200))
def test_garbage_raises_only_bad_znode(decoder: Callable[[bytes], object], data: bytes) -> None:
    with pytest.raises(BadZnode, match="znode /ringlog"):
        decoder(data)


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=8), inner),
)


@given(st.sampled_from(DECODERS), st.data())
def test_arbitrary_field_values_decode_or_raise_bad_znode(
    decoder: Callable[[bytes], object], data: st.DataObject
) -> None:
    good = data.draw(
        st.sampled_from(
            [
                znodes.encode_topic(_topic()),
                znodes.encode_deleted(DeletedTopic(_topic(), (1,))),
                znodes.encode_broker(BrokerInfo(1, "h:1")),
                msgspec.json.encode(Journal().extended(STAMP, ["topics/a"])),
                znodes.encode_cluster_id("c"),
            ]
        )
    )
    fields = json.loads(good)
    fields[data.draw(st.sampled_from(sorted(fields)))] = data.draw(JSON)
    try:
        decoder(json.dumps(fields).encode())
    except BadZnode:
        return


@pytest.mark.parametrize(
    ("change", "why"),
    [
        ({"format": 4}, "written by a newer ringlog"),
        ({"more": 1}, "unknown field"),
        ({"partitions": []}, "length >= 1"),
        ({"partitions": [[[], 0, False]]}, "is empty"),
        ({"partitions": [[[1, 1], 0, False]]}, "contains a broker twice"),
        ({"partitions": [[[-1], 0, False]]}, ">= 0"),
        ({"partitions": [[[1], 0, False, [], 7]]}, "at most length 4"),
        ({"partitions": [[[1], 0, False, 7]]}, "Expected `array`"),
        ({"partitions": [[[1], 0, False, [-1]]]}, ">= 0"),
        ({"partitions": [[[1], 0, False, [2]]]}, "out of range for 2 directories"),
        ({"partitions": [[[1, 2], 0, False, [1]]]}, "do not give each replica its own"),
        ({"partitions": [[[1, 2], 0, False, [1, 1]]]}, "do not give each replica its own"),
        ({"directories": ["d1", "d1"]}, "a data directory twice"),
        ({"directories": ["d1", ""]}, "length >= 1"),
        ({"directories": ["d1", "x" * 65]}, "length <= 64"),
        ({"partitions": [[[2**31], 0, False]]}, "<= 2147483647"),
        ({"topic_uuid": "01" * 15}, "regex"),
        ({"topic_uuid": "zz" * 16}, "regex"),
        ({"state": "odd"}, "Invalid enum value"),
        ({"request_id": "abc"}, "regex"),
        ({"version": -1}, ">= 0"),
        ({"version": 2**62 + 1}, "<= 4611686018427387904"),
        ({"config": {"k": 5}}, "Expected `str`"),
    ],
)
def test_invalid_topic_data_is_rejected(change: dict[str, object], why: str) -> None:
    fields = json.loads(znodes.encode_topic(_topic())) | change
    with pytest.raises(BadZnode, match="znode /ringlog/topics/orders") as info:
        znodes.decode_topic("orders", json.dumps(fields).encode())
    assert why in str(info.value)


def test_invalid_topic_name_is_rejected() -> None:
    with pytest.raises(BadZnode, match="invalid topic name"):
        znodes.decode_topic("..", znodes.encode_topic(_topic()))


def test_tombstone_with_a_mismatched_uuid_is_rejected() -> None:
    data = znodes.encode_deleted(DeletedTopic(_topic(), (1,)))
    with pytest.raises(BadZnode, match="a different topic UUID"):
        znodes.decode_deleted("00" * 16, data)


def test_size_limit_on_decoding() -> None:
    data = znodes.encode_cluster_id("c")
    assert znodes.decode_cluster_id(data.ljust(MAX_NODE_BYTES)) == "c"
    with pytest.raises(BadZnode, match="the limit is 921600"):
        znodes.decode_cluster_id(data.ljust(MAX_NODE_BYTES + 1))


def test_size_limit_on_encoding() -> None:
    topic = msgspec.structs.replace(_topic(), config={"k": "x" * MAX_NODE_BYTES})
    with pytest.raises(RegistryRefused, match="the limit is 921600"):
        znodes.encode_topic(topic)


def test_journal_keeps_the_newest_entries_and_stays_valid() -> None:
    journal = Journal()
    for number in range(1, 200):
        journal = journal.extended(f"{number:016x}", [f"topics/t{number}"])
        data = znodes.encode(znodes.TOPICS, journal)
        assert znodes.decode_journal(data) == journal
    assert len(journal.recent) == MAX_RECENT
    assert journal.stamp_of(199) == f"{199:016x}"
    assert journal.stamp_of(136) == f"{136:016x}"
    assert journal.stamp_of(135) is None


@pytest.mark.parametrize(
    ("journal", "why"),
    [
        (Journal(2, STAMP, (JournalEntry(1, STAMP, ()),)), "gap"),
        (
            Journal(3, STAMP, (JournalEntry(1, STAMP, ()), JournalEntry(3, STAMP, ()))),
            "gap",
        ),
        (Journal(0, "", (JournalEntry(0, "", ()),)), "gap"),
        (Journal(1, STAMP, (JournalEntry(1, "f" * 16, ()),)), "stamp does not match"),
        (Journal(1, "", ()), "stamp does not match"),
        (Journal(0, STAMP, ()), "stamp does not match"),
        (Journal(1, STAMP, (JournalEntry(1, STAMP, ("plans/1",)),)), "not the path of a topic"),
        (Journal(1, STAMP, (JournalEntry(1, STAMP, ("topics/..",)),)), "invalid topic name"),
        (Journal(1, STAMP, (JournalEntry(1, STAMP, ("topics/a/b",)),)), "invalid topic name"),
        (Journal(1, STAMP, (JournalEntry(1, STAMP, ("deleted/XY",)),)), "not the path of a topic"),
        (
            Journal(65, STAMP, tuple(JournalEntry(n, STAMP, ()) for n in range(1, 66))),
            "the limit is 64",
        ),
    ],
)
def test_invalid_journal_is_rejected(journal: Journal, why: str) -> None:
    with pytest.raises(BadZnode, match=why):
        znodes.decode_journal(msgspec.json.encode(journal))


def test_root_znodes_are_created_parents_first() -> None:
    operations = znodes.root_operations("c", 1, Journal())
    seen = {""}
    for operation in operations:
        assert operation.path.rpartition("/")[0] in seen
        seen.add(operation.path)


def _topic() -> TopicInfo:
    return TopicInfo(
        "orders",
        b"\x01" * 16,
        TopicState.ONLINE,
        {"retention.ms": "5"},
        (
            Assignment((3, 1), 2, directories=("d3", "d1")),
            Assignment((1,), creating=True, directories=("d1",)),
            Assignment((3,)),
        ),
        7,
        b"\xab",
        9,
    )
