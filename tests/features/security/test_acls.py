"""What ACLs mean for producers, consumers, listings and dead letters."""

import msgspec
import pytest

from ringlog.client import (
    BatchProducer,
    Consumer,
    InvalidRequest,
    NotAuthorized,
    UnknownAcl,
    UnknownTopic,
    UnknownUser,
    UserExists,
)
from ringlog.client.errors import ErrorCode
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.access import ScramVerifier
from ringlog.storage.records.codec import encode_batch
from tests.fixtures.clients import read
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import until
from tests.fixtures.wire_client import records_in


@pytest.fixture
def broker(tmp_path):
    with SecuredBroker(tmp_path) as running:
        with running.admin() as admin:
            for name in ("orders", "orders.eu", "wages"):
                admin.create_topic(name)
        yield running


@pytest.fixture
def admin(broker):
    with broker.admin() as client:
        yield client


def produce(broker, topic, value=b"value", key=None):
    with BatchProducer(broker.address, credentials=key or broker.admin_key, linger_ms=0) as one:
        return one.send(topic, value).result()


def consumer(broker, key, topic, **settings):
    return Consumer(topic, bootstrap_servers=broker.address, credentials=key, **settings)


def dead_letter(broker, key, topic, group):
    produce(broker, topic)
    with consumer(broker, key, topic, group_id=group) as reader, broker.admin() as admin:
        reader.reject(read(reader, 1)[0])

        def is_stored():
            reader.poll(0.05)  # may return further records
            return admin.list_dead_letters(topic, group)

        until(is_stored)


def batch(value):
    return encode_batch([value], timestamps=1_700_000_000_000)


def test_user_with_rights_produces_and_consumes(broker, clients):
    key = broker.add_user("billing", "read,write", topic="orders*", group="billing")
    with clients.producer(broker.address, credentials=key) as producer:
        producer.send("orders.eu", b"one")
    reader = clients.consumer(broker.address, "orders.eu", group_id="billing", credentials=key)
    with reader as opened:
        assert [record.value for record in read(opened, 1)] == [b"one"]


@pytest.mark.parametrize(
    ("rights", "cause"), [("read", "write topic 'orders'"), (None, "describe topic 'orders'")]
)
def test_producer_is_refused_and_the_suggested_command_allows_it(broker, rights, cause):
    key = (
        broker.add_user("billing", rights, topic="orders") if rights else broker.add_user("billing")
    )
    with pytest.raises(NotAuthorized, match=f"user 'billing' may not {cause}") as refused:
        produce(broker, "orders", key=key)
    assert refused.value.hint.endswith("--operations write")
    broker.follow_hint(refused.value.hint)
    assert produce(broker, "orders", key=key).offset == 0


@pytest.mark.parametrize(
    ("rights", "group", "cause"),
    [
        ({}, None, "describe topic 'orders'"),
        ({"operations": "write", "topic": "orders"}, None, "read topic 'orders'"),
        ({"topic": "orders"}, "billing", "read group 'billing'"),
        ({"group": "billing"}, "billing", "topic 'orders'"),
    ],
)
def test_consumer_without_rights_raises(broker, clients, rights, group, cause):
    key = broker.add_user("billing", **rights)
    with (
        pytest.raises(NotAuthorized, match=cause) as refused,
        clients.consumer(broker.address, "orders", credentials=key, group_id=group) as reader,
    ):
        reader.poll(30)
    assert refused.value.hint.endswith("--operations read")


def test_deny_overrides_allow_and_the_refusal_says_how_to_remove_it(broker, admin):
    key = broker.add_user("billing", topic="*")
    admin.deny("billing", "write", topic="orders.*")
    produce(broker, "orders", key=key)
    with pytest.raises(NotAuthorized, match="a rule denies it") as refused:
        produce(broker, "orders.eu", key=key)
    assert refused.value.hint.endswith(
        "ringlog acl remove billing --deny --topic 'orders.*' --operations write"
    )


def test_listings_leave_out_what_the_user_may_not_see(broker):
    key = broker.add_user("billing", "read", topic="orders*", group="billing*")
    broker.add_user("other", topic="wages")
    for topic, group in (("orders", "billing"), ("wages", "billing"), ("orders", "payroll")):
        dead_letter(broker, broker.admin_key, topic, group)
    with broker.admin(key) as own:
        assert own.whoami() == "billing"
        assert own.list_topics() == ["orders", "orders.billing.dlq", "orders.eu"]
        assert [(g.group_id, list(g.topics)) for g in own.list_groups()] == [
            ("billing", ["orders"])
        ]
        assert {row.topic for row in own.describe_group("billing").partitions} == {"orders"}
        assert [user.name for user in own.list_users()] == ["billing"]
        assert {acl.user for acl in own.list_acls()} == {"billing"}
        for name in ("wages", "missing"):  # the refusal does not reveal which one exists
            with pytest.raises(NotAuthorized):
                own.describe_topic(name)
        with pytest.raises(UnknownTopic):
            own.describe_topic("orders.us")


def test_dead_letters_follow_their_topic_and_group(broker, admin):
    key = broker.add_user("billing", "read", topic="orders", group="billing")
    with broker.admin(key) as own:
        dead_letter(broker, key, "orders", "billing")
        assert len(own.list_dead_letters("orders", "billing")) == 1
        with pytest.raises(NotAuthorized, match="write topic 'orders'"):
            own.redrive("orders", "billing")
        admin.allow("billing", "write", topic="orders")
        assert own.redrive("orders", "billing").redriven == 1
        with pytest.raises(NotAuthorized, match="needs the right to delete topic 'orders'"):
            own.purge_dead_letters("orders", "billing")
    for name, rights in (("a", {"topic": "orders*"}), ("b", {"group": "billing"})):
        with (
            broker.client_as(broker.add_user(name, **rights)) as client,
            pytest.raises(NotAuthorized),
        ):
            client.fetch("orders.billing.dlq", 0)


def test_dead_letter_topic_cannot_be_named_into_another_tenants_prefix(broker):
    key = broker.add_user("billing", topic="orders*", group="billing")
    with (
        pytest.raises(NotAuthorized, match=r"create topic 'wages\.x'"),
        consumer(broker, key, "orders", group_id="billing", dead_letter_topic="wages.x") as reader,
    ):
        reader.poll(30)


def test_wildcard_does_not_cover_internal_topics(broker):
    key = broker.add_user("billing", topic="*", group="*")
    dead_letter(broker, key, "orders", "billing")
    with broker.client_as(key) as client, pytest.raises(NotAuthorized, match="alter the cluster"):
        client.fetch("__groups", 0)


def test_topic_is_created_on_first_use_only_with_the_right_to_create_it(tmp_path):
    with SecuredBroker(tmp_path, auto_create_topics=True) as broker, broker.admin() as admin:
        key = broker.add_user("billing", "write", topic="new")
        with pytest.raises(NotAuthorized, match="create topic 'new'"):
            produce(broker, "new", key=key)
        assert admin.list_topics() == []
        admin.allow("billing", "create", topic="new")
        assert produce(broker, "new", key=key).offset == 0


def test_refused_topic_does_not_fail_the_others_in_its_request(broker):
    names = ["wages", "orders", "wages", "orders.eu"]
    refused = [name == "wages" for name in names]
    with broker.client_as(broker.add_user("billing", topic="orders*")) as client:
        body = m.ProduceRequest(-1, 30_000, [m.ProducePartition(name, b"", 0) for name in names])
        batches = [batch(name.encode()) for name in names]
        answer, _ = client.call(m.ApiKey.PRODUCE, body, m.ProduceResponse, batches)
        assert [row.error is not None for row in answer.results] == refused
        produce(broker, "wages")
        rows = [m.FetchPartition(name, b"", 0, 0, 1000) for name in names]
        answer, frames = client.call(
            m.ApiKey.FETCH, m.FetchRequest(0, 1, 9000, rows), m.FetchResponse
        )
    assert [row.error is not None for row in answer.results] == refused
    values = [records_in(frames[row.frame])[0].value for row in answer.results if row.frame >= 0]
    assert values == [b"orders", b"orders.eu"]
    assert len(frames) == 2


def test_waiting_fetch_gets_no_records_once_the_right_is_removed(broker, admin):
    with broker.client_as(broker.add_user("billing", "read", topic="orders")) as client:
        row = m.FetchPartition("orders", b"", 0, 0, 1000)
        client.send(m.ApiKey.FETCH, m.FetchRequest(30_000, 1, 1000, [row]))
        client.describe_topic("orders")  # requests are handled in order, so the fetch now waits
        admin.remove_acls(admin.list_acls("billing"))
        produce(broker, "orders", b"too late")
        header, frames = client.receive()
    (result,) = msgspec.msgpack.decode(header.body, type=m.FetchResponse).results
    assert result.error.code == ErrorCode.NOT_AUTHORIZED
    assert not any(frames)


@pytest.mark.parametrize("value", [b"too late", None])
def test_fetch_session_is_checked_again_once_a_right_is_removed(broker, admin, value):
    with broker.client_as(broker.add_user("billing", "read", topic="orders")) as client:

        def fetch(epoch, *rows, wait_ms=0):
            body = m.FetchRequest(wait_ms, 1, 1000, list(rows), session_id=7, session_epoch=epoch)
            return client.call(m.ApiKey.FETCH, body, m.FetchResponse)

        row = m.FetchPartition("orders", b"", 0, 0, 1000)
        assert fetch(0, row)[0] == m.FetchResponse([], 7)
        admin.remove_acls(admin.list_acls("billing"))
        if value:
            produce(broker, "orders", value)
        answer, frames = fetch(1, wait_ms=500)
        assert [one.error.code for one in answer.results] == [ErrorCode.NOT_AUTHORIZED]
        assert not any(frames)
        assert fetch(2, row)[0] == m.FetchResponse([], 0)


@pytest.mark.parametrize("mode", ["ordered", "shared"])
@pytest.mark.parametrize("lost", [{"topic": "orders"}, {"group": "billing"}])
def test_member_that_loses_a_right_gives_up_its_partitions(broker, admin, mode, lost):
    ann, bob = (broker.add_user(n, "read", topic="orders", group="billing") for n in ("ann", "bob"))
    settings = {"group_id": "billing", "group_mode": mode, "session_timeout_ms": 1000}
    with consumer(broker, ann, "orders", **settings) as first:
        produce(broker, "orders", b"first")
        first.ack(read(first, 1)[0])
        first.commit()
        with consumer(broker, bob, "orders", **settings) as second:
            until(lambda: second.poll(0.05) or len(admin.describe_group("billing").members) == 2)
            admin.deny("ann", "read", **lost)
            until(lambda: len(admin.describe_group("billing").members) == 1)
            produce(broker, "orders", b"second")
            assert [(one.value, one.attempt) for one in read(second, 1)] == [(b"second", 1)]
        with pytest.raises(NotAuthorized, match="user 'ann' may not read"):
            first.poll(30)


def test_users_and_acls_survive_a_restart_and_leave_with_their_user(tmp_path):
    with SecuredBroker(tmp_path) as broker:
        key = broker.add_user("billing", "create", topic="orders")
    with SecuredBroker(tmp_path) as broker, broker.admin() as admin:
        with broker.admin(key) as own:
            own.create_topic("orders")
        admin.remove_user("billing")
        admin.add_user("billing")
        assert admin.list_acls() == []


def test_invalid_changes_are_rejected_and_change_nothing(broker, admin):
    broker.add_user("billing", "read", topic="orders")
    before = admin.list_users(), admin.list_acls()
    (key,), (acl,) = before[0][0].public_keys, before[1]
    weak = ScramVerifier("SCRAM-SHA-256", 1, b"salt", bytes(32), bytes(32))
    missing = msgspec.structs.replace(acl, operation="write")
    for change, error, text in [
        (lambda: admin.add_user("billing"), UserExists, "already exists"),
        (lambda: admin.add_user("admin"), InvalidRequest, "built-in user"),
        (lambda: admin.add_user("a b"), InvalidRequest, "not a valid user name"),
        (lambda: admin.add_user("x", "short"), InvalidRequest, "64 hexadecimal digits"),
        (lambda: admin.add_user("x", key), InvalidRequest, "belongs to user 'billing'"),
        (lambda: admin.alter_user("billing", scram=[weak]), InvalidRequest, "4096"),
        (lambda: admin.remove_user("nobody"), UnknownUser, "does not exist"),
        (lambda: admin.allow("nobody", "read", topic="x"), UnknownUser, "does not exist"),
        (lambda: admin.allow("billing", "raed", topic="x"), InvalidRequest, "valid operations"),
        (lambda: admin.allow("billing", "write", group="x"), InvalidRequest, "on a group"),
        (lambda: admin.allow("billing", "read", topic="*x"), InvalidRequest, "pattern"),
        (lambda: admin.remove_acls([acl, missing]), UnknownAcl, "no rule to allow write"),
        (
            lambda: admin.allow("billing", "all", topic=[f"{n:0240}" for n in range(3500)]),
            InvalidRequest,
            "would take more than",
        ),
    ]:
        with pytest.raises(error, match=text):
            change()
    assert (admin.list_users(), admin.list_acls()) == before
