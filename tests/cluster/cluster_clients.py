"""What tests of whole clusters ask: who leads, who is missed, what is stored."""

import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from ringlog.client import Consumer
from ringlog.client.protocol import messages as m
from ringlog.client.record import Record
from ringlog.storage.types import TopicPartition
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.cluster.core_client import CoreClient
from tests.cluster.fault_world import LONG_SESSION, await_whole, status_of

PATIENCE_S = 60.0


def until(condition: Callable[[], object], what: str) -> None:
    """Wait for something that brokers bring about; `what` says so when they do not."""
    deadline = time.monotonic() + PATIENCE_S
    tick = threading.Event()
    while not condition():
        assert time.monotonic() < deadline, f"it did not come about: {what}"
        tick.wait(0.01)


@contextmanager
def cluster_of(
    folder: Path, zookeeper: str, brokers: int, settings: Mapping[str, str] = LONG_SESSION
) -> Iterator[LocalCluster]:
    """A cluster in which every broker is linked to every other, and knows of a controller."""
    with LocalCluster(folder, zookeeper, brokers=brokers, settings=settings) as cluster:
        await_whole(cluster)
        yield cluster


def until_settled(address: str, brokers: int) -> None:
    """Wait until one broker is linked to so many, itself too, and knows of a controller."""

    def is_settled() -> bool:
        rows = status_of(address).brokers
        return sum(row.registered and row.connected for row in rows) == brokers

    until(is_settled, f"{address} is linked to all brokers")
    controller(address)


def partitions(address: str, topic: str) -> list[m.PartitionMetadata]:
    """What one broker says of a topic's partitions, by number."""
    (found,) = _metadata(address, [topic]).topics
    assert found.error is None, found.error
    return found.partitions


def leaders(address: str, topic: str) -> list[int]:
    """Who leads each partition, as one broker says; -1: nobody."""
    return [row.leader for row in partitions(address, topic)]


def led(address: str, topic: str) -> list[m.PartitionMetadata]:
    """The partitions once one broker has heard of each leader, from itself, that it leads.

    Who creates a topic is answered when every broker that is linked knows the topic; that a leader
    has begun is told by each leader to each broker. Before that it may be named, without an epoch.
    """
    rows: list[m.PartitionMetadata] = []

    def are_told() -> bool:
        (found,) = _metadata(address, [topic]).topics
        rows[:] = found.partitions
        return found.error is None and all(
            row.leader >= 0 and row.leader_epoch >= 0 for row in rows
        )

    until(are_told, f"{address} knows the leaders of {topic}")
    return rows


def controller(address: str) -> int:
    """Id of the controller, once one broker knows of one."""
    until(lambda: _metadata(address, []).controller_id >= 0, f"{address} knows of a controller")
    return _metadata(address, []).controller_id


def _metadata(address: str, topics: list[str]) -> m.MetadataResponse:
    with CoreClient(address) as client:
        return client.call(m.ApiKey.METADATA, m.MetadataRequest(topics), m.MetadataResponse)[0]


def everything_in(
    bootstrap: str, topic: str, patience_s: float = PATIENCE_S
) -> dict[int, list[Record]]:
    """All records of a topic, by partition, each in the order in which they came."""
    found: dict[int, list[Record]] = defaultdict(list)
    reading = Consumer(topic, bootstrap_servers=bootstrap, auto_offset_reset="earliest")
    with reading as consumer:
        read_to_the_end(consumer, found, patience_s)
    return found


def read_to_the_end(
    consumer: Consumer, found: dict[int, list[Record]], patience_s: float = PATIENCE_S
) -> None:
    """Read what is stored now of one topic, behind the consumer's positions."""
    ends = consumer.end_offsets(consumer.assignment)
    deadline = time.monotonic() + patience_s
    while left := _unread(consumer, ends):
        assert time.monotonic() < deadline, f"{left} are not read: {consumer.health()}"
        for record in consumer.poll(1.0):
            found[record.partition].append(record)


def _unread(consumer: Consumer, ends: dict[TopicPartition, int]) -> list[TopicPartition]:
    return [one for one, end in ends.items() if consumer.position(*one) < end]
