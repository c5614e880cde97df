"""A dead-letter topic follows the ACLs of its source topic and its group, whatever happens."""

import pytest

from ringlog.client import DeadLetterTopicTaken, NotAuthorized, UnknownGroup
from ringlog.client.admin.dead_letter_topic import redrive_group_of
from tests.compat.earlier_states import DELETED_SOURCE
from tests.features.security.test_acls import consumer, dead_letter, produce
from tests.fixtures.archives import unpack
from tests.fixtures.clients import read
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import until


@pytest.fixture
def broker(tmp_path):
    with SecuredBroker(tmp_path) as running:
        yield running


@pytest.fixture
def admin(broker):
    with broker.admin() as client:
        for name in ("orders", "orders-secret"):
            client.create_topic(name)
        yield client


def assert_refused(broker, key, topic, cause):
    with broker.admin(key) as own:
        assert topic not in own.list_topics()
    with (
        pytest.raises(NotAuthorized, match=cause),
        consumer(broker, key, topic, auto_offset_reset="earliest") as reader,
    ):
        reader.poll(30)


def test_deleting_a_denied_topic_does_not_open_its_dead_letters(broker, admin):
    key = broker.add_user("billing", "read,write", topic="orders*", group="billing")
    admin.deny("billing", "all", topic="orders-secret")
    dead_letter(broker, broker.admin_key, "orders-secret", "billing")
    for change in (admin.describe_topic, admin.delete_topic, admin.create_topic):
        change("orders-secret")
        assert_refused(broker, key, "orders-secret.billing.dlq", "topic 'orders-secret'")


def test_dead_letters_can_be_redriven_after_their_topic_is_recreated(broker, admin):
    key = broker.add_user("billing", "read,write", topic="orders", group=["billing", "audit"])
    for group in ("billing", "audit"):
        dead_letter(broker, key, "orders", group)
    admin.delete_topic("orders")
    admin.create_topic("orders")
    with broker.admin(key) as own:
        for group in ("billing", "audit"):
            assert own.redrive("orders", group).redriven == 1


def test_another_topic_cannot_take_over_the_dead_letters_of_a_deleted_one(broker, admin):
    broker.add_user("billing")
    settings = {"group_id": "billing", "dead_letter_topic": "failed"}
    with consumer(broker, broker.admin_key, "orders-secret", **settings) as reader:
        until(lambda: reader.poll(0.05) or admin.list_groups())
        admin.create_dead_letter_topic("orders-secret", "billing")
    admin.delete_topic("orders-secret")
    with pytest.raises(DeadLetterTopicTaken):
        admin.create_dead_letter_topic("orders", "billing")
    admin.create_topic("orders-secret")
    assert admin.create_dead_letter_topic("orders-secret", "billing") == "failed"


def test_dead_letters_of_an_unknown_source_are_for_administrators(tmp_path):
    unpack(DELETED_SOURCE, tmp_path)
    with SecuredBroker(tmp_path) as broker, broker.admin() as admin:
        key = broker.add_user("billing", topic="*", group="*")
        assert_refused(broker, key, "orders.billing.dlq", "alter the cluster")
        assert admin.count_dead_letters("orders", "billing") == 1
        admin.create_topic("orders")
        admin.create_dead_letter_topic("orders", "billing")
        with broker.admin(key) as own:
            assert own.count_dead_letters("orders", "billing") == 1


def test_deny_on_a_group_covers_its_redrive_group(broker, admin):
    key = broker.add_user("ops", topic="*", group="*")
    admin.deny("ops", "all", group="billing")
    dead_letter(broker, broker.admin_key, "orders", "billing")
    admin.redrive("orders", "billing")
    with broker.admin(key) as own:
        assert own.list_groups() == []
        with pytest.raises(NotAuthorized, match="delete group 'billing': a rule denies it"):
            own.delete_group("billing.redrive")


@pytest.mark.parametrize("length", [241, 242, 249])
@pytest.mark.parametrize("is_prefix", [False, True])
def test_rules_cover_the_redrive_group_of_a_long_id(broker, admin, length, is_prefix):
    group = "g" * length
    key = broker.add_user("ops", group=group)
    dead_letter(broker, broker.admin_key, "orders", "billing")  # creates the coordinators
    with broker.admin(key) as own:
        with pytest.raises(UnknownGroup):
            own.describe_group(redrive_group_of(group))
        with pytest.raises(NotAuthorized):
            own.describe_group(redrive_group_of(group[:-1] + "h"))
        admin.allow("ops", "all", group="*")
        admin.deny("ops", "all", group=group[:-1] + "*" if is_prefix else group)
        with pytest.raises(NotAuthorized, match="a rule denies it"):
            own.describe_group(redrive_group_of(group))


def test_consumer_with_its_own_dead_letter_topic_can_restart(broker, admin):
    key = broker.add_user("billing", "read,write", topic="orders", group="billing")
    admin.allow("billing", "create", topic="failed")
    settings = {"group_id": "billing", "dead_letter_topic": "failed"}
    for count in (1, 2):
        produce(broker, "orders")
        with consumer(broker, key, "orders", **settings) as reader:
            reader.reject(read(reader, 1)[0])
            until(
                lambda count=count: (
                    reader.poll(0.05) or admin.count_dead_letters("orders", "billing") == count
                )
            )
    assert admin.count_dead_letters("failed", "billing") == 2


@pytest.mark.parametrize("pattern", ["orders.eu", "orders*"])
def test_monitor_can_subscribe_before_the_first_dead_letter(broker, admin, pattern):
    admin.create_topic("orders.eu")
    key = broker.add_user("monitor", "read", topic=pattern, group="billing")
    produce(broker, "orders.eu")
    with consumer(broker, key, "orders.eu", group_id="billing") as reader:
        (record,) = read(reader, 1)
        with consumer(broker, key, "orders.eu.billing.dlq") as monitor:
            assert monitor.poll(0.05) == []
            reader.reject(record)
            reader.poll(0.05)
            assert [letter.value for letter in read(monitor, 1)] == [b"value"]
