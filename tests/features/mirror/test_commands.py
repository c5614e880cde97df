"""The `ringlog mirror` commands, the metrics, Kafka clients and sites that require keys."""

import json
import signal
import urllib.request
from contextlib import ExitStack

import pytest
from confluent_kafka import Consumer, KafkaException, TopicPartition

from ringlog.client import BatchProducer, Credentials, errors
from ringlog.client.runtime.config import ClientConfig
from ringlog.services.mirror.sites import SiteClient
from ringlog.storage.types import Quota
from ringlog.tools.cli.security.keys import write_new
from tests.fixtures.clients import consumer_of, fill, make_topic, read
from tests.fixtures.mirror import Pair, Site, mirror_between
from tests.fixtures.processes import running
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until


def test_the_runbook(pair, mirror_command):
    first, second = pair.first, pair.second
    make_topic(first.address, "orders", 10, 2)
    run = ("mirror", "run", "--source", first.address, "--target", second.address)
    with running(*run) as process:
        pair.wait_for_copy("orders")
        process.kill()
    fill(first.address, "orders", 10, 2)
    with running(*run) as process:
        pair.wait_for_copy("orders")
        process.send_signal(signal.SIGTERM)
        assert f"mirroring from {first.address}".encode() in process.communicate()[1]

    status = json.loads(mirror_command("status", "--target", second.address, "--json")[1])
    (topic,) = status["topics"]
    assert (status["role"], topic["end_offsets"], topic["lag_records"]) == ("standby", [10, 10], 0)
    assert "lag (seconds)" in mirror_command("status", "--target", second.address)[1]

    code, _, said = mirror_command("promote", "--target", second.address)
    assert code == 0
    # No mirror is running, so the command itself demotes the source. It prints the same either way.
    assert said.splitlines() == [
        f"the target is now the primary and {first.address} its standby; no record was lost"
    ]
    assert "already the primary" in mirror_command("promote", "--target", second.address)[2]

    second.stop()
    code, _, said = mirror_command("promote", "--target", first.address)
    assert code != 0
    assert "--force" in said
    code, shown, said = mirror_command("promote", "--target", first.address, "--force", "--json")
    assert code == 0
    assert "must not take writes again" in said
    assert [row["end_offset"] for row in json.loads(shown)["partitions"]] == [10, 10]


@pytest.mark.parametrize(
    ("words", "code", "message"),
    [
        ("run --source {0} --target {0}", 3, "the same cluster"),
        ("run --source {0} --target nowhere", 2, "--target: 'nowhere' is not an address"),
        ("run --source {0} --target {0} --topics *", 2, "not a regular expression"),
        ("run --source {0} --target {0} --arbiter zk", 2, "--arbiter"),
        ("status --target {0}", 3, "not part of a mirrored pair"),
        ("promote --target {0} --force", 3, "not part of a mirrored pair"),
    ],
)
def test_mistakes_are_explained(broker, mirror_command, words, code, message):
    found, _, said = mirror_command(*words.format(broker.address).split())
    assert found == code
    assert message in said


def test_a_standby_exports_its_lag_and_refuses_kafka_commits(tmp_path):
    with Pair(tmp_path, kafka_listen="127.0.0.1:0", metrics_listen="127.0.0.1:0") as pair:
        make_topic(pair.first.address, "orders", 3)
        with consumer_of(pair.first.address, "orders", group_id="billing") as consumer:
            consumer.commit(read(consumer, 3))
        with pair.mirror():
            until(lambda: pair.second.committed("billing") == {("orders", 0): 3})
        server = pair.second.broker.server
        with urllib.request.urlopen(f"http://{server.metrics_endpoint}/metrics") as page:
            metrics = page.read().decode()
        assert 'ringlog_mirror_lag_records{topic="orders"} 0.0' in metrics
        assert 'ringlog_mirror_lag_seconds{topic="orders"}' in metrics
        assert "ringlog_mirror_writable 0.0" in metrics

        settings = {"bootstrap.servers": str(server.kafka_endpoint)}
        consumer = Consumer({**settings, "group.id": "billing"})
        with pytest.raises(KafkaException, match="POLICY_VIOLATION"):
            consumer.commit(offsets=[TopicPartition("orders", 0, 1)], asynchronous=False)
        consumer.close()
        assert pair.second.committed("billing") == {("orders", 0): 3}


def test_sites_with_different_keys(tmp_path, mirror_command):
    with SecuredBroker(tmp_path / "first") as first, SecuredBroker(tmp_path / "second") as second:
        keys = ("--source-credentials", first.admin_key, "--credentials", second.admin_key)
        trusted = [Credentials.load(one.admin_key).broker_keys[0] for one in (first, second)]
        user, key_file = Credentials.generate("shop", trusted), tmp_path / "shop.key"
        write_new(key_file, user)
        for site in (first, second):
            with site.admin() as admin:
                admin.add_user("shop", user.public_key)
                admin.allow("shop", "all", topic="orders")
        with first.admin() as admin:
            admin.create_topic("orders")

        sites = ("--source", first.address, "--target", second.address)
        code, _, said = mirror_command("run", *sites, "--credentials", key_file)
        assert code == 3
        assert "shop" in said
        with (
            running("mirror", "run", *sites, *keys),
            second.admin() as admin,
            BatchProducer(
                first.address, standby_servers=second.address, credentials=key_file
            ) as producer,
        ):
            assert producer.send("orders", b"before").result().offset == 0
            until(lambda: admin.list_topics() == ["orders"])
            for force in ((), ("--force",)):
                said = mirror_command("promote", "--target", second.address, *keys[2:], *force)[2]
                assert ("--source-credentials" in said, "--force" in said) == (True, False)
            assert mirror_command("promote", "--target", second.address, *keys)[0] == 0
            assert producer.send("orders", b"after").result(WAIT_TIMEOUT_S).offset == 1


def test_a_write_that_waits_for_its_quota_is_refused_after_a_switch(tmp_path):
    with SecuredBroker(tmp_path / "first") as first, Site(tmp_path / "second") as second:
        key_file = first.add_user("shop", topic="orders")
        with first.admin() as admin:
            admin.create_topic("orders")
            admin.alter_user("shop", quota=Quota(1000))
        config = ClientConfig((first.address,), credentials=Credentials.load(first.admin_key))
        with SiteClient(config) as site, BatchProducer(first.address, credentials=key_file) as shop:
            with mirror_between(site, second.client, insecure=True):
                until(lambda: second.ends("orders"))
            shop.send("orders", bytes(4000)).result()
            waiting = shop.send("orders", b"late")
            with pytest.raises(errors.DeadlineExceeded):
                waiting.result(0.2)
            site.alter(site.survey().record, role="standby")
            with pytest.raises(errors.ReadOnly):
                waiting.result(WAIT_TIMEOUT_S)


def test_the_documented_rights_suffice_and_missing_ones_are_reported(tmp_path, monkeypatch):
    monkeypatch.setattr("ringlog.services.mirror.sites.LASTING_MS", 0)
    with ExitStack() as stack:
        brokers = [stack.enter_context(SecuredBroker(tmp_path / name)) for name in ("a", "b")]
        here, there = (stack.enter_context(one.admin()) for one in brokers)
        keys = [Credentials.load(one.add_user("mirror", "alter", cluster=True)) for one in brokers]
        source, target = (
            stack.enter_context(SiteClient(ClientConfig((one.address,), credentials=key)))
            for one, key in zip(brokers, keys, strict=True)
        )
        for admin in (here, there):
            admin.allow("mirror", "all", topic="orders*")
        here.create_topic("orders")
        as_admin = {"credentials": brokers[0].admin_key}
        with BatchProducer(brokers[0].address, **as_admin) as producer:
            producer.send("orders", b"x")
        with consumer_of(brokers[0].address, "orders", group_id="billing", **as_admin) as consumer:
            consumer.commit(read(consumer, 1))

        problems = stack.enter_context(mirror_between(source, target)).problems.current
        until(lambda: "group 'mirror'" in problems.get("copying groups", ""), lambda: problems)
        there.allow("mirror", "read", group="mirror")
        until(lambda: there.list_groups() and there.describe_group("billing").partitions)
        until(lambda: there.describe_group("billing").partitions[0].committed == 1)
        until(lambda: not problems, lambda: problems)
