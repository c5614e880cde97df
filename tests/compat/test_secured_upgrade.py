"""A cluster of the last release with keys, a mirror and a backup follows the upgrade steps."""

import subprocess
from contextlib import ExitStack
from functools import partial

import pytest
from kazoo.exceptions import NoAuthError

from ringlog.client import Admin, Consumer
from ringlog.registry.features import OLDEST_PEER_LEVEL
from ringlog.tools.cli import main
from ringlog.tools.cli.security.keys import create_keys
from ringlog.tools.launch.broker_process import BrokerProcess
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.cluster.test_keys import steady_traffic
from tests.compat.releases import ROOT, RUN_CLI, Installations, python
from tests.compat.releases import release as release
from tests.fixtures.secured import SecuredBroker, add_user
from tests.fixtures.waiting import until
from tests.fixtures.zookeeper import zookeeper_client

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.timeout(400)]


def ringlog(*words):
    return main(list(map(str, words)))


def orders(address, key):
    with Consumer(bootstrap_servers=address, credentials=key) as consumer:
        return sorted((one.partition, one.offset, one.value) for one in consumer.replay("orders"))


def mirror_process(stack, source, target, code, *options):
    words = ["mirror", "run", "--source", source, "--target", target, *options]
    process = stack.enter_context(subprocess.Popen([*python(code, RUN_CLI), *words]))
    stack.callback(process.kill)
    return process


def test_no_call_fails_and_no_record_is_lost(release, zookeeper, tmp_path, monkeypatch):
    broker_key, admin_key = create_keys(tmp_path / "keys")
    (store := tmp_path / "store").mkdir()
    monkeypatch.setenv("RINGLOG_CREDENTIALS", str(admin_key))
    keyed = {"RINGLOG_BROKER_KEY": str(broker_key)}
    settings = keyed | {"RINGLOG_OBJECT_STORE": store.as_uri()}
    code, standby_code = Installations(tmp_path, release), tmp_path / "standby-code"
    standby_code.symlink_to(release)
    standby = BrokerProcess(tmp_path / "s", program=python(standby_code, RUN_CLI), settings=keyed)
    with ExitStack() as stack:
        cluster = stack.enter_context(
            LocalCluster(tmp_path / "c", zookeeper.hosts, programs=code.programs, settings=settings)
        )
        standby.start()
        stack.callback(standby.stop)
        primary = cluster.bootstrap_servers
        admin, there = (stack.enter_context(Admin(one)) for one in (primary, standby.address))

        start_mirror = partial(mirror_process, stack, primary, standby.address)
        key = add_user(admin, admin_key, "billing", "read,write", topic="orders", group="g")
        # A grant does not wait for the other brokers, but the creation of a topic after it does.
        admin.create_topic("orders", partitions=3, replication_factor=3)
        mirror = start_mirror(release)
        with steady_traffic(cluster.addresses, key) as make_progress:
            until(lambda: "orders" in there.list_topics())
            assert ringlog("backup", "now", "-b", primary) == 0

            for broker_id in code:
                waiting = ("--broker", broker_id, "--timeout", "60s", "-b", primary)
                assert ringlog("cluster", "can-stop", *waiting) == 0
                make_progress()
                code.restart(cluster, broker_id, ROOT)
                make_progress()
            standby.stop()
            standby_code.unlink()
            standby_code.symlink_to(ROOT)
            standby.start()
            mirror.kill()
            start_mirror(ROOT)
            until(lambda: [one.name for one in there.list_users()] == ["billing"])
            make_progress()

        until(lambda: ringlog("cluster", "status", "-b", primary) == 0)
        assert admin.cluster_status().feature_level == OLDEST_PEER_LEVEL
        with zookeeper_client(zookeeper.hosts) as anyone, pytest.raises(NoAuthError):
            anyone.get("/ringlog/access")
        sent = orders(primary, key)
        assert ringlog("backup", "now", "-b", primary) == 0
        assert ringlog("mirror", "promote", "--target", standby.address) == 0
        assert orders(standby.address, key) == sent
    with SecuredBroker(tmp_path / "drill", broker_key=str(broker_key)) as drill:
        assert ringlog("restore", "--from", store.as_uri(), "--target", drill.address) == 0
        assert orders(drill.address, key) == sent
