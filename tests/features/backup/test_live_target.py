"""A restore onto brokers that have clients, or that differ from the source's."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import confluent_kafka as kafka
import pytest

from ringlog.client import Admin
from ringlog.testing import LocalCluster
from ringlog.tools.launch.ports import HOST, free_port
from tests.features.backup.conftest import contents
from tests.features.backup.test_restore import work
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


@pytest.mark.parametrize("mode", ["ordered", "shared"])
@pytest.mark.parametrize("is_recreated", [False, True])
def test_a_running_consumer_continues_from_its_restored_progress(site, mode, is_recreated):
    with site.source() as source, Admin(source.address) as admin:
        make_topic(source.address, "t", 2)
        with consumer_of(source.address, "t", group_id="g", group_mode=mode) as consumer:
            consumer.run(lambda _: None, until_end=True)
        admin.alter_group("g", max_attempts=17)
        fill(source.address, "t", 1)
        at = site.now(source)["time_ms"]
        admin.alter_group("g", max_attempts=3)
        admin.delete_topic("t")
        admin.create_topic("other")
        if is_recreated:
            admin.create_topic("t")
        with (
            consumer_of(source.address, group_id="g", group_mode=mode) as consumer,
            ThreadPoolExecutor() as pool,
        ):
            consumer.subscribe(pattern="t|other")
            until(lambda: consumer.poll(0.05) or admin.describe_group("g").state == "stable")
            first = pool.submit(until, lambda: consumer.poll(0.05))
            site.restore(source, "--topics", "t", "--at", at)
            assert [one.offset for one in first.result()] == [2]
            if is_recreated:
                assert admin.describe_group("g").settings["max_attempts"] == 17
            assert "nothing was changed" in site.restore(
                source, "--topics", "t", "--at", at, code=3
            )


def test_no_record_is_restored_while_a_classic_kafka_member_has_a_position(site, monkeypatch):
    monkeypatch.setattr("ringlog.archive.target.READER_POLLS", 2)
    address = f"{HOST}:{free_port()}"
    with site.source(kafka_listen=address) as source, Admin(source.address) as admin:
        make_topic(source.address, "t", 2)
        work(source, 2)
        site.now(source)
        admin.delete_topic("t")
        admin.create_topic("t")
        with closing(kafka.Consumer({"bootstrap.servers": address, "group.id": "g"})) as consumer:
            consumer.subscribe(["t"])
            until(lambda: consumer.poll(0.05) or consumer.assignment())
            assert "stay closed" in site.restore(source, "--topics", "t", code=3)
        assert admin.describe_topic("t").partitions[0].log_end == 0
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
    with site.target() as target, Admin(target.address) as admin:
        site.restore(target, "--cluster", cluster_id)
        assert admin.describe_topic("safe").config["min.insync.replicas"] == "2"
        fill(target.address, "safe", 1)  # its one replica is enough
