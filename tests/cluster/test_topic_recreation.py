"""A topic is deleted and recreated while clients produce to it and consume from it.

The name stays the same but the UUID changes, so records of the old and the new topic are never
mixed.
"""

import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import TracebackType
from typing import Self

import pytest

from ringlog.client import (
    BatchProducer,
    Consumer,
    RinglogError,
    StaleTopic,
    UnknownPartition,
    UnknownTopic,
)
from ringlog.client.producer.delivery import Delivery
from ringlog.client.record import Record
from ringlog.storage.fs.local import RealDirectory
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.state.partition_identity import load_partition_identity
from ringlog.tools.launch.local_cluster import LocalBroker, LocalCluster
from tests.fixtures import cluster_queries as ask
from tests.fixtures.clusters import cluster_of, end_session_of, topic_node
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until
from tests.fixtures.wire_client import WireClient
from tests.fixtures.zookeeper import ZooKeeperChroot, zookeeper_client

PARTITIONS = 6
KEPT = 10 * PARTITIONS
BATCH = encode_batch([b"raw"], timestamps=1_700_000_000_000)

Incarnation = dict[int, list[bytes]]
"""The values that a consumer received between two topic errors, by partition."""


@pytest.fixture
def cluster(tmp_path: Path, zookeeper: ZooKeeperChroot) -> Iterator[LocalCluster]:
    with cluster_of(tmp_path / "cluster", zookeeper.hosts, 3) as cluster:
        yield cluster


class Traffic:
    """A background producer and consumer that keep running while `orders` is recreated."""

    def __init__(self, bootstrap: str) -> None:
        self.sent: list[tuple[bytes, Delivery]] = []
        self.incarnations: list[Incarnation] = [{}]
        self.failures: list[BaseException] = []
        self._bootstrap = bootstrap
        self._stopping = threading.Event()
        self._threads = [
            threading.Thread(target=self._guard, args=(job,)) for job in (self._write, self._read)
        ]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join()
        assert not self.failures, self.failures

    def until_acknowledged(self, since: int, count: int) -> None:
        """Wait until `count` of the records in `sent[since:]` have been acknowledged."""
        until(lambda: len(acknowledged(self.sent[since:])) >= count, "the producer gets through")

    def until_read(self, value: bytes) -> None:
        """Wait until the consumer has received `value`."""
        until(
            lambda: any(value in rows for rows in list(self.incarnations[-1].values())),
            f"the consumer reads {value!r}",
        )

    def _guard(self, job: Callable[[], None]) -> None:
        try:
            job()
        except BaseException as error:  # noqa: BLE001  reported by __exit__
            self.failures.append(error)

    def _write(self) -> None:
        with BatchProducer(
            self._bootstrap,
            max_block_ms=500,
            delivery_timeout_ms=10_000,
            linger_ms=0,
            raise_on_failure=False,
        ) as producer:
            while not self._stopping.wait(0.002):
                value = b"noise %d" % len(self.sent)
                try:
                    delivery = producer.send("orders", value, key=value)
                except RinglogError:
                    continue
                self.sent.append((value, delivery))

    def _read(self) -> None:
        with Consumer(bootstrap_servers=self._bootstrap, auto_offset_reset="earliest") as consumer:
            while not self._stopping.is_set():
                try:
                    if not consumer.assignment:
                        consumer.subscribe("orders")
                    for record in consumer.poll(0.05):
                        assert isinstance(record.value, bytes)
                        self.incarnations[-1].setdefault(record.partition, []).append(record.value)
                except StaleTopic, UnknownTopic, UnknownPartition:
                    consumer.assign([])
                    self.incarnations.append({})


def acknowledged(sent: list[tuple[bytes, Delivery]]) -> set[bytes]:
    return {value for value, open_one in sent if open_one.done() and not open_one.exception(0)}


def uuids_on_disk(broker: LocalBroker) -> Counter[bytes]:
    """Count the `orders` partitions in a broker's data directory, by topic UUID."""
    found: Counter[bytes] = Counter()
    paths = set(broker.data.glob("orders-*")) - set(broker.data.glob("*.deleted"))
    for path in paths:
        identity = load_partition_identity(RealDirectory(str(path)))
        found[identity.topic_uuid.bytes] += 1
    return found


def has_pending_deletions(cluster: LocalCluster) -> bool:
    with cluster.admin() as admin:
        return admin.cluster_status().pending_deletions > 0


def kill(cluster: LocalCluster, broker_id: int) -> None:
    """Kill a broker and remove its ZooKeeper registration."""
    cluster.kill_broker(broker_id)
    end_session_of(cluster.broker(broker_id))


def test_records_of_old_and_new_topic_are_never_mixed(cluster: LocalCluster) -> None:
    uuids: list[bytes] = []
    of_before: set[bytes] = set()
    with Traffic(cluster.bootstrap_servers) as traffic:
        for turn, dead in enumerate((None, 2, None, 3)):
            if dead is not None:
                kill(cluster, dead)
            alive = [one for one in cluster.brokers if one.place.broker_id != dead]
            with cluster.admin() as admin:
                if uuids:
                    of_before = acknowledged(traffic.sent)
                    admin.delete_topic("orders")
                uuids.append(
                    admin.create_topic(
                        "orders", partitions=PARTITIONS, replication_factor=1
                    ).topic_uuid
                )
            since = len(traffic.sent)
            kept = [b"kept %d %d" % (turn, number) for number in range(KEPT)]
            bootstrap = [one.address for one in alive]
            with BatchProducer(bootstrap) as producer:
                for number, value in enumerate(kept):
                    producer.send("orders", value, partition=number % PARTITIONS)
                producer.flush(60)
            traffic.until_acknowledged(since, 20)
            traffic.until_read(kept[-1])
            of_now = acknowledged(traffic.sent[since:])
            if dead is not None:
                cluster.start_broker(dead)
            for address in cluster.addresses:
                check_holds(address, [*kept, *of_now], of_before)
    until(lambda: not has_pending_deletions(cluster), "no deletion is pending")
    assert len(set(uuids)) == len(uuids)
    on_disk = sum((uuids_on_disk(broker) for broker in cluster.brokers), Counter())
    assert on_disk == {uuids[-1]: PARTITIONS}
    check_incarnations(traffic.incarnations, turns=len(uuids))


def check_holds(address: str, own: list[bytes], foreign: set[bytes]) -> None:
    came: dict[bytes, int] = defaultdict(int)
    for records in ask.everything_in(address, "orders").values():
        for record in records:
            assert isinstance(record.value, bytes)
            came[record.value] += 1
    assert set(came.values()) == {1}
    assert came.keys() >= set(own)
    assert not came.keys() & foreign
    turns = {value.split()[1] for value in came if value.startswith(b"kept")}
    assert len(turns) == 1


def check_incarnations(lives: list[Incarnation], *, turns: int) -> None:
    """Assert that the consumer saw each deletion, and never mixed old and new records."""
    assert len(lives) >= turns
    seen = set()
    for life in lives:
        for values in life.values():
            of_turns = {value.split()[1] for value in values if value.startswith(b"kept")}
            assert len(of_turns) <= 1
            seen |= of_turns
            assert len(set(values)) == len(values)
    assert seen == {b"%d" % turn for turn in range(turns)}


def test_restarted_broker_removes_topic_deleted_while_it_was_down(
    cluster: LocalCluster,
) -> None:
    with cluster.admin() as admin:
        old = admin.create_topic("orders", partitions=PARTITIONS, replication_factor=1).topic_uuid
        rows = ask.wait_for_leaders(cluster.addresses[0], "orders")
        dead = rows[0].leader
        held = uuids_on_disk(cluster.broker(dead))
        assert held == {old: [row.leader for row in rows].count(dead)}
        kill(cluster, dead)
        admin.delete_topic("orders")
        assert admin.list_topics() == []
        assert uuids_on_disk(cluster.broker(dead)) == held
        assert has_pending_deletions(cluster)
        # The name can be reused at once, and the new topic is placed on the live brokers.
        new = admin.create_topic("orders", partitions=PARTITIONS, replication_factor=1).topic_uuid
        survivor = next(one for one in cluster.brokers if one.place.broker_id != dead)
        replicas = {row.leader for row in ask.wait_for_leaders(survivor.place.address, "orders")}
        assert replicas == {1, 2, 3} - {dead}
        cluster.start_broker(dead)
        until(lambda: not has_pending_deletions(cluster), "the restarted broker drops its replicas")
        assert uuids_on_disk(cluster.broker(dead)) == {}
        until(
            lambda: not list(cluster.broker(dead).data.glob("*.deleted")),
            "the files are removed",
        )
        assert admin.describe_topic("orders").topic_uuid == new


def test_topic_creation_succeeds_right_after_a_broker_dies(
    cluster: LocalCluster, zookeeper: ZooKeeperChroot
) -> None:
    controller = ask.controller(cluster.addresses[0])
    dead = next(one.place.broker_id for one in cluster.brokers if one.place.broker_id != controller)
    with (
        cluster.admin() as admin,
        zookeeper_client(zookeeper.hosts) as client,
        ThreadPoolExecutor(1) as pool,
    ):
        # The dead broker is still registered, so the first attempt uses it and is rolled back.
        cluster.kill_broker(dead)
        made = pool.submit(admin.create_topic, "orders", PARTITIONS, 1)
        until(lambda: topic_node(client, "orders"), "the first attempt is registered")
        end_session_of(cluster.broker(dead))
        made.result(WAIT_TIMEOUT_S)
    address = cluster.broker(controller).address
    assert {row.leader for row in ask.wait_for_leaders(address, "orders")} == {1, 2, 3} - {dead}
    cluster.start_broker(dead)
    until(lambda: not has_pending_deletions(cluster), "nothing of the first attempt is left")
    assert not list(cluster.broker(dead).data.glob("orders-*"))


def test_consumer_that_missed_recreation_gets_an_error_instead_of_new_records(
    cluster: LocalCluster,
) -> None:
    with (
        cluster.admin() as admin,
        BatchProducer(cluster.addresses[0]) as producer,
        Consumer(bootstrap_servers=cluster.addresses[1], fetch_max_wait_ms=10) as consumer,
    ):
        old = admin.create_topic("orders", partitions=PARTITIONS, replication_factor=1).topic_uuid
        consumer.subscribe("orders")
        consumer.seek_to_end()
        consumer.pause(*consumer.assignment)  # it sends no fetches, so it misses the deletion
        admin.delete_topic("orders")
        new = admin.create_topic("orders", partitions=PARTITIONS, replication_factor=1).topic_uuid
        for number in range(PARTITIONS):
            producer.send("orders", b"new", partition=number).result(30)
        consumer.resume(*consumer.assignment)
        with pytest.raises((StaleTopic, UnknownTopic)):
            until(lambda: consumer.poll(0.1), "the stale consumer raises an error")
        for row in ask.wait_for_leaders(cluster.addresses[0], "orders"):
            with WireClient(cluster.broker(row.leader).place.address) as client:
                with pytest.raises(StaleTopic):
                    client.fetch("orders", 0, partition=row.partition, topic_uuid=old)
                with pytest.raises(StaleTopic):
                    client.produce("orders", BATCH, partition=row.partition, topic_uuid=old)
                assert client.fetch("orders", 0, partition=row.partition, topic_uuid=new)[1]
        consumer.seek_to_beginning()
        found: dict[int, list[Record]] = defaultdict(list)
        ask.read_to_the_end(consumer, found)
        assert {number: [row.value for row in rows] for number, rows in found.items()} == {
            number: [b"new"] for number in range(PARTITIONS)
        }
