"""Kafka logins and ACLs on brokers that share their users through ZooKeeper."""

import contextlib
import json
import shutil

import pytest

from ringlog.broker.kafka.errors import Code
from ringlog.broker.kafka.messages import admin, core
from tests.features.kafka.clients import VALUES, produce
from tests.features.kafka.members import KIP_848, Member, poll_until
from tests.features.kafka.secured import SecuredKafkaBroker, log_in
from tests.fixtures.certificates import kafka_tls
from tests.fixtures.waiting import until
from tests.fixtures.zookeeper import login_beside, zookeeper_client

pytestmark = pytest.mark.cluster


def login_code(broker, user):
    with broker.wire() as wire:
        return log_in(wire, user).error_code


def create(wire, name):
    request = admin.CreateTopicsRequest([admin.CreatableTopic(name, 2, 1)])
    return wire.ask(request, admin.CreateTopicsResponse).topics[0].error_code


def test_a_broker_that_is_not_the_controller_applies_the_users_rights(tmp_path, zookeeper, caplog):
    settings = {"zookeeper": zookeeper.hosts, **kafka_tls(tmp_path)}
    with contextlib.ExitStack() as stack:
        first = stack.enter_context(SecuredKafkaBroker(tmp_path / "1", broker_id=1, **settings))
        first.add_kafka_user("billing", "read,write,create", topic="t", group="g")
        shutil.copytree(first.keys, tmp_path / "2" / "keys")
        other = stack.enter_context(SecuredKafkaBroker(tmp_path / "2", broker_id=2, **settings))
        until(lambda: login_code(other, "billing") == Code.NONE, "the password")
        wire = stack.enter_context(other.wire_as("billing"))
        assert wire.ask(core.MetadataRequest([]), core.MetadataResponse).controller_id == 1

        # The controller gets these requests under the forwarding broker's own key.
        assert create(wire, "t") == Code.NONE
        deletion = admin.DeleteTopicsRequest([admin.DeleteTopicState("t")])
        (row,) = wire.ask(deletion, admin.DeleteTopicsResponse).responses
        assert row.error_code == Code.TOPIC_AUTHORIZATION_FAILED
        entries = [json.loads(r.message) for r in caplog.records if r.name == "ringlog.audit"]
        actions = [one for one in entries if one["event"] == "action" and one["user"] == "billing"]
        assert [(one["action"], one["outcome"] == "ok") for one in actions] == [
            ("create_topic", True),
            ("delete_topic", False),
        ]

        client = other.librdkafka("billing")
        produce(other.kafka, [{"value": VALUES[n], "partition": n} for n in (0, 1)], **client)
        with Member(other.kafka, client | KIP_848) as member:
            poll_until([member], lambda: sorted(member.values) == sorted(VALUES[:2]))
        with first.admin() as operator:
            operator.remove_user("billing")
        assert wire.is_closed_by_broker()


def test_nobody_logs_in_while_the_acls_cannot_be_read(tmp_path, zookeeper):
    settings = {"zookeeper": zookeeper.hosts, "broker_id": 1, **kafka_tls(tmp_path)}
    with SecuredKafkaBroker(tmp_path, **settings) as broker:
        broker.add_kafka_user("billing", topic="t")
    with zookeeper_client(zookeeper.hosts, **login_beside(broker.broker_key)) as znodes:
        good, _ = znodes.get("/ringlog/access")
        znodes.set("/ringlog/access", good[:-5])
        (tmp_path / "data" / "cluster.json").unlink()
        with SecuredKafkaBroker(tmp_path, **settings) as broker:
            assert login_code(broker, "billing") == Code.SASL_AUTHENTICATION_FAILED
            with broker.wire() as wire:
                wire.send(core.MetadataRequest(None), 12)
                assert wire.is_closed_by_broker()
            znodes.set("/ringlog/access", good)
            until(lambda: login_code(broker, "billing") == Code.NONE, "the repaired ACLs")
