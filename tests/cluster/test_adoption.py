"""`ringlog broker --adopt` permanently brings a standalone broker and its data into a cluster."""

import re
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.client.topic_info import TopicInfo
from ringlog.tools.launch.broker_process import BrokerFailed
from ringlog.tools.launch.local_cluster import BrokerPlace, LocalBroker, LocalCluster
from ringlog.tools.launch.ports import HOST, free_port
from tests.fixtures import cluster_queries as ask
from tests.fixtures.clusters import LONG_SESSION, end_session_of
from tests.fixtures.processes import CliBroker, ringlog
from tests.fixtures.waiting import until
from tests.fixtures.zookeeper import ZooKeeperChroot

RECORDS = 2000
TOPICS: dict[str, tuple[int, dict[str, object]]] = {
    "orders": (4, {"retention.ms": "864000000", "segment.bytes": "65536"}),
    "weak": (3, {"flush.policy": "interval", "flush.interval.ms": "50"}),
    "memory": (2, {"storage": "memory"}),
    "plain": (1, {}),
}
"""The partition count and settings of each topic on the standalone broker."""

SURVIVE = ("orders", "weak", "plain")


@pytest.fixture
def alone(tmp_path: Path) -> Iterator[CliBroker]:
    """A standalone broker that uses the data directory of broker 1 of a `LocalCluster`."""
    broker = CliBroker(tmp_path)
    broker.data = tmp_path / "broker-1"
    broker.address = f"{HOST}:{free_port()}"
    with broker:
        yield broker


def broker_in(
    folder: Path, zookeeper: str, broker_id: int, address: str = "", *options: str
) -> LocalBroker:
    """Return a cluster broker that has not been started."""
    place = BrokerPlace(
        broker_id,
        address=address or f"{HOST}:{free_port()}",
        peer_address=f"{HOST}:{free_port()}",
        folder=folder,
        zookeeper=zookeeper,
    )
    return LocalBroker(place, LONG_SESSION, options)


def fill(address: str) -> None:
    with Admin(address) as admin, BatchProducer(address, compression="lz4") as producer:
        for topic, (partitions, config) in TOPICS.items():
            admin.create_topic(topic, partitions=partitions, config=config)
            for number in range(RECORDS):
                key = b"key %d" % (number % 50) if number % 3 else None
                value = b"%s %d %s" % (topic.encode(), number, b"x" * (number % 200))
                producer.send(topic, value, key=key, headers={"number": str(number)})
        producer.flush(60)
        for partition in range(4):
            assert admin.delete_records("orders", partition, 100) == 100
        admin.alter_topic("plain", {"retention.bytes": "1073741824"})


def topics_of(address: str, names: tuple[str, ...] = SURVIVE) -> list[TopicInfo]:
    """Describe the topics, with leaders, leader epochs and replicas blanked for comparison."""
    with Admin(address) as admin:
        found = [admin.describe_topic(name) for name in names]
    return [
        msgspec.structs.replace(
            topic,
            partitions=tuple(
                msgspec.structs.replace(row, leader=0, leader_epoch=0, replicas=())
                for row in topic.partitions
            ),
        )
        for topic in found
    ]


def test_topics_records_and_clients_survive_adoption(
    alone: CliBroker, tmp_path: Path, zookeeper: ZooKeeperChroot
) -> None:
    fill(alone.address)
    before = topics_of(alone.address)
    records = {topic: ask.everything_in(alone.address, topic) for topic in SURVIVE}
    assert sum(len(rows) for rows in records["orders"].values()) == RECORDS - 400
    producer = BatchProducer(alone.address)
    consumer = Consumer("plain", bootstrap_servers=alone.address)
    with producer, consumer:
        assert consumer.position("plain", 0) == RECORDS
        alone.kill()
        first = broker_in(tmp_path, zookeeper.hosts, 1, alone.address, "--adopt")
        first.start()
        try:
            for _ in range(2):
                assert topics_of(alone.address) == before
                for topic in SURVIVE:
                    assert ask.everything_in(alone.address, topic) == records[topic]
                assert {row.leader for row in ask.wait_for_leaders(alone.address, "orders")} == {1}
                # Repeating --adopt is harmless, even after kill -9.
                first.kill()
                end_session_of(first)
                first.start()
            # The producer and the consumer from before the adoption continue where they were.
            assert producer.send("plain", b"on").result(30).offset == RECORDS
            until(lambda: consumer.poll(0.1), "the running consumer gets the record")
            assert consumer.position("plain", 0) == RECORDS + 1
            assert producer.send("memory", b"anew").result(30).topic == "memory"
            check_second_broker(tmp_path, zookeeper.hosts, alone.address)
        finally:
            first.stop()
    result = ringlog("broker", "--listen", alone.address, "--data-dir", alone.data)
    assert result.returncode == 1
    assert b"belongs to cluster" in result.stderr
    assert b"ringlog broker --zookeeper HOST:PORT --id 1" in result.stderr


def check_second_broker(folder: Path, zookeeper: str, address: str) -> None:
    """Start a second broker, and check that old topics stay put and a new one uses both brokers."""
    second = broker_in(folder, zookeeper, 2)
    second.start()
    try:
        ask.wait_until_connected(address, 2)
        with Admin(second.place.address) as admin:
            assert sorted(admin.list_topics()) == sorted(TOPICS)
            admin.create_topic("both", partitions=8, replication_factor=1)
        assert {row.leader for row in ask.wait_for_leaders(address, "both")} == {1, 2}
        for topic, (partitions, _) in TOPICS.items():
            assert [row.leader for row in ask.wait_for_leaders(second.place.address, topic)] == [
                1
            ] * partitions
        came = ask.everything_in(second.place.address, "orders")
        assert came == ask.everything_in(address, "orders")
        with BatchProducer(second.place.address) as producer:
            for partition in range(8):
                producer.send("both", b"%d" % partition, partition=partition)
            producer.flush(30)
        both = ask.everything_in(address, "both")
        assert {number: [row.value for row in rows] for number, rows in both.items()} == {
            partition: [b"%d" % partition] for partition in range(8)
        }
    finally:
        second.stop()


def test_topic_name_conflict_prevents_adoption(
    alone: CliBroker, tmp_path: Path, zookeeper: ZooKeeperChroot
) -> None:
    alone.output_of("topic", "create", "Orders.eu", "--partitions", "2")
    alone.output_of("topic", "create", "other")
    alone.output_of("produce", "Orders.eu", stdin=b"mine\n")
    alone.stop()
    with LocalCluster(tmp_path / "cluster", zookeeper.hosts, brokers=1) as cluster:
        with cluster.admin() as admin:
            admin.create_topic("orders_eu")
        joining = broker_in(tmp_path, zookeeper.hosts, 2, "", "--adopt")
        joining.folder.mkdir(exist_ok=True)
        (tmp_path / "broker-1").rename(joining.data)
        joining.spawn()
        with pytest.raises(BrokerFailed, match="exited with code 1"):
            joining.wait_until_ready()
        assert "cannot adopt topic Orders.eu: the cluster already has" in joining.log()
        assert "delete one of the two" in joining.log()
        with cluster.admin() as admin:
            assert admin.list_topics() == ["orders_eu"]
            until(
                lambda: [row.broker_id for row in admin.describe_cluster().brokers] == [1],
                "the rejected broker is not registered",
            )
    joining.data.rename(alone.data)
    alone.start()
    assert alone.everything_in("Orders.eu") == b"mine\n"
    assert b"other" in alone.output_of("topic", "list")


@pytest.mark.parametrize(
    ("option", "value", "cause"),
    [
        ("--object-store", "s3://bucket/x?endpoint=http://127.0.0.1:1", "bucket|obstore"),
        ("--ready-file", "{folder}/missing/ready", "missing"),
    ],
)
def test_a_bad_setting_is_refused_before_the_adoption(
    alone, tmp_path, zookeeper, monkeypatch, option, value, cause
) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "")
    with Admin(alone.address) as admin:
        admin.create_topic("orders")
    alone.kill()
    done = ringlog(
        *("broker", "--adopt", "--id", "1", "--listen", f"{HOST}:0", "--data-dir", str(alone.data)),
        *("--peer-listen", f"{HOST}:0", "--zookeeper", zookeeper.hosts),
        *(option, value.format(folder=tmp_path)),
    )
    assert done.returncode != 0
    assert re.search(cause, done.stderr.decode())
    alone.start()
    with Admin(alone.address) as admin:
        assert admin.list_topics() == ["orders"]
