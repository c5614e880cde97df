"""Who may use a transactional id."""

import pytest

from ringlog.client import BatchProducer
from ringlog.client.errors import InvalidRequest, NotAuthorized
from tests.features.transactions.raw import RawProducer
from tests.fixtures.secured import SecuredBroker


@pytest.fixture
def broker(tmp_path):
    with SecuredBroker(tmp_path) as running:
        with running.admin() as admin:
            admin.create_topic("t")
        yield running


@pytest.fixture
def admin(broker):
    with broker.admin() as client:
        yield client


def commit(broker, key, name="pay-1"):
    with (
        BatchProducer(broker.address, credentials=key, transactional_id=name) as producer,
        producer.transaction() as tx,
    ):
        tx.send("t", b"x")


def test_a_user_who_may_write_nothing_cannot_fence_or_abort(broker, admin):
    reader = broker.add_user("reader", "read", topic="*", group="*")
    denied = broker.add_user("denied", "read,write", topic="t*", group="*")
    admin.deny("denied", "write", topic="*")
    with broker.client_as(broker.admin_key) as client:
        payroll = RawProducer(client, "pay-1")
        payroll.send(b"x")
        for key in (reader, denied):
            with pytest.raises(NotAuthorized, match="transactional-id 'pay-1'"):
                commit(broker, key)
            with broker.admin(key) as other, pytest.raises(NotAuthorized):
                other.abort_transaction("pay-1")
        assert payroll.end(True)


def test_the_right_on_the_group_counts_until_the_id_has_a_rule(broker, admin):
    old = broker.add_user("old", "read,write", topic="t", group="*")
    commit(broker, old)
    with pytest.raises(InvalidRequest):
        admin.allow("old", "read", transactional_id="pay-1")
    broker.add_user("ops", transactional_id="*")
    commit(broker, old)

    commit(broker, broker.add_user("new", "read,write", topic="t", transactional_id="pay-*"))
    with pytest.raises(NotAuthorized):
        commit(broker, old)
    commit(broker, old, "other")
    admin.deny("old", "write", transactional_id="other")
    with pytest.raises(NotAuthorized, match="a rule denies it"):
        commit(broker, old, "other")


def test_a_refusal_names_the_command_that_allows_it(broker):
    key = broker.add_user("app", "write", topic="t")
    with pytest.raises(NotAuthorized) as refused:
        commit(broker, key)
    broker.follow_hint(refused.value.hint)
    commit(broker, key)


def test_idempotent_write_does_not_reveal_the_cluster(broker):
    key = broker.add_user("app", "idempotent-write", cluster=True)
    with broker.admin(key) as admin, pytest.raises(NotAuthorized):
        admin.cluster_status()
