"""Every kind of owned topic against every topic operation, through both protocols."""

import re
import time
from contextlib import contextmanager

import confluent_kafka as ck
import pytest
from confluent_kafka import admin as cka

from ringlog.broker.kafka.errors import Code
from ringlog.broker.kafka.messages import admin as messages
from ringlog.broker.kafka.messages import core
from ringlog.client import Admin, BatchProducer, Consumer, RinglogError
from ringlog.client.errors import NotAuthorized
from ringlog.client.protocol.messages import ApiKey, MetadataRequest, MetadataResponse
from ringlog.schemas import SchemaRegistry
from ringlog.storage.records.codec import encode_batch
from tests.features.backup.conftest import Site, contents
from tests.features.kafka.clients import consumer_of, result
from tests.features.kafka.secured import SecuredKafkaBroker
from tests.features.kafka.wire import KafkaBroker
from tests.features.owned_topics.kinds import (
    ALL,
    CHUNKS,
    DEAD_LETTERS,
    NEVER_DUE,
    OF_T,
    SCHEDULED,
    SCHEMAS,
    create_all,
)
from tests.fixtures.certificates import kafka_tls
from tests.fixtures.mirror import Pair
from tests.fixtures.schema_registry import record, registry_for
from tests.fixtures.waiting import until

USES = ("describe", "read", "write")
CHANGES = ("alter", "grow", "truncate", "delete")


@contextmanager
def native(broker, user):
    options = {"bootstrap_servers": broker.address, "credentials": broker.keys / f"{user}.key"}
    with (
        Admin(**options) as admin,
        BatchProducer(**options) as producer,
        Consumer(**options) as consumer,
    ):
        yield {
            "list": admin.list_topics,
            "create": admin.create_topic,
            "describe": admin.describe_topic,
            "read": lambda name: list(consumer.replay(name)),
            "write": lambda name: producer.send(name, b"v", b"id", NEVER_DUE).result(),
            "alter": lambda name: admin.alter_topic(name, {"segment.ms": 60_000}),
            "grow": lambda name: admin.add_partitions(name, 2),
            "truncate": lambda name: admin.delete_records(name, 0, 1),
            "delete": admin.delete_topic,
        }


@contextmanager
def kafka(broker, user):
    def check(row):
        if row.error_code:
            raise ck.KafkaException(ck.KafkaError(row.error_code))

    def settings(name, *changes):
        return [cka.ConfigResource("topic", name, incremental_configs=list(changes))]

    def listed():
        return [
            one.name for one in wire.ask(core.MetadataRequest(None), core.MetadataResponse).topics
        ]

    change = cka.ConfigEntry("segment.ms", "60000", incremental_operation=cka.AlterConfigOpType.SET)
    batch = bytes(
        encode_batch(
            [b"v"],
            keys=[b"id"],
            headers=[list(NEVER_DUE.items())],
            timestamps=int(time.time() * 1000),
        )
    )
    login = {"bootstrap.servers": broker.kafka, **broker.librdkafka(user)}
    with cka.AdminClient(login) as admin, broker.wire_as(user) as wire:
        yield {
            "list": listed,
            "create": lambda name: result(admin.create_topics([cka.NewTopic(name, 1)])),
            "describe": lambda name: result(admin.describe_topics(ck.TopicCollection([name]))),
            "read": lambda name: check(wire.fetch(topic=name)),
            "write": lambda name: check(wire.produce(batch, topic=name)),
            "alter": lambda name: result(admin.incremental_alter_configs(settings(name, change))),
            "grow": lambda name: result(admin.create_partitions([cka.NewPartitions(name, 2)])),
            "truncate": lambda name: check(truncate(wire, name)),
            "delete": lambda name: result(admin.delete_topics([name])),
        }


def truncate(wire, name):
    topic = messages.DeleteRecordsTopic(name, [messages.DeleteRecordsPartition(0, 1)])
    request = messages.DeleteRecordsRequest([topic], 30_000)
    return wire.ask(request, messages.DeleteRecordsResponse).topics[0].partitions[0]


def outcome(call, name):
    try:
        call(name)
    except RinglogError as error:
        return "denied" if isinstance(error, NotAuthorized) else "refused"
    except ck.KafkaException as error:
        return "denied" if error.args[0].code() == Code.TOPIC_AUTHORIZATION_FAILED else "refused"
    return "done"


@pytest.fixture
def secured(tmp_path):
    with SecuredKafkaBroker(tmp_path, **kafka_tls(tmp_path)) as broker:
        create_all(broker.address, credentials=broker.admin_key)
        yield broker


@pytest.mark.parametrize("protocol", [native, kafka])
@pytest.mark.parametrize(
    ("allowed", "denied", "may_use", "may_change"),
    [
        ({"topic": "t", "group": "g"}, None, OF_T, OF_T),
        ({"topic": "t"}, None, OF_T - {DEAD_LETTERS}, OF_T - {DEAD_LETTERS}),
        ({"topic": "t.*", "group": "g"}, None, CHUNKS, CHUNKS),
        ({"topic": "*", "group": "*"}, None, ALL, OF_T),
        ({"topic": "*", "group": "*"}, "wages", OF_T, OF_T),
        ({"topic": "*", "group": "*"}, "t.*", set(), set()),
        ({"topic": "*", "group": "*", "cluster": True}, "wages", ALL, ALL),
        ({"topic": SCHEMAS}, "wages", {SCHEMAS}, {SCHEMAS}),
        ({"topic": f"{SCHEMAS}*"}, "wages", {SCHEMAS}, set()),
    ],
)
def test_each_operation_follows_the_acls_of_the_kind(
    secured, protocol, allowed, denied, may_use, may_change
):
    secured.add_kafka_user("user")
    with secured.admin() as admin, protocol(secured, "user") as calls:
        for resource, pattern in allowed.items():
            admin.allow("user", "all", **{resource: pattern})
        if denied:
            admin.deny("user", "all", topic=denied)
        unlisted = {SCHEDULED} if protocol is kafka else set()
        assert set(calls["list"]()) - {"t"} == may_use - unlisted
        # A companion has one partition, and Kafka deletes no records of a compacted topic.
        impossible = {"grow", "truncate"} if protocol is kafka else {"grow"}
        for operation in (*USES, *CHANGES):
            permitted = may_use if operation in USES else may_change
            expected = {name: "done" if name in permitted else "denied" for name in ALL}
            if operation in impossible and SCHEDULED in permitted:
                expected[SCHEDULED] = "refused"
            assert {name: outcome(calls[operation], name) for name in ALL} == expected, operation
        assert set(admin.list_topics()) == {"t"} | ALL - may_change


@pytest.mark.parametrize("protocol", [native, kafka])
def test_a_denied_owner_hides_every_kind(secured, protocol):
    secured.add_kafka_user("user", topic="*", group="*")
    with secured.admin() as admin, protocol(secured, "user") as calls:
        admin.deny("user", "all", topic="t")
        assert {outcome(calls["read"], name) for name in ALL} == {"denied"}


@pytest.mark.parametrize("protocol", [native, kafka])
def test_only_the_companion_is_deleted_with_its_owner_and_reserved(secured, protocol):
    secured.add_kafka_user("user", topic="*", group="*")
    with secured.admin() as admin, protocol(secured, "user") as calls:
        calls["delete"]("t")
        assert set(admin.list_topics()) == ALL - {SCHEDULED}
        for name in ALL - {SCHEDULED}:
            admin.delete_topic(name)
        assert {name for name in ALL if outcome(calls["create"], name) != "done"} == {SCHEDULED}


@pytest.mark.parametrize("pattern", ["*", "_*"])
def test_a_registry_can_have_its_rights_from_a_wildcard(tmp_path, pattern):
    with SecuredKafkaBroker(tmp_path) as broker:
        key = broker.add_user("registry", "create,read,write", topic=pattern)
        with registry_for(broker.address, credentials=key) as url:
            registry = SchemaRegistry(url, credentials=broker.admin_key)
            assert registry.register("wages-value", record()) == 1
        broker.add_user("reader", "read", topic=pattern)
        with native(broker, "reader") as calls:
            assert outcome(calls["read"], SCHEMAS) == ("done" if pattern == "*" else "denied")
        broker.add_user("writer", "write", topic=pattern)
        with native(broker, "writer") as calls:
            assert outcome(calls["write"], SCHEMAS) == "denied"


@pytest.mark.parametrize("group_protocol", ["classic", "consumer"])
@pytest.mark.parametrize(
    ("topic", "expected"), [("^.*", {"t"} | ALL - {SCHEDULED}), (SCHEDULED, {SCHEDULED})]
)
def test_kafka_consumers_get_scheduled_records_only_by_name(
    tmp_path, group_protocol, topic, expected
):
    def assigned():
        consumer.poll(0.1)
        return {one.topic for one in consumer.assignment()}

    with KafkaBroker(tmp_path) as broker:
        create_all(broker.address)
        with consumer_of(broker.kafka, **{"group.protocol": group_protocol}) as consumer:
            consumer.subscribe([topic])
            assert until(assigned) == expected


def test_native_patterns_skip_dead_letters_and_scheduled_records(broker):
    create_all(broker.address)
    with Consumer(re.compile(".*"), bootstrap_servers=broker.address) as consumer:
        assert {one.topic for one in until(lambda: consumer.assignment)} == {"t", SCHEMAS, *CHUNKS}
    with broker.client() as client:  # a consumer of 0.2.0 matches its pattern against these
        listed = client.call(ApiKey.METADATA, MetadataRequest(), MetadataResponse)[0].topics
    assert {one.name for one in listed} == {"t"} | ALL - {SCHEDULED}


def test_a_mirror_copies_owned_topics_with_their_owner(tmp_path):
    with Pair(tmp_path) as pair:
        create_all(pair.first.address)
        pair.copy("t", *ALL, topics="t")
        assert set(pair.second.admin.list_topics()) == {"t", *ALL}
        for name in ALL:
            assert pair.second.records(name) == pair.first.records(name)


def test_a_restore_brings_owned_topics_with_their_owner(tmp_path, capfd):
    site = Site(tmp_path, capfd)
    with site.source() as source, site.target() as target, Admin(target.address) as admin:
        create_all(source.address)
        site.now(source)
        site.restore(target, "--topics", "t")
        assert set(admin.list_topics()) == {"t", *ALL}
        for name in ALL:
            assert contents(target, name) == contents(source, name)
        site.restore(target, "--suffix", ".old")
        with Consumer(re.compile(r".*\.old"), bootstrap_servers=target.address) as consumer:
            assert f"{SCHEDULED}.old" in admin.list_topics()
            assert f"{SCHEDULED}.old" not in {
                one.topic for one in until(lambda: consumer.assignment)
            }
