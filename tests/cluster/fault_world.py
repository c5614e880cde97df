"""A cluster with records flowing through it, for tests that take its ZooKeeper away."""

import contextlib
import json
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from pathlib import Path
from types import TracebackType
from typing import Self

from kazoo.client import KazooClient
from kazoo.exceptions import NoNodeError

from ringlog.client import Admin, BatchProducer, Consumer, TopicPartition
from ringlog.client.cluster_info import ClusterStatus
from ringlog.client.errors import (
    InvalidReplicationFactor,
    RegistryUnavailable,
    RinglogError,
    TopicExists,
    UnknownTopic,
)
from ringlog.tools.launch.local_cluster import LocalBroker, LocalCluster
from tests.cluster.registry_world import until

SHORT_SESSION_MS = 1500
PARTITIONS = 6
PATIENCE_S = 60.0

SHORT_SESSION = {"RINGLOG_ZOOKEEPER_SESSION_TIMEOUT_MS": str(SHORT_SESSION_MS)}
"""Settings of a broker whose death ZooKeeper notices soon.

A stall of the machine of a second ends such a session, too: whoever needs it counts no sessions
and administers with `administer`. The default, 6 s, outlives a stall of 3 s.
"""

LONG_SESSION = {"RINGLOG_ZOOKEEPER_SESSION_TIMEOUT_MS": "20000"}
"""Settings of a broker whose session no stall of this machine ends.

Nobody waits for the end of that of a broker that was killed: see `end_session_of`.
"""

FAST_S = 15.0
"""A refusal that is told at once, on a machine that stalls. The request's own time is 30 s."""


class Traffic:
    """One producer and one consumer of a topic, running inside a `with`.

    The producer sends rounds: one record to each partition, acknowledged before the next round.
    No delivery may fail. At the end each record was read once, in its place.
    """

    def __init__(self, addresses: Iterable[str], topic: str = "orders") -> None:
        self._addresses = list(addresses)
        self._topic = topic
        self._stop = threading.Event()
        self._ended = threading.Event()
        self._sent = 0
        self._acked = 0
        self._read: dict[int, list[bytes]] = defaultdict(list)
        self._errors: list[BaseException] = []
        self.longest_ms = 0.0
        """The longest time a round took."""
        self._threads = [
            threading.Thread(target=self._guarded, args=(run,), name=name)
            for run, name in ((self._produce, "traffic-out"), (self._consume, "traffic-in"))
        ]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        self.advance(1)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        producer, consumer = self._threads
        try:
            self._stop.set()
            producer.join()
            if error is None:
                self._check()
        finally:
            self._ended.set()
            consumer.join()

    def advance(self, rounds: int = 20) -> None:
        """Return when that many rounds that had not begun yet are stored and read."""
        goal = self._sent + rounds
        until(lambda: self._is_at(goal), patience_s=PATIENCE_S)

    def run_for(self, duration_ms: int) -> None:
        """Rounds for at least that long."""
        end_s = time.monotonic() + duration_ms / 1000
        while time.monotonic() < end_s:
            self.advance(1)

    def _is_at(self, goal: int) -> bool:
        assert not self._errors, self._errors
        lengths = [len(self._read[partition]) for partition in range(PARTITIONS)]
        return self._acked >= goal and min(lengths) >= goal

    def _check(self) -> None:
        until(lambda: self._is_at(self._acked), patience_s=PATIENCE_S)
        for read in self._read.values():
            assert read == [b"%d" % number for number in range(len(read))]

    def _guarded(self, run: Callable[[], None]) -> None:
        try:
            run()
        except BaseException as error:  # noqa: BLE001  the test's thread raises it
            self._errors.append(error)

    def _produce(self) -> None:
        with BatchProducer(self._addresses, delivery_timeout_ms=20_000) as producer:
            while not self._stop.wait(0.005):  # leaves some of the machine to the brokers
                began_s = time.monotonic()
                value = b"%d" % self._sent
                self._sent += 1
                deliveries = [
                    producer.send(self._topic, value, partition=partition)
                    for partition in range(PARTITIONS)
                ]
                for delivery in deliveries:
                    delivery.result(PATIENCE_S)
                self._acked += 1
                self.longest_ms = max(self.longest_ms, (time.monotonic() - began_s) * 1000)

    def _consume(self) -> None:
        with Consumer(bootstrap_servers=self._addresses, auto_offset_reset="earliest") as consumer:
            consumer.assign([TopicPartition(self._topic, n) for n in range(PARTITIONS)])
            while not self._ended.is_set():
                for record in consumer.poll(0.2):
                    if record.value.isdigit():  # else another producer's
                        self._read[record.partition].append(record.value)


def status_of(address: str) -> ClusterStatus:
    """The cluster as the broker at `address` sees it."""
    with Admin(address, bootstrap_timeout_ms=15_000) as admin:
        return admin.cluster_status()


def go_on_without_zookeeper(cluster: LocalCluster) -> None:
    """Let brokers that start from now on, and have served before, not wait for ZooKeeper."""
    for broker in cluster.brokers:
        broker.settings = {**broker.settings, "RINGLOG_ZOOKEEPER_START_TIMEOUT_MS": "500"}


def await_whole(cluster: LocalCluster, broker_ids: Collection[int] | None = None) -> int:
    """Wait until those brokers (None: all) are linked and agree that they are all registered ones.

    Gives the controller's id.
    """
    every = [broker.place.broker_id for broker in cluster.brokers]
    wanted = every if broker_ids is None else sorted(broker_ids)
    addresses = [cluster.broker(broker_id).address for broker_id in wanted]

    def controller() -> int | None:
        seen = [status_of(address) for address in addresses]
        registered = [[row.broker_id for row in each.brokers if row.registered] for each in seen]
        connected = all(each.registry_connected and not each.registry_trouble for each in seen)
        # Who changes something is answered when every broker that is linked knows of it.
        linked = all(row.connected for each in seen for row in each.brokers if row.registered)
        controllers = {each.controller for each in seen}
        if any(row != wanted for row in registered) or len(controllers) > 1:
            return None
        if not (connected and linked):
            return None
        return controllers.pop() if controllers != {-1} else None

    return until(controller, patience_s=PATIENCE_S)


def administer(
    cluster: LocalCluster,
    change: Callable[[Admin], object],
    *,
    broker_ids: Collection[int] | None = None,
    done: type[RinglogError] | tuple[()] = (),
) -> None:
    """Make a change of a whole cluster that is not itself what is tested.

    A stall of this machine may cost a session, and a change is refused then: it is made again once
    the brokers (None: all) are back. `done` is how it is refused when it was made all the same.
    """
    refused: list[RinglogError] = []

    def is_made() -> bool:
        await_whole(cluster, broker_ids)
        with _admin_of(cluster, broker_ids) as admin:
            try:
                change(admin)
            except (RegistryUnavailable, InvalidReplicationFactor) as error:
                refused.append(error)
                return False
            except done:
                if not refused:
                    raise
        return True

    try:
        until(is_made, patience_s=PATIENCE_S)
    except AssertionError as failure:
        failure.add_note(f"the change was refused {len(refused)} times: {refused[-1:]}")
        raise


def _admin_of(cluster: LocalCluster, broker_ids: Collection[int] | None) -> Admin:
    """Begins at those brokers (None: all): another one may have no registry to look into."""
    wanted = [one.place.broker_id for one in cluster.brokers] if broker_ids is None else broker_ids
    return Admin([cluster.broker(broker_id).address for broker_id in wanted])


def create_topic(
    cluster: LocalCluster,
    name: str,
    partitions: int = 1,
    replication_factor: int = 1,
    *,
    broker_ids: Collection[int] | None = None,
) -> bytes:
    """Create a topic of a cluster in which these brokers (None: all) run; its UUID."""
    administer(
        cluster,
        lambda admin: admin.create_topic(name, partitions, replication_factor),
        broker_ids=broker_ids,
        done=TopicExists,
    )
    with _admin_of(cluster, broker_ids) as admin:
        return admin.describe_topic(name).topic_uuid


def delete_topic(
    cluster: LocalCluster, name: str, *, broker_ids: Collection[int] | None = None
) -> None:
    """Delete a topic of a cluster in which these brokers (None: all) run."""
    administer(
        cluster, lambda admin: admin.delete_topic(name), broker_ids=broker_ids, done=UnknownTopic
    )


def make_topic(cluster: LocalCluster, name: str = "orders", partitions: int = PARTITIONS) -> bytes:
    """Create a topic with parts on every broker, of one replica each; its UUID."""
    wanted = {broker.place.broker_id for broker in cluster.brokers}

    def made_everywhere() -> bytes | None:
        topic_uuid = create_topic(cluster, name, partitions)
        with cluster.admin() as admin:
            rows = admin.describe_topic(name).partitions
        if {holder for row in rows for holder in row.replicas} == wanted:
            return topic_uuid
        delete_topic(cluster, name)  # a broker's session had ended, and it was left out
        return None

    def is_led_by_all() -> bool:
        with cluster.admin() as admin:
            found = admin.describe_topic(name)
        return {row.leader for row in found.partitions} == wanted

    topic_uuid = until(made_everywhere, patience_s=PATIENCE_S)
    until(is_led_by_all, patience_s=PATIENCE_S)
    return topic_uuid


def send(addresses: Iterable[str], value: bytes, topic: str = "orders") -> None:
    """One record to each partition, through clients of their own."""
    with BatchProducer(list(addresses), delivery_timeout_ms=20_000) as producer:
        deliveries = [producer.send(topic, value, partition=n) for n in range(PARTITIONS)]
        for delivery in deliveries:
            delivery.result(PATIENCE_S)


def read(addresses: Iterable[str], topic: str = "orders") -> list[list[bytes]]:
    """All values of a topic's partitions, by a client of its own."""
    found: list[list[bytes]] = [[] for _ in range(PARTITIONS)]
    with Consumer(
        topic, bootstrap_servers=list(addresses), auto_offset_reset="earliest"
    ) as consumer:
        goal = sum(consumer.end_offsets(consumer.assignment).values())
        while sum(map(len, found)) < goal:
            records = consumer.poll(PATIENCE_S)
            assert records, f"{found} within {PATIENCE_S} s"
            for record in records:
                found[record.partition].append(record.value)
    return found


def refusal(address: str, name: str = "not-made") -> tuple[RinglogError, float]:
    """What creating a topic through one broker is refused with, and after how many seconds."""
    with Admin(address) as admin:
        began_s = time.monotonic()
        try:
            admin.create_topic(name, replication_factor=1)
        except RinglogError as error:
            return error, time.monotonic() - began_s
    raise AssertionError(f"{address} made a topic")


@contextlib.contextmanager
def looking(hosts: str) -> Iterator[KazooClient]:
    """A plain client of ZooKeeper with a long session."""
    client = KazooClient(hosts, timeout=30)
    client.start(timeout=PATIENCE_S)
    try:
        yield client
    finally:
        client.stop()
        client.close()


def end_session_of(broker: LocalBroker) -> None:
    """Take what a killed broker holds out of ZooKeeper, as the end of its session does in time.

    Who is controller goes last, so that its successor knows that it is not there.
    """
    broker_path = f"/ringlog/brokers/ids/{broker.place.broker_id}"
    with looking(broker.place.zookeeper) as client:
        held = client.exists(broker_path)
        for path in (broker_path, "/ringlog/controller"):
            found = client.exists(path)
            if held is None or found is None or found.ephemeralOwner != held.ephemeralOwner:
                continue
            with contextlib.suppress(NoNodeError):  # it has just ended by itself
                client.delete(path)


def start_killed(cluster: LocalCluster, *broker_ids: int) -> None:
    """Start brokers that were killed; none of them waits for its dead session."""
    for broker_id in broker_ids:
        end_session_of(cluster.broker(broker_id))
    for broker_id in broker_ids:
        cluster.broker(broker_id).spawn()
    for broker_id in broker_ids:
        cluster.broker(broker_id).wait_until_ready()


def topic_node(client: KazooClient, name: str) -> dict[str, object]:
    """What the registry holds of a topic; empty: nothing."""
    try:
        found: dict[str, object] = json.loads(client.get(f"/ringlog/topics/{name}")[0])
    except NoNodeError:
        return {}
    return found


def registered_ids(client: KazooClient) -> list[int]:
    """Ids of the brokers that have a znode."""
    return sorted(map(int, client.get_children("/ringlog/brokers/ids")))


def registrations(client: KazooClient) -> int:
    """How often broker nodes have come or gone."""
    stat = client.exists("/ringlog/brokers/ids")
    assert stat is not None
    return int(stat.cversion)


def directories(cluster: LocalCluster) -> dict[str, set[str]]:
    """Names in each broker's data directory."""
    return {
        broker.data.name: {path.name for path in _parts(broker.data)} for broker in cluster.brokers
    }


def _parts(data: Path) -> list[Path]:
    return [path for path in data.iterdir() if path.is_dir()]
