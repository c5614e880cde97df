"""Keys, users and ACLs in a cluster with ZooKeeper."""

import contextlib
import threading
from pathlib import Path

import pytest
from kazoo.exceptions import NoAuthError

from ringlog.broker.config.broker import ConfigError
from ringlog.client import (
    Admin,
    AuthenticationFailed,
    BatchProducer,
    Consumer,
    Credentials,
    NoBrokerReachable,
    NotAuthorized,
    RegistryLost,
)
from ringlog.registry.errors import RegistryRefused
from ringlog.tools.cli import main
from ringlog.tools.cli.security.keys import create_keys
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clusters import LONG_SESSION, wait_for_brokers
from tests.fixtures.replicated_cluster import wait_until_in_sync
from tests.fixtures.secured import SecuredBroker, add_user
from tests.fixtures.waiting import until
from tests.fixtures.zookeeper import login_beside, zookeeper_client


def keys(*words):
    assert main(["keys", *map(str, words)]) == 0


def topics_seen(address, key):
    """Return the topics that the user sees, or None if it cannot connect."""
    with Admin(address, credentials=key, bootstrap_timeout_ms=700) as admin:
        try:
            return admin.list_topics()
        except NoBrokerReachable:
            return None


def member(folder, hosts, **settings):
    return SecuredBroker(folder, zookeeper=hosts, broker_id=1, **settings)


@contextlib.contextmanager
def steady_traffic(addresses, key):
    """Produce and consume in a group throughout the block. No call may fail or lose a record."""
    stop, sent, seen, errors = threading.Event(), [], set(), []

    def work():
        try:
            with (
                BatchProducer(addresses, credentials=key, linger_ms=0) as producer,
                Consumer("orders", group_id="g", bootstrap_servers=addresses, credentials=key) as c,
            ):
                while not stop.is_set() or len(seen) < len(sent):
                    if not stop.is_set():
                        sent.append(producer.send("orders", b"%d" % len(sent)).result(60))
                    for record in c.poll(0.05):
                        seen.add(record.value)
                        c.ack(record)
        except Exception as error:  # noqa: BLE001  reported by the test's thread
            errors.append(error)

    def make_progress():
        count = len(seen)
        until(lambda: errors or len(seen) > count + 3, "records to flow")
        assert not errors

    thread = threading.Thread(target=work, daemon=True)
    thread.start()
    try:
        make_progress()
        yield make_progress
    finally:
        stop.set()
        thread.join(60)
    assert not errors
    assert seen == {b"%d" % number for number in range(len(sent))}


def test_running_cluster_switches_to_keys_and_replaces_them(tmp_path, zookeeper, monkeypatch):
    """Follows the two procedures of docs/reference/access-control.md."""
    broker_key, admin_key = create_keys(tmp_path / "keys")
    keys("trust", broker_key, admin_key, "--add", "plaintext")
    monkeypatch.setenv("RINGLOG_CREDENTIALS", str(admin_key))
    with LocalCluster(tmp_path, zookeeper.hosts, settings=LONG_SESSION) as cluster:
        wait_for_brokers(cluster)
        with cluster.admin() as admin:
            admin.create_topic("orders", partitions=3)
            key = add_user(admin, admin_key, "billing", "read,write", topic="orders", group="g")
        files = (broker_key, admin_key, key)
        with steady_traffic(cluster.addresses, key) as make_progress:

            def restart_all(**settings):
                for broker in cluster.brokers:
                    broker.settings = (
                        LONG_SESSION | {"RINGLOG_BROKER_KEY": str(broker_key)} | settings
                    )
                    cluster.restart_broker(broker.place.broker_id)
                    wait_until_in_sync(cluster, "orders")
                    make_progress()

            with monkeypatch.context() as patch:
                patch.setenv("RINGLOG_ZOOKEEPER", zookeeper.hosts)
                patch.setenv("RINGLOG_BROKER_ID", "1")
                password = broker_key.with_name("zookeeper.auth")
                assert main(["cluster", "zookeeper-password", str(password)]) == 0
            make_progress()
            restart_all(RINGLOG_REQUIRE_KEYS="false")
            restart_all()
            keys("trust", *files, "--remove", "plaintext")
            assert [topics_seen(address, "") for address in cluster.addresses] == [None] * 3

            old, new = Credentials.parse(broker_key.read_bytes()), tmp_path / "broker.new"
            keys("rotate", broker_key, "--out", new)
            keys("trust", *files, "--add", Credentials.load(new).public_key)
            until(lambda: all(topics_seen(address, new) for address in cluster.addresses))
            new.replace(broker_key)
            restart_all()
            keys("trust", *files, "--remove", old.public_key)
            stolen = Credentials("broker", old.secret_key, Credentials.load(key).broker_keys)
            until(lambda: not any(topics_seen(address, stolen) for address in cluster.addresses))
            make_progress()

        for broker in cluster.brokers:
            arguments = Path(f"/proc/{broker.pid}/cmdline").read_text()
            arguments += Path(f"/proc/{broker.pid}/environ").read_text()
            for secret in (old.secret_key, Credentials.load(broker_key).secret_key):
                assert secret not in broker.log_path.read_text() + arguments
        for client_key in (key, admin_key):
            peer_port = Admin(cluster.broker(1).place.peer_address, credentials=client_key)
            with peer_port, pytest.raises(AuthenticationFailed, match="refused this client's key"):
                peer_port.whoami()
        with cluster.admin() as admin:
            admin.remove_user("billing")
        until(lambda: all(topics_seen(address, key) is None for address in cluster.addresses))


def test_users_are_refused_while_the_acls_cannot_be_read(tmp_path, zookeeper):
    with member(tmp_path, zookeeper.hosts) as broker, broker.admin() as admin:
        admin.create_topic("orders")
        key = broker.add_user("billing", topic="orders")
    with zookeeper_client(zookeeper.hosts, **login_beside(broker.broker_key)) as znodes:
        good, _ = znodes.get("/ringlog/access")
        znodes.set("/ringlog/access", good[:-5])
        (tmp_path / "data" / "cluster.json").unlink()
        with member(tmp_path, zookeeper.hosts) as broker, broker.admin() as admin:
            assert topics_seen(broker.address, key) is None
            assert admin.list_topics() == ["orders"]
            for call in (admin.list_users, lambda: admin.add_user("other")):
                with pytest.raises(RegistryLost, match="/ringlog/access is invalid"):
                    call()
            znodes.set("/ringlog/access", good)
            until(lambda: topics_seen(broker.address, key) == ["orders"])


def test_keys_close_zookeeper_and_no_broker_starts_without_one_of_the_secrets(tmp_path, zookeeper):
    with member(tmp_path, zookeeper.hosts) as broker:
        broker.add_user("billing")
    with zookeeper_client(zookeeper.hosts) as anyone, pytest.raises(NoAuthError):
        anyone.get("/ringlog/access")
    password = broker.broker_key.with_name("zookeeper.auth").rename(tmp_path / "elsewhere")
    with pytest.raises(ConfigError, match=r"no zookeeper\.auth"), member(tmp_path, zookeeper.hosts):
        pass
    keyless = {"zookeeper": zookeeper.hosts, "broker_id": 2, "zookeeper_auth_file": str(password)}
    with pytest.raises(ConfigError, match="has users"), InProcessBroker(tmp_path / "2", **keyless):
        pass
    with InProcessBroker(tmp_path / "2", require_keys=False, **keyless):
        pass


def test_acls_apply_without_zookeeper_and_are_republished(tmp_path, own_zookeeper):
    with member(tmp_path, own_zookeeper.address) as broker, broker.admin() as admin:
        for name in ("orders", "wages"):
            admin.create_topic(name)
        key = broker.add_user("billing", topic="orders")
    own_zookeeper.kill()
    with member(tmp_path, own_zookeeper.address, zookeeper_start_timeout_ms=200) as broker:
        until(lambda: topics_seen(broker.address, key) == ["orders"])
        own_zookeeper.wipe()
        own_zookeeper.start()
        with broker.admin() as admin:
            until(lambda: "wiped" in admin.cluster_status().registry_trouble)
            until(lambda: topics_seen(broker.address, key) == ["orders"])
            admin.republish(broker.address)
    (tmp_path / "data" / "cluster.json").unlink()
    with member(tmp_path, own_zookeeper.address) as broker, broker.admin(key) as own:
        assert own.list_topics() == ["orders"]
        with pytest.raises(NotAuthorized):
            own.delete_topic("wages")


def test_adoption_brings_the_users_unless_a_name_is_taken(tmp_path, zookeeper):
    first, second = tmp_path / "first", tmp_path / "second"
    with SecuredBroker(first) as broker, broker.admin() as admin:
        admin.create_topic("orders")
        key = broker.add_user("billing", topic="orders")
    with SecuredBroker(second) as broker:
        broker.add_user("billing", topic="*")
    with member(first, zookeeper.hosts, adopt=True) as broker:
        until(lambda: topics_seen(broker.address, key) == ["orders"])
    with (
        pytest.raises(RegistryRefused, match="user 'billing' already exists"),
        SecuredBroker(
            second,
            broker_key=str(broker.broker_key),
            zookeeper=zookeeper.hosts,
            broker_id=2,
            adopt=True,
        ),
    ):
        pass


def test_dead_letters_of_a_deleted_topic_keep_its_acls_across_a_restart(tmp_path, zookeeper):
    with member(tmp_path, zookeeper.hosts) as broker, broker.admin() as admin:
        key = broker.add_user("billing", "read", topic=["orders*", "pay"], group="g")
        admin.deny("billing", "all", topic="orders-secret")
        for name in ("orders-secret", "pay"):
            admin.create_topic(name)
            admin.create_dead_letter_topic(name, "g")
            admin.delete_topic(name)
    with member(tmp_path, zookeeper.hosts) as broker:
        until(lambda: topics_seen(broker.address, key) == ["pay.g.dlq"])
