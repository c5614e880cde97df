"""A team with few rights on three brokers, after a restore and while one of them hangs."""

import pytest

from ringlog.client import Admin, BatchProducer, NotAuthorized
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.features.backup.conftest import site  # noqa: F401 a fixture
from tests.features.security.test_acls import dead_letter
from tests.features.security.test_shared_cluster import work_off
from tests.fixtures.clusters import LONG_SESSION, wait_for_brokers
from tests.fixtures.secured import SecuredBroker

# ruff: noqa: F811

VALUES = [b"%d" % number for number in range(150)]


@pytest.mark.long
def test_restored_dead_letters_stay_with_their_team(site, zookeeper, monkeypatch):
    with site.source(SecuredBroker) as old, old.admin() as admin:
        monkeypatch.setenv("RINGLOG_CREDENTIALS", str(old.admin_key))
        key = old.add_user("billing", "read,redrive,purge", topic=["orders", "gone"])
        admin.allow("billing", "read", group="billing")
        other = old.add_user("other", "read", topic="*", group="*")
        admin.deny("other", "read", topic="gone")
        admin.create_topic("gone")
        dead_letter(old, key, "gone", "billing")
        admin.delete_topic("gone")
        site.now(old)
    settings = LONG_SESSION | {"RINGLOG_BROKER_KEY": str(old.broker_key)}
    with LocalCluster(site.folder / "new", zookeeper.hosts, settings=settings) as cluster:
        wait_for_brokers(cluster)
        first = cluster.broker(1)
        assert "warning" not in site.restore(first)
        with Admin(first.address, credentials=other) as denied, pytest.raises(NotAuthorized):
            denied.list_dead_letters("gone", "billing")
        with cluster.admin() as admin, BatchProducer(first.address) as producer:
            admin.create_topic("orders", partitions=3)
            for value in VALUES:
                producer.send("orders", value, key=value)
        assert work_off(first, key, bool) == []
        with Admin(first.address, credentials=key) as own:
            assert len(own.list_dead_letters("gone", "billing")) == 1
            result = own.redrive(
                "orders",
                "billing",
                only_this_group=True,
                on_progress=lambda *_: cluster.pause_broker(3),
            )
            cluster.kill_broker(3)
            assert result.redriven == len(VALUES)
            assert sorted(work_off(first, key)) == sorted(VALUES)
            assert own.purge_dead_letters("orders", "billing") == len(VALUES)
        cluster.kill()
