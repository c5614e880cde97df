"""A restore onto brokers that have clients, or that differ from the source's."""

import confluent_kafka as kafka
import pytest

from ringlog.client import Admin
from ringlog.copying.target import Target
from ringlog.testing import LocalCluster
from ringlog.tools.launch.ports import HOST, free_port
from tests.backup.conftest import contents
from tests.backup.test_restore import work
from tests.fixtures.clients import consumer_of, fill, make_topic
from tests.fixtures.waiting import until


def test_a_kafka_producer_continues_in_a_restored_topic(site):
    address = f"{HOST}:{free_port()}"
    with site.source(kafka_listen=address) as source, Admin(source.address) as admin:
        make_topic(source.address, "t")
        producer = kafka.Producer({"bootstrap.servers": address, "enable.idempotence": True})

        def send(value):
            producer.produce("t", value)
            assert producer.flush(30) == 0

        send(b"saved")
        site.now(source)
        send(b"lost")
        admin.delete_topic("t")
        site.restore(source, "--topics", "t")
        send(b"new")
        producer.close()
        assert [one[4] for one in contents(source)[0]] == [b"saved", b"new"]


def test_running_consumers_do_not_cost_a_group_its_progress(site, monkeypatch):
    with site.source() as source, Admin(source.address) as admin:
        make_topic(source.address, "t", 2)
        work(source, 2)
        fill(source.address, "t", 1)
        site.now(source)

        def start():
            consumer = consumer_of(source.address, "t", group_id="g", max_attempts=1)
            until(lambda: admin.describe_group("g").members)
            return consumer

        def start_first(target, rows):
            with start():
                return write_groups(target, rows)

        with start():
            admin.delete_topic("t")
            assert "nothing was changed" in site.restore(source, "--topics", "t", code=3)
            assert "t" not in admin.list_topics()
        write_groups = Target.write_groups
        with monkeypatch.context() as patch:
            patch.setattr(Target, "write_groups", start_first)
            assert "stay closed" in site.restore(source, "--topics", "t", code=3)
        assert admin.describe_topic("t").config["import.source"]
        site.now(source)  # it has the unfinished topic, which must not be chosen
        site.restore(source, "--topics", "t")
        assert admin.describe_group("g").partitions[0].committed == 2


@pytest.mark.long
@pytest.mark.cluster
def test_settings_that_depend_on_the_replicas_fit_the_target(site, tmp_path):
    configs = {
        "cache": {"storage": "memory"},
        "fast": {"flush.policy": "interval"},
        "safe": {"min.insync.replicas": "3"},
    }
    with site.source() as source, Admin(source.address) as admin:
        for name, config in configs.items():
            admin.create_topic(name, config=config)
        site.now(source)
    settings = {"object_store": site.url}
    with (
        LocalCluster(3, directory=tmp_path / "cluster", **settings) as cluster,
        Admin(cluster.address) as admin,
    ):
        site.restore(cluster)
        replicas = [len(admin.describe_topic(name).partitions[0].replicas) for name in configs]
        assert replicas == [1, 1, 3]
        cluster_id = site.now(cluster)["cluster_id"]
    with site.target() as target:
        assert "'safe', get fewer replicas" in site.restore(target, "--cluster", cluster_id)
