"""The request versions that Kafka 3.9 serves and Kafka 4 has removed.

The client libraries of the tests have dropped them too, so the bytes are spelled out here.
"""

import struct
import time
from functools import partial

import pytest

from ringlog.broker.kafka.errors import Code
from ringlog.client import Admin
from tests.features.kafka.members import await_coordinator, offsets
from tests.features.kafka.secured import SecuredKafkaBroker
from tests.features.kafka.wire import batch
from tests.fixtures.certificates import kafka_tls

i8, i16, i32, i64 = (partial(struct.pack, f">{code}") for code in "bhiq")
OK = i16(0)
NULL = i16(-1)
TOPIC = i8(2)


def text(value):
    return i16(len(value)) + value.encode()


def array(*items):
    return i32(len(items)) + b"".join(items)


def in_t(row):
    """Return a list of topics that has only `t`, with one partition's row."""
    return array(text("t") + array(row))


@pytest.fixture
def wire(broker):
    with broker.wire() as connection:
        for _ in range(3):
            assert connection.produce(batch()).error_code == 0
        yield connection


def test_offset_commit_1(wire):
    def commit(generation, member, offset):
        row = i32(0) + i64(offset) + i64(-1) + text("")
        return wire.exchange(8, 1, text("g") + i32(generation) + text(member) + in_t(row))

    await_coordinator(wire)
    assert commit(-1, "", 2) == in_t(i32(0) + OK)
    assert commit(5, "stranger", 3) == in_t(i32(0) + i16(Code.UNKNOWN_MEMBER_ID))
    assert offsets(wire) == {0: 2}


def test_list_offsets_0(wire):
    def ask(time_ms, most=1, partition=0):
        return wire.exchange(2, 0, i32(-1) + in_t(i32(partition) + i64(time_ms) + i32(most)))

    def answer(*found):
        return in_t(i32(0) + OK + array(*map(i64, found)))

    assert ask(-1) == answer(3)
    assert ask(-2, most=10) == answer(0)
    assert ask(1000) == answer(0)
    assert ask(int(time.time() + 60) * 1000) == answer(3)
    assert ask(-1, most=0) == answer()
    assert ask(-1, partition=9) == in_t(i32(9) + i16(Code.UNKNOWN_TOPIC_OR_PARTITION) + array())


def test_offset_for_leader_epoch_0_and_1(wire):
    epoch = bytes(wire.fetch().records)[12:16]
    request = in_t(i32(0) + epoch)
    assert wire.exchange(23, 0, request) == in_t(OK + i32(0) + i64(3))
    assert wire.exchange(23, 1, request) == in_t(OK + i32(0) + epoch + i64(3))


def test_create_topics_0_and_1_describe_configs_0_and_delete_topics_0(broker, wire):
    def creation(name):
        settings = array(text("retention.ms") + text("60000"))
        return array(text(name) + i32(2) + i16(1) + array() + settings) + i32(10_000)

    assert wire.exchange(19, 0, creation("a")) == array(text("a") + OK)
    assert wire.exchange(19, 1, creation("dry") + i8(1)) == array(text("dry") + OK + NULL)
    for name, value, is_default in [("retention.ms", "60000", 0), ("cleanup.policy", "delete", 1)]:
        entry = text(name) + text(value) + i8(0) + i8(is_default) + i8(0)
        described = wire.exchange(32, 0, array(TOPIC + text("a") + array(text(name))))
        assert described == i32(0) + array(OK + NULL + TOPIC + text("a") + array(entry))
    assert wire.exchange(20, 0, array(text("t")) + i32(10_000)) == array(text("t") + OK)
    with Admin(broker.address) as admin:
        assert admin.list_topics() == ["a"]


def test_log_directories_0(broker, wire):
    described = wire.exchange(35, 0, in_t(i32(0)))
    (size,) = struct.unpack_from(">h", described, 10)
    path = described[12 : 12 + size].decode()
    assert described.startswith(i32(0) + array(OK + text(path) + in_t(i32(0))))
    assert wire.exchange(34, 0, array(text(path) + in_t(i32(0)))) == i32(0) + in_t(i32(0) + OK)


def test_acls_0_are_for_literal_names(tmp_path):
    reading = text("User:anna") + text("*") + i8(3) + i8(3)
    acl = TOPIC + text("t") + reading
    of_anna = TOPIC + NULL + text("User:anna") + NULL + i8(1) + i8(1)
    with SecuredKafkaBroker(tmp_path, **kafka_tls(tmp_path)) as broker, broker.admin() as admin:
        broker.add_kafka_user("root", cluster=True)
        broker.add_kafka_user("anna", "read", topic="prefix*")
        with broker.wire_as("root") as wire:
            assert wire.exchange(30, 0, array(acl)) == i32(0) + array(OK + NULL)
            found = wire.exchange(29, 0, of_anna)
            assert found == i32(0) + OK + NULL + array(TOPIC + text("t") + array(reading))
            deleted = wire.exchange(31, 0, array(of_anna))
            assert deleted == i32(0) + array(OK + NULL + array(OK + NULL + acl))
        assert [one.pattern for one in admin.list_acls() if one.user == "anna"] == ["prefix*"]
