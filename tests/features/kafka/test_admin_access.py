"""ACLs, passwords and quotas through the admin clients of confluent-kafka."""

import confluent_kafka as ck
import pytest
from confluent_kafka import admin as cka

from ringlog.broker.kafka.errors import Code
from ringlog.broker.kafka.messages import access
from tests.features.kafka.clients import error_of, produce, result
from tests.features.kafka.secured import PASSWORD, SecuredKafkaBroker, log_in
from tests.fixtures.certificates import kafka_tls
from tests.fixtures.waiting import WAIT_TIMEOUT_S

SHA_256, SHA_512 = cka.ScramMechanism.SCRAM_SHA_256, cka.ScramMechanism.SCRAM_SHA_512


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    folder = tmp_path_factory.mktemp("secured")
    with SecuredKafkaBroker(folder, **kafka_tls(folder)) as running:
        running.add_kafka_user("root", cluster=True)
        running.create_topic("orders")
        yield running


@pytest.fixture(scope="module")
def admin(secured):
    settings = {"bootstrap.servers": secured.kafka, **secured.librdkafka("root")}
    with cka.AdminClient(settings) as client:
        yield client


@pytest.fixture(scope="module")
def operator(secured):
    with secured.admin() as client:
        yield client


@pytest.fixture(autouse=True)
def without_ann(operator):
    if "ann" in [user.name for user in operator.list_users()]:
        operator.remove_user("ann")


def acl(operation="READ", kind=cka.AclBinding, **changes):
    fields = {
        "restype": "TOPIC",
        "name": "orders",
        "resource_pattern_type": "LITERAL",
        "principal": "User:ann",
        "host": "*",
        "permission_type": "ALLOW",
    }
    return kind(operation=operation, **fields | changes)


def anything(**changes):
    fields = dict.fromkeys(["restype", "resource_pattern_type", "permission_type"], "ANY")
    fields |= {"operation": "ANY", "name": None, "host": None}
    return acl(kind=cka.AclBindingFilter, **fields | changes)


def create(admin, *bindings):
    """Return the error of each binding, or None."""
    futures = admin.create_acls(list(bindings))
    return [futures[one].exception(WAIT_TIMEOUT_S) for one in bindings]


def rules(operator):
    found = operator.list_acls()
    return {(a.effect, a.resource, a.pattern, a.operation) for a in found if a.user == "ann"}


def test_acls_become_rules_and_read_back_unchanged(admin, operator):
    everything = [
        acl(),
        acl("ALTER", name="*"),
        acl("ALTER_CONFIGS", name="*"),
        acl("WRITE", name="ord", resource_pattern_type="PREFIXED", permission_type="DENY"),
        acl("ALTER_CONFIGS", restype="GROUP", name="g"),
        acl("DESCRIBE", restype="BROKER", name="kafka-cluster"),
    ]
    assert not any(create(admin, *everything))
    assert rules(operator) == {
        ("allow", "topic", "orders", "read"),
        ("allow", "topic", "*", "alter"),
        ("deny", "topic", "ord*", "write"),
        ("allow", "group", "g", "alter"),
        ("allow", "cluster", "", "describe"),
    }

    def described(**changes):
        return set(admin.describe_acls(anything(**changes)).result(WAIT_TIMEOUT_S))

    assert described() == set(everything)
    assert described(name="orders") == set(everything[:1])
    on_orders = {"restype": "TOPIC", "name": "orders", "resource_pattern_type": "MATCH"}
    assert described(**on_orders) == set(everything[:4])
    assert set(result(admin.delete_acls([anything(**on_orders)]))) == set(everything[:4])
    assert described() == set(everything[4:])


@pytest.mark.parametrize(
    "changes",
    [
        {"host": "127.0.0.1"},
        {"principal": "User:*"},
        {"principal": "Group:ann"},
        {"principal": "User:admin"},
        {"name": "orders*"},
        {"name": "*", "resource_pattern_type": "PREFIXED"},
        {"operation": "ALTER"},
        {"operation": "ALTER_CONFIGS"},
        {"operation": "CREATE", "restype": "BROKER", "name": "kafka-cluster"},
        {"operation": "ALTER", "restype": "BROKER", "name": "another-cluster"},
        {"restype": "TRANSACTIONAL_ID"},
    ],
    ids=str,
)
def test_an_acl_that_cannot_be_expressed_changes_nothing(admin, operator, changes):
    before = operator.list_users(), operator.list_acls()
    (error,) = create(admin, acl(**changes))
    assert error.args[0].code() == Code.INVALID_REQUEST
    assert all(create(admin, acl("ALL"), acl(**changes, permission_type="DENY")))
    assert (operator.list_users(), operator.list_acls()) == before


def test_the_usual_acls_of_a_producer_read_back_unchanged(admin, operator):
    usual = [
        acl("DESCRIBE_CONFIGS"),
        acl("WRITE", restype="TRANSACTIONAL_ID", name="app-", resource_pattern_type="PREFIXED"),
        acl("DESCRIBE", restype="TRANSACTIONAL_ID", name="host:80"),
        acl("IDEMPOTENT_WRITE", restype="BROKER", name="kafka-cluster"),
    ]
    assert not any(create(admin, *usual))
    assert all(create(admin, acl("DESCRIBE_CONFIGS", permission_type="DENY")))
    assert set(admin.describe_acls(anything()).result(WAIT_TIMEOUT_S)) == set(usual)
    assert set(result(admin.delete_acls([anything()]))) == set(usual)
    assert not rules(operator)


def test_a_deletion_removes_no_more_than_it_names(admin, operator):
    assert not any(create(admin, acl(), acl("ALTER"), acl("ALTER_CONFIGS")))
    before = rules(operator)
    for narrower in ({"host": "127.0.0.1"}, {"name": "ord"}, {"operation": "DESCRIBE"}):
        assert result(admin.delete_acls([anything(**narrower)])) == []
    assert "name both" in error_of(admin.delete_acls([anything(operation="ALTER")])).str()
    assert rules(operator) == before


def test_acls_are_refused_without_logins(broker):
    with cka.AdminClient({"bootstrap.servers": broker.kafka}) as client:
        (error,) = create(client, acl())
    assert error.args[0].code() == Code.SECURITY_DISABLED


def test_a_new_user_logs_in_and_sees_its_rights(secured, admin):
    def upsert(mechanism, password, iterations=4096):
        info = cka.ScramCredentialInfo(mechanism, iterations)
        change = cka.UserScramCredentialUpsertion("ann", info, password.encode())
        return admin.alter_user_scram_credentials([change])

    def delete(mechanism):
        change = cka.UserScramCredentialDeletion("ann", mechanism)
        return admin.alter_user_scram_credentials([change])

    assert error_of(upsert(SHA_256, PASSWORD, 100)).code() == Code.UNACCEPTABLE_CREDENTIAL
    result(upsert(SHA_256, PASSWORD))
    result(upsert(SHA_512, "another password", 5000))
    found = result(admin.describe_user_scram_credentials(["ann"])).scram_credential_infos
    assert {one.mechanism: one.iterations for one in found} == {SHA_256: 4096, SHA_512: 5000}
    assert not any(create(admin, acl("WRITE")))
    settings = secured.librdkafka("ann", "SCRAM-SHA-512", "another password")
    produce(secured.kafka, [{"value": b"x"}], "orders", **settings)
    asked = ck.TopicCollection(["orders"])
    with cka.AdminClient({"bootstrap.servers": secured.kafka, **settings}) as ann:
        topic = result(ann.describe_topics(asked, include_authorized_operations=True))
    rights = {one.name for one in topic.authorized_operations}
    assert rights == {"WRITE", "DESCRIBE", "DESCRIBE_CONFIGS"}

    with secured.wire_as("ann") as wire:
        result(delete(SHA_256))
        assert wire.is_closed_by_broker()
    with secured.wire() as wire:
        assert log_in(wire, "ann").error_code == Code.SASL_AUTHENTICATION_FAILED
    assert error_of(delete(SHA_256)).code() == Code.RESOURCE_NOT_FOUND


def test_quotas_are_changed_one_at_a_time(secured, operator):
    def alter(key, value, entity=("user", "ann"), *, dry_run=False):
        names = [access.AlterClientQuotasRequestEntityData(*entity)]
        ops = [access.OpData(key, value or 0.0, value is None)]
        request = access.AlterClientQuotasRequest(
            [access.AlterClientQuotasRequestEntryData(names, ops)], dry_run
        )
        return wire.ask(request, access.AlterClientQuotasResponse).entries[0].error_code

    def described(*component):
        request = access.DescribeClientQuotasRequest([access.ComponentData(*component)])
        entries = wire.ask(request, access.DescribeClientQuotasResponse).entries
        return {one.key: one.value for entry in entries for one in entry.values}

    with secured.wire_as("root") as wire:
        assert alter("producer_byte_rate", 1e6) == alter("consumer_byte_rate", 2e6) == 0
        assert alter("producer_byte_rate", None) == 0
        assert alter("producer_byte_rate", 3e6, dry_run=True) == 0
        for refused in (
            ("request_percentage", 50.0),
            ("producer_byte_rate", float("nan")),
            ("producer_byte_rate", 0.5),
            ("producer_byte_rate", 1e6, ("user", None)),
            ("producer_byte_rate", 1e6, ("client-id", "ann")),
        ):
            assert alter(*refused) == Code.INVALID_REQUEST
        assert described("user", 0, "ann") == described("user", 2) == {"consumer_byte_rate": 2e6}
        assert described("user", 1) == described("client-id", 2) == {}
    (ann,) = [user for user in operator.list_users() if user.name == "ann"]
    assert tuple(ann.quota) == (0, 2_000_000, 0)
