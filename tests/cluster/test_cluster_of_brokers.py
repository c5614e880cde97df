"""Unreplicated topics on three brokers: partition placement, broker kills and recovery."""

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from ringlog.client import BatchProducer, Consumer, DeadlineExceeded, LeaderNotAvailable
from ringlog.client.errors import DeliveryUnknown, RinglogError, error_from
from ringlog.storage.records.codec import encode_batch
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.cluster.log_files import real_files
from tests.fixtures import cluster_queries as ask
from tests.fixtures.clusters import cluster_of, end_session_of, make_topic, restart_killed
from tests.fixtures.waiting import until
from tests.fixtures.wire_client import WireClient
from tests.fixtures.zookeeper import ZooKeeperChroot

PARTITIONS = 24
BOUND = math.ceil(1.25 * PARTITIONS / 3)
KEYS = 1000

Places = list[tuple[int, int]]
"""The (partition, offset) of each line, in the order sent."""


@pytest.fixture
def cluster(tmp_path: Path, zookeeper: ZooKeeperChroot) -> Iterator[LocalCluster]:
    with cluster_of(tmp_path / "cluster", zookeeper.hosts, 3) as cluster:
        yield cluster


def send(
    bootstrap: str, topic: str, lines: Sequence[bytes], keys: Sequence[bytes | None]
) -> Places:
    """Produce the lines and return where each was stored."""
    with BatchProducer(bootstrap, batch_size=64) as producer:
        deliveries = [
            producer.send(topic, line, key=key) for key, line in zip(keys, lines, strict=True)
        ]
        producer.flush(60)
    results = [delivery.result(0) for delivery in deliveries]
    return [(result.partition, result.offset) for result in results]


def check_stored(
    bootstrap: str,
    topic: str,
    lines: Sequence[bytes],
    keys: Sequence[bytes | None],
    places: Places,
) -> None:
    """Assert that the topic holds exactly these lines, at their acknowledged offsets."""
    came = ask.everything_in(bootstrap, topic)
    for records in came.values():
        assert [record.offset for record in records] == list(range(len(records)))
    by_place = {(row.partition, row.offset): row for rows in came.values() for row in rows}
    assert len(by_place) == len(places) == len(set(places))
    assert [by_place[place].value for place in places] == lines
    assert [by_place[place].key for place in places] == keys


def check_shares(address: str, topic: str) -> None:
    rows = ask.wait_for_leaders(address, topic)
    for share in (
        Counter(row.leader for row in rows),
        Counter(broker for row in rows for broker in row.replicas),
    ):
        assert set(share) == {1, 2, 3}
        assert sum(share.values()) == PARTITIONS
        assert max(share.values()) <= BOUND


def test_files_in_24_partitions_are_readable_via_every_broker_after_kill_9(
    cluster: LocalCluster,
) -> None:
    lines = [line for path in real_files() for line in path.read_bytes().split(b"\n")]
    keys: dict[str, list[bytes | None]] = {
        "plain": [None] * len(lines),
        "keyed": [b"key %d" % (number % KEYS) for number in range(len(lines))],
    }
    places = {}
    for topic in keys:
        make_topic(cluster, topic, PARTITIONS)
        check_shares(cluster.addresses[0], topic)
    for topic, address in zip(keys, cluster.addresses, strict=False):
        places[topic] = send(address, topic, lines, keys[topic])
    assert {partition for partition, _ in places["keyed"]} == set(range(PARTITIONS))
    homes = {(key, place[0]) for key, place in zip(keys["keyed"], places["keyed"], strict=True)}
    assert len(homes) == KEYS, "a key is in two partitions"
    for is_killed in (False, True):
        if is_killed:
            cluster.kill()
            restart_killed(cluster, 1, 2, 3)
        for topic, of_lines in keys.items():
            for address in cluster.addresses:
                check_stored(address, topic, lines, of_lines, places[topic])


def check_others_serve(producer: BatchProducer, consumer: Consumer, others: list[int]) -> None:
    """Produce one record to each of the partitions `others`, and wait until all are consumed."""
    expected = {producer.send("orders", b"on", partition=number).result(30) for number in others}
    left = {(meta.partition, meta.offset) for meta in expected}

    def read() -> bool:
        left.difference_update((row.partition, row.offset) for row in consumer.poll(0.1))
        return not left

    until(read, "the records of the other partitions are read")


def check_dead_broker_is_named(address: str, others: list[int], dead: int) -> None:
    """Assert that only the dead broker's partitions are leaderless, and that errors name it."""
    until(lambda: ask.leaders(address, "orders").count(-1) > 0, "a partition is leaderless")
    rows = ask.partitions(address, "orders")
    assert [row.partition for row in rows if row.leader >= 0] == others
    for row in rows:
        if row.leader >= 0:
            continue
        number = row.partition
        assert row.error is not None
        for error in (error_from(row.error), request_error(address, number)):
            assert isinstance(error, LeaderNotAvailable)
            assert error.retriable
            assert error.cause == (
                f"partition orders-{number} has no leader; "
                f"its replicas are on broker {dead} (not there)"
            )


def request_error(address: str, number: int) -> RinglogError:
    batch = encode_batch([b"refused"], timestamps=1_700_000_000_000)
    with WireClient(address) as client, pytest.raises(RinglogError) as refused:
        client.produce("orders", batch, partition=number)
    with WireClient(address) as client, pytest.raises(type(refused.value)):
        client.fetch("orders", 0, partition=number)
    return refused.value


def test_errors_name_killed_broker_and_other_partitions_keep_working(cluster: LocalCluster) -> None:
    with cluster.admin() as admin:
        admin.create_topic("orders", partitions=PARTITIONS, replication_factor=1)
    leaders = [row.leader for row in ask.wait_for_leaders(cluster.addresses[0], "orders")]
    dead = ask.controller(cluster.addresses[0])
    survivors = [one.address for one in cluster.brokers if one.place.broker_id != dead]
    others = [number for number, leader in enumerate(leaders) if leader != dead]
    with (
        BatchProducer(survivors, delivery_timeout_ms=120_000) as producer,
        BatchProducer(survivors, delivery_timeout_ms=3_000) as impatient,
        Consumer("orders", bootstrap_servers=survivors, auto_offset_reset="earliest") as consumer,
    ):
        check_others_serve(producer, consumer, list(range(PARTITIONS)))
        cluster.kill_broker(dead)
        missing = [number for number in range(PARTITIONS) if number not in others]
        open_ones = [producer.send("orders", b"off", partition=number) for number in missing]
        for _ in range(10):
            check_others_serve(producer, consumer, others)
        # The records for the dead broker are still pending, so they did not block the others.
        assert not any(delivery.done() for delivery in open_ones)
        end_session_of(cluster.broker(dead))
        for address in survivors:
            check_dead_broker_is_named(address, others, dead)
        message = f"its replicas are on broker {dead} (not there)"
        until(lambda: message in consumer.health().why, "health() names the dead broker")
        assert (consumer.health().state, consumer.health().halted) == ("waiting", ())
        lost = [impatient.send("orders", b"lost", partition=number) for number in missing]
        for number, delivery in zip(missing, lost, strict=True):
            error = delivery.exception(30)
            assert isinstance(error, DeadlineExceeded)
            # The outcome is unknown if the record was sent before the client noticed the kill.
            assert error.retriable or isinstance(error, DeliveryUnknown)
            assert f"orders-{number}" in error.cause
            assert message in error.cause
        check_others_serve(producer, consumer, others)
        restart_killed(cluster, dead)
        assert all(delivery.result(60).offset > 0 for delivery in open_ones)
        check_others_serve(producer, consumer, list(range(PARTITIONS)))
        until(lambda: consumer.health().state == "ok", "the consumer is healthy again")
    assert [row.leader for row in ask.wait_for_leaders(survivors[0], "orders")] == leaders
    while_dead = {
        number: [b"on"] * 11 if number in others else [b"off"] for number in range(PARTITIONS)
    }
    stored = {number: [b"on", *rows, b"on"] for number, rows in while_dead.items()}
    for address in cluster.addresses:
        came = ask.everything_in(address, "orders")
        assert {number: [row.value for row in rows] for number, rows in came.items()} == stored
