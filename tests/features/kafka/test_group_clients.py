"""Consumer groups with unchanged Kafka clients, and how they meet native groups."""

import contextlib

import confluent_kafka as ck
import pytest
from confluent_kafka.admin import AdminClient

from ringlog.client import Admin, Consumer, GroupNotEmpty, GroupTaken
from tests.features.kafka.clients import VALUES, error_of, kafka, produce, result
from tests.features.kafka.members import CLASSIC, COOPERATIVE, KIP_848, Member, offsets, poll_until
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

BOTH_PROTOCOLS = pytest.mark.parametrize("settings", [CLASSIC, KIP_848], ids=["classic", "kip848"])


def send(broker, start, end):
    produce(broker.kafka, [{"value": VALUES[n], "partition": n % 2} for n in range(start, end)])


@pytest.mark.parametrize(
    ("settings", "revoked"),
    [(CLASSIC, 2), (COOPERATIVE, 1), (KIP_848, 1)],
    ids=["eager", "cooperative", "kip848"],
)
def test_two_members_share_the_partitions_and_read_each_record_once(broker, settings, revoked):
    send(broker, 0, 4)
    with Member(broker.kafka, settings) as first:
        poll_until([first], lambda: len(first.values) == 4)
        with Member(broker.kafka, settings) as second:
            poll_until([first, second], lambda: len(first.owned) == len(second.owned) == 1)
            assert len(first.revoked) == revoked
            send(broker, 4, 8)
            poll_until([first, second], lambda: (len(first.values), len(second.values)) == (6, 2))
        poll_until([first], lambda: len(first.owned) == 2)
        send(broker, 8, 12)
        poll_until([first], lambda: len(first.values) >= 10)
    assert sorted(first.values + second.values) == VALUES[:12]
    with broker.wire() as wire:
        assert offsets(wire) == {0: 6, 1: 6}


@pytest.mark.parametrize(
    ("old", "new"),
    [(CLASSIC, KIP_848), (COOPERATIVE, KIP_848), (KIP_848, CLASSIC)],
    ids=["eager", "cooperative", "back"],
)
def test_a_running_group_changes_its_protocol(broker, old, new):
    send(broker, 0, 4)
    with contextlib.ExitStack() as stack:
        with Member(broker.kafka, old) as first:
            poll_until([first], lambda: len(first.values) == 4)
            second = stack.enter_context(Member(broker.kafka, new))
            poll_until([first, second], lambda: len(first.owned) == len(second.owned) == 1)
            send(broker, 4, 8)
            poll_until([first, second], lambda: (len(first.values), len(second.values)) == (6, 2))
        poll_until([second], lambda: len(second.owned) == 2)
        send(broker, 8, 12)
        poll_until([second], lambda: len(second.values) >= 6)
    assert sorted(first.values + second.values) == VALUES[:12]


@BOTH_PROTOCOLS
def test_a_static_member_returns_to_its_partition(broker, settings):
    def member(name):
        return Member(broker.kafka, settings | {"group.instance.id": name})

    with member("stays") as stays:
        with member("goes") as goes:
            poll_until([stays, goes], lambda: len(stays.owned) == len(goes.owned) == 1)
            had, stays.revoked = set(goes.owned), []
        with member("goes") as back:
            poll_until([stays, back], lambda: back.owned)
            assert (back.owned, stays.revoked) == (had, [])


@BOTH_PROTOCOLS
def test_native_tools_show_a_kafka_group_and_a_native_consumer_continues_it(broker, settings):
    send(broker, 0, 4)
    with Admin(broker.address) as admin:
        with Member(broker.kafka, settings | {"client.id": "me"}) as member:
            poll_until([member], lambda: len(member.values) == 4)
            send(broker, 4, 6)
            until(lambda: admin.describe_group("g").lag == 2)
            found = admin.describe_group("g")
            assert (found.state, found.health) == ("stable", "ok")
            assert [(row.client_id, len(row.partitions)) for row in found.members] == [("me", 2)]
            assert [(row.group_id, row.members) for row in admin.list_groups()] == [("g", 1)]
            with pytest.raises(GroupNotEmpty, match="Kafka clients would commit over"):
                admin.reset_group("g", "t", "earliest", force=True)
            with (
                pytest.raises(GroupTaken, match="Kafka clients"),
                Consumer("t", group_id="g", bootstrap_servers=broker.address) as refused,
            ):
                refused.poll(WAIT_TIMEOUT_S)
        until(lambda: not admin.describe_group("g").members)
    with Consumer("t", group_id="g", bootstrap_servers=broker.address) as native:
        records = []
        until(lambda: records.extend(native.poll(0.1)) or len(records) >= 2)
        assert sorted(record.value for record in records) == VALUES[4:6]
        native.commit(records)
        client = AdminClient({"bootstrap.servers": broker.kafka})
        (seen,) = result(client.describe_consumer_groups(["g"])).members
        assert len(seen.assignment.topic_partitions) == 2
    send(broker, 6, 8)
    with Member(broker.kafka, settings) as member:
        poll_until([member], lambda: len(member.values) >= 2)
        assert sorted(member.values) == VALUES[6:8]


@pytest.mark.parametrize(
    ("settings", "kind", "assignor"),
    [(CLASSIC, "CLASSIC", "range"), (KIP_848, "CONSUMER", "uniform")],
    ids=["classic", "kip848"],
)
def test_kafka_admin_lists_describes_resets_and_deletes(broker, settings, kind, assignor):
    client, group = AdminClient({"bootstrap.servers": broker.kafka}), "any text: /ü"

    def listed(**filters):
        found = client.list_consumer_groups(**filters).result(WAIT_TIMEOUT_S)
        return [(row.group_id, row.type.name) for row in found.valid]

    def reset():
        rows = [ck.ConsumerGroupTopicPartitions(group, [ck.TopicPartition("t", 0, 1)])]
        return result(client.alter_consumer_group_offsets(rows)).topic_partitions[0].error

    send(broker, 0, 4)
    with Member(broker.kafka, settings | {"client.id": "me"}, group) as member:
        poll_until([member], lambda: len(member.values) == 4)
        assert listed() == [(group, kind)]
        assert listed(states={ck.ConsumerGroupState.EMPTY}) == []
        found = result(client.describe_consumer_groups([group]))
        assert (found.state.name, found.partition_assignor) == ("STABLE", assignor)
        (row,) = found.members
        assert (row.client_id, row.host) == ("me", "127.0.0.1")
        assert len(row.assignment.topic_partitions) == 2
        assert error_of(client.delete_consumer_groups([group])).name() == "NON_EMPTY_GROUP"
        assert reset().name() == "UNKNOWN_MEMBER_ID"
    until(lambda: result(client.describe_consumer_groups([group])).state.name == "EMPTY")
    assert reset() is None
    with Admin(broker.address) as admin:
        assert [row.committed for row in admin.describe_group(group).partitions] == [1, 2]
    result(client.delete_consumer_groups([group]))
    assert listed() == []
    assert error_of(client.delete_consumer_groups([group])).name() == "GROUP_ID_NOT_FOUND"


def test_kafka_python_commits_without_joining_and_then_joins(broker):
    def consumer(*topics):
        settings = {"bootstrap_servers": broker.kafka, "enable_auto_commit": False}
        return contextlib.closing(kafka.KafkaConsumer(*topics, group_id="g", **settings))

    send(broker, 0, 8)
    partition = kafka.TopicPartition("t", 0)
    with consumer() as alone:
        alone.assign([partition])
        alone.commit({partition: kafka.OffsetAndMetadata(3, "note", -1)})
    with consumer("t") as member:
        (record,) = member.poll(WAIT_TIMEOUT_S * 1000)[partition]
        assert record.offset == 3
        assert member.committed(partition, metadata=True).metadata == "note"
