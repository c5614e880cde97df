"""One team among many: its dead letters, its quota, its patterns and its hints."""

import contextlib
import logging
import re

import pytest

from ringlog.client import Admin, BatchProducer, Consumer, LimitExceeded, NotAuthorized, Quota
from ringlog.client.errors import ErrorCode
from ringlog.client.protocol.group_admin import RedriveRequest
from ringlog.tools.cli import main
from tests.features.backup.conftest import site  # noqa: F401 a fixture
from tests.features.security.test_acls import consumer, dead_letter, produce
from tests.features.security.test_audit import entries  # noqa: F401 a fixture
from tests.features.security.test_every_request import error_of
from tests.fixtures.clients import read
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import until

# ruff: noqa: F811


@pytest.fixture
def broker(tmp_path):
    with SecuredBroker(tmp_path) as running:
        yield running


@pytest.fixture
def admin(broker):
    with broker.admin() as client:
        client.create_topic("orders")
        yield client


def work_off(broker, key, is_bad=lambda value: False):
    done = []

    def handle(record):
        if is_bad(record.value):
            member.reject(record)
        else:
            done.append(record.value)

    with consumer(broker, key, re.compile("orders.*"), group_id="billing") as member:
        member.run(handle, until_end=True)
    return done


def do_the_jobs(broker, writer, reader, values):
    """Ingest, process with dead letters, redrive and purge. Return what a replay finds."""
    with BatchProducer(broker.address, credentials=writer, raise_on_failure=True) as producer:
        producer.send_many("orders", values)
    assert work_off(broker, reader, values[:2].__contains__) == values[2:]
    with broker.admin(reader) as own:
        assert own.list_topics() == ["orders", "orders.billing.dlq"]
        assert own.redrive("orders", "billing").redriven == 2
        assert work_off(broker, reader) == values[:2]
        assert own.purge_dead_letters("orders", "billing") == 2
    with Consumer(bootstrap_servers=broker.address, credentials=reader) as replaying:
        return [one.value for one in replaying.replay("orders")]


@pytest.mark.parametrize("others", [20, pytest.param(1_000, marks=pytest.mark.long)])
def test_a_team_does_the_four_jobs_before_and_after_a_restore(site, monkeypatch, others):
    values = [b"%d" % number * 20_000 for number in range(10)]
    with site.source(SecuredBroker) as old, old.admin() as admin:
        for name in ("orders", *(f"other-{number}" for number in range(others))):
            admin.create_topic(name)
        writer = old.add_user("shop", "write", topic="orders")
        reader = old.add_user("billing", "read,redrive,purge", topic="orders")
        admin.allow("billing", "read", group="billing")
        quota = Quota(bytes_in_per_second=150_000, bytes_out_per_second=150_000)
        for user in ("shop", "billing"):
            admin.alter_user(user, quota=quota)
        assert do_the_jobs(old, writer, reader, values[:5]) == values[:5]
        monkeypatch.setenv("RINGLOG_CREDENTIALS", str(old.admin_key))
        site.now(old, "--timeout", 600)
    with SecuredBroker(site.folder / "new", broker_key=str(old.broker_key)) as new:
        assert "warning" not in site.restore(new)
        assert do_the_jobs(new, writer, reader, values[5:]) == values


def test_the_rights_to_purge_and_redrive_allow_nothing_else(broker, admin):
    key = broker.add_user("billing", "all", topic="orders", group="billing")
    admin.deny("billing", "write,delete", topic="orders")
    for group in ("billing", "audit"):
        dead_letter(broker, broker.admin_key, "orders", group)

    def request(group="billing", offset=0, topic="orders"):
        dlq = admin.describe_topic(f"orders.{group}.dlq")
        return RedriveRequest(topic, 0, dlq.name, dlq.topic_uuid, [offset], "")

    with broker.admin(key) as own, broker.client_as(key) as client:
        assert error_of(client, request()).code == ErrorCode.NOT_AUTHORIZED
        with pytest.raises(NotAuthorized):
            own.purge_dead_letters("orders", "billing")
        admin.allow("billing", "purge,redrive", topic="*")
        for refused in (
            lambda: produce(broker, "orders", key=key),
            lambda: produce(broker, "orders.billing.dlq", key=key),
            lambda: own.redrive("orders", "billing", only_this_group=False),
            lambda: own.resend_dead_letter("orders", "billing", 0, 0, "x"),
            lambda: own.delete_records("orders", 0, 1),
            lambda: own.delete_records("orders.audit.dlq", 0, 1),
            lambda: own.delete_topic("orders.billing.dlq"),
        ):
            with pytest.raises(NotAuthorized):
                refused()
        admin.create_topic("wages")
        for wrong in (request("audit"), request(offset=1), request(topic="wages")):
            assert error_of(client, wrong)
        assert [error_of(client, request()) for _ in range(2)] == [None, None]
        admin.alter_topic("orders", {"cleanup.policy": "compact"}, accept_loss=True)
        assert "compacted" in error_of(client, request()).cause
    assert admin.describe_topic("orders").partitions[0].log_end == 3


def test_each_hint_names_the_least_right_that_is_enough(broker, admin):
    def cancel(own, key):
        with BatchProducer(broker.address, credentials=key) as producer:
            producer.cancel_scheduled("orders", "id").result()

    where = ("orders", "billing")
    jobs = [
        ("read write", lambda own, _: own.resend_dead_letter(*where, 0, 0, "new")),
        ("read", lambda own, _: own.discard_dead_letters(*where)),
        ("read redrive", lambda own, _: own.redrive(*where)),
        ("purge", lambda own, _: own.purge_dead_letters(*where)),
        ("read", lambda own, _: own.reset_group("new", "orders", "earliest", create=True)),
        ("write", cancel),
    ]
    dead_letter(broker, broker.admin_key, *where)
    for number, (expected, job) in enumerate(jobs):
        key = broker.add_user(user := f"user{number}")
        with broker.admin(key) as own:
            for _ in ("topic", "group", "done"):
                try:
                    job(own, key)
                    break
                except NotAuthorized as error:
                    broker.follow_hint(error.hint)
        rights = {(one.resource, one.operation) for one in admin.list_acls(user)}
        assert rights - {("group", "read")} == {("topic", one) for one in expected.split()}


def test_a_refused_reset_command_suggests_the_right_to_read(broker, admin, capsys):
    produce(broker, "orders")
    key = broker.add_user("billing", "read", topic="orders")
    command = ["group", "reset", "new", "orders", "--to", "earliest", "--create"]
    command += ["-b", broker.address, "--credentials", str(key)]
    assert main(command) != 0
    broker.follow_hint(capsys.readouterr().err)
    assert main(command) == 0


def test_discards_corrections_and_backups_are_audited(site, entries, monkeypatch):
    with site.source(SecuredBroker) as broker, broker.admin() as admin:
        admin.create_topic("orders")
        produce(broker, "orders")
        produce(broker, "orders")
        work_off(broker, broker.admin_key, bool)
        before = len(entries("action"))
        admin.resend_dead_letter("orders", "billing", 0, 1, "secret")
        admin.discard_dead_letters("orders", "billing")
        monkeypatch.setenv("RINGLOG_CREDENTIALS", str(broker.admin_key))
        assert site.run("backup", "reset", "-b", broker.address)[0] == 0
    resend, discard, reset = (
        one["details"] for one in entries("action")[before:] if one["action"] != "commit_offsets"
    )
    assert (resend["purpose"], resend["offsets"]) == ("resend orders.billing.dlq", {"0": [1, 2]})
    assert (discard["purpose"], reset["is_reset"]) == ("discard orders.billing.dlq", True)


def test_readers_outwait_a_quota_and_name_it(broker, admin, monkeypatch, caplog):
    monkeypatch.setattr("ringlog.client.admin.dead_letter_topic.MAX_EMPTY_FETCHES", 1)
    key = broker.add_user("billing", "read,write", topic="orders", group="billing")
    produce(broker, "orders", b"x" * 500_000)
    work_off(broker, key, bool)
    admin.alter_user("billing", quota=Quota(bytes_out_per_second=123_456))
    with broker.admin(key) as own, consumer(broker, key, (), request_timeout_ms=2_000) as reader:
        assert len(own.list_dead_letters("orders", "billing")) == 1
        assert own.redrive("orders", "billing").redriven == 1
        with contextlib.closing(reader.replay("orders")) as records:
            assert next(records).offset == 0
    assert caplog.text.count("quota of 123,456 bytes per second") == 1


def test_one_rule_lets_a_group_redrive_and_a_refusal_names_the_option(broker, admin):
    key = broker.add_user("billing", "read,redrive,purge", topic="orders", group="billing")
    on_group = [one.operation for one in admin.list_acls("billing") if one.resource == "group"]
    assert on_group == ["read"]
    produce(broker, "orders", b"x")
    work_off(broker, key, bool)
    with broker.admin(key) as own:
        with pytest.raises(NotAuthorized, match="without --all-groups"):
            own.redrive("orders", "billing", only_this_group=False)
        assert own.redrive("orders", "billing").redriven == 1


@pytest.mark.parametrize("right", [pytest.param("write", marks=pytest.mark.long), "redrive"])
def test_a_redrive_outwaits_a_quota_for_writing(broker, admin, caplog, right):
    key = broker.add_user("billing", f"read,{right}", topic="orders")
    admin.allow("billing", "read", group="billing")
    for _ in range(2):
        produce(broker, "orders", b"x" * 200_000)
    work_off(broker, key, bool)
    admin.alter_user("billing", quota=Quota(bytes_in_per_second=25_000))
    with Admin(broker.address, credentials=key, request_timeout_ms=5_000) as own:
        assert own.redrive("orders", "billing").redriven == 2
    assert admin.describe_topic("orders").partitions[0].log_end == 4
    assert caplog.text.count("quota of 25000 bytes per second") == 1


def test_a_wildcard_does_not_allow_a_redrive_to_the_schemas(broker, admin):
    """The registry reads without a group, so it would apply an old change once more."""
    key = broker.add_user("billing", "read,redrive", topic="*")
    admin.allow("billing", "read", group="billing")
    admin.create_topic("_ringlog_schemas")
    dead_letter(broker, key, "_ringlog_schemas", "billing")
    with broker.admin(key) as own, pytest.raises(NotAuthorized):
        own.redrive("_ringlog_schemas", "billing")


@pytest.mark.parametrize("group_id", [None, "billing"])
def test_a_pattern_leaves_out_unreadable_topics(broker, admin, monkeypatch, caplog, group_id):
    monkeypatch.setattr("ringlog.client.consumer.topic_watcher.WATCH_MS", 50)
    key = broker.add_user("billing", "read", topic="orders*", group="billing")
    admin.deny("billing", "read", topic="orders.secret*")
    admin.create_topic("orders.secret-1")
    settings = {"group_id": group_id, "auto_offset_reset": "earliest"}
    with consumer(broker, key, re.compile("orders.*"), **settings) as reader:
        for name in ("orders.secret-2", "orders.eu"):
            admin.create_topic(name)
            produce(broker, name)
        assert read(reader, 1)[0].topic == "orders.eu"
    warnings = [one.getMessage() for one in caplog.records if one.levelno == logging.WARNING]
    assert [sum(f"secret-{n}" in text for text in warnings) for n in (1, 2)] == [1, 1]


@pytest.mark.parametrize(
    ("settings", "most"), [({"max_topics": 10}, 7), ({"max_dead_letter_partitions_per_user": 2}, 2)]
)
def test_one_users_dead_letter_topics_leave_room_for_others(tmp_path, settings, most):
    with SecuredBroker(tmp_path, **settings) as broker, broker.admin() as admin:
        admin.create_topic("orders")
        greedy = broker.add_user("greedy", "read", topic="orders", group="g*")
        modest = broker.add_user("modest", "read", topic="orders", group="modest")
        broker.add_user("monitor", "read", topic="*", group="*")
        with broker.admin(greedy) as own:
            for number in range(most):
                own.create_dead_letter_topic("orders", f"g{number}")
            with pytest.raises(LimitExceeded, match="limit of dead-letter partitions"):
                own.create_dead_letter_topic("orders", "g-more")
        produce(broker, "orders")
        with consumer(broker, greedy, "orders", group_id="g-more") as member:
            member.reject(read(member, 1)[0])
            until(lambda: member.poll(0.05) or "their limit" in str(admin.describe_group("g-more")))
        dead_letter(broker, modest, "orders", "modest")
