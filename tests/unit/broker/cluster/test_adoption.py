"""Adoption of a standalone broker: step order, conflicts, and crashes between steps."""

import contextlib
import random
from collections.abc import Iterator, Sequence
from uuid import UUID

import msgspec
import pytest

from ringlog.broker.cluster.adoption import ADOPTED_NAME, adopt, delete_stale_cache
from ringlog.registry.errors import RegistryRefused, RegistryUnreachable
from ringlog.registry.features import FEATURE_LEVEL, REGISTERED_VERSION, check_brokers
from ringlog.registry.interface import Membership
from ringlog.registry.model import (
    Assignment,
    BrokerInfo,
    DeletedTopic,
    RegistryState,
    TopicInfo,
    TopicState,
)
from ringlog.registry.standalone import FILE_NAME
from ringlog.storage.errors import DamagedState
from ringlog.storage.fs.interface import Directory
from ringlog.storage.fs.state_file import write_state
from ringlog.storage.state.data_directory import (
    DataDirectory,
    RegistryKind,
    open_data_directory,
    peek_identity,
)
from ringlog.storage.state.partition_identity import PartitionIdentity, save_partition_identity
from ringlog.storage.types import BrokerId
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import SimulatedCrash, SimulatedDisk

ONE = BrokerId(1)
NAMES = ("orders", "returns")


class Cluster:
    """A fake registry that outlives the broker. Set `down` or `forgetful` to make it fail."""

    def __init__(self) -> None:
        self.state = RegistryState()
        self.brokers: tuple[BrokerInfo, ...] = ()
        self.published: list[tuple[str, ...]] = []
        self.down = False
        self.forgetful = False
        self.connected = True

    def view(self) -> RegistryState:
        return self.state

    def require_feature_level(self, action) -> None:
        check_brokers(self.brokers, FEATURE_LEVEL, action)

    def membership(self) -> Membership:
        trouble = "" if self.connected else "ZooKeeper is not responding"
        return Membership(self.brokers, connected=self.connected, trouble=trouble)

    def adopt(self, topics: Sequence[TopicInfo]) -> None:
        if self.down:
            raise RegistryUnreachable("ZooKeeper is away")
        self.published.append(tuple(topic.name for topic in topics))
        if not self.forgetful:
            added = {topic.name: topic for topic in topics}
            self.state = msgspec.structs.replace(self.state, topics={**self.state.topics, **added})


def uuid_of(name: str) -> bytes:
    return name.encode().ljust(16, b"-")


def topic(name: str, **settings: str) -> TopicInfo:
    partitions = (Assignment((0,)),) * 2
    return TopicInfo(name, uuid_of(name), TopicState.ONLINE, settings, partitions, created_ms=1)


def stand_alone(directory: Directory, *topics: TopicInfo) -> None:
    """Create the data directory of a stopped standalone broker."""
    opened = open_data_directory(
        directory, cluster_id="alone", broker_id=BrokerId(0), rng=random.Random(1)
    )
    state = RegistryState(5, {row.name: row for row in topics})
    write_state(directory, FILE_NAME, state, format=1)
    for row in topics:
        if row.config.get("storage") == "memory":
            continue
        for number in range(len(row.partitions)):
            make_partition(directory, row.name, number)
    directory.sync()
    opened.close()


def make_partition(directory: Directory, name: str, number: int, uuid: bytes = b"") -> None:
    directory.make_directory(f"{name}-{number}")
    identity = PartitionIdentity(
        topic=name, topic_uuid=UUID(bytes=uuid or uuid_of(name)), partition=number, created_ms=1
    )
    save_partition_identity(directory.subdirectory(f"{name}-{number}"), identity)


@contextlib.contextmanager
def adopting(directory: Directory) -> Iterator[DataDirectory]:
    data = open_data_directory(
        directory,
        cluster_id=None,
        broker_id=ONE,
        rng=random.Random(2),
        registry=RegistryKind.ZOOKEEPER,
        adopt=True,
    )
    try:
        yield data
    finally:
        data.close()


def run(directory: Directory, cluster: Cluster) -> DataDirectory:
    with adopting(directory) as data:
        adopt(data, cluster, cluster_id="c", broker_id=ONE)
        return data


@pytest.fixture
def disk() -> SimulatedDisk:
    made = SimulatedDisk()
    stand_alone(made.directory(), *map(topic, NAMES))
    return made


def snapshot(directory: Directory, *, below: str = "") -> dict[str, bytes]:
    """Return all files in the data directory and its partitions, except the lock."""
    found = {}
    for name in directory.names():
        if name == "lock":
            continue
        if name[-2] == "-":
            found.update(snapshot(directory.subdirectory(name), below=f"{name}/"))
        else:
            file = directory.open(name)
            found[below + name] = file.pread(file.size_bytes(), 0)
            file.close()
    return found


def test_adoption_keeps_topics_uuids_and_directories(disk: SimulatedDisk) -> None:
    root, cluster = disk.directory(), Cluster()
    before = snapshot(root)
    directory_id = open_id(root)
    data = run(root, cluster)
    assert cluster.published == [NAMES]
    rows = (Assignment((1,), directories=(directory_id,)),) * 2
    for name, row in cluster.state.topics.items():
        assert row == msgspec.structs.replace(topic(name), partitions=rows)
    identity = data.identity
    assert (identity.cluster_id, identity.broker_id) == ("c", 1)
    assert identity.directory_id == directory_id
    assert identity == peek_identity(root)
    after = snapshot(root)
    # No partition file was written, and the registry file was only renamed.
    assert after.pop(ADOPTED_NAME) == before.pop(FILE_NAME)
    assert after.pop("broker.json") != before.pop("broker.json")
    assert after == before


def open_id(directory: Directory) -> str:
    identity = peek_identity(directory)
    assert identity is not None
    return identity.directory_id


def test_second_adoption_does_nothing(
    disk: SimulatedDisk, caplog: pytest.LogCaptureFixture
) -> None:
    root, cluster = disk.directory(), Cluster()
    run(root, cluster)
    before = snapshot(root)
    cluster.down = True
    with caplog.at_level("INFO"):
        run(root, cluster)
    assert [record.getMessage() for record in caplog.records] == [
        "adopt: the data directory already belongs to the cluster, nothing to do"
    ]
    assert snapshot(root) == before


def test_broker_without_topics_is_adopted() -> None:
    disk, cluster = SimulatedDisk(), Cluster()
    stand_alone(disk.directory())
    assert run(disk.directory(), cluster).identity.registry is RegistryKind.ZOOKEEPER
    assert cluster.published == []


def test_in_memory_topic_is_adopted_without_a_directory() -> None:
    disk, cluster = SimulatedDisk(), Cluster()
    stand_alone(disk.directory(), topic("fleeting", storage="memory"))
    run(disk.directory(), cluster)
    assert cluster.published == [("fleeting",)]


def assert_refused(disk: SimulatedDisk, cluster: Cluster, text: str) -> Exception:
    """Check that the adoption is rejected before anything is published or changed."""
    before = snapshot(disk.directory())
    with adopting(disk.directory()) as data, pytest.raises(RegistryRefused, match=text) as caught:
        adopt(data, cluster, cluster_id="c", broker_id=ONE)
    assert caught.value.hint
    assert cluster.published == []
    assert snapshot(disk.directory()) == before
    assert data.identity.registry is RegistryKind.STANDALONE
    return caught.value


def test_missing_partition_is_rejected(disk: SimulatedDisk) -> None:
    disk.directory().remove_tree("returns-1")
    assert_refused(disk, Cluster(), "partition returns-1 is missing or damaged")


def test_damaged_partition_identity_is_rejected(disk: SimulatedDisk) -> None:
    file = disk.directory().subdirectory("orders-0").open("partition.json")
    file.pwrite([b"X" * file.size_bytes()], 0)
    file.close()
    assert_refused(disk, Cluster(), "partition orders-0 is missing or damaged")


@pytest.mark.parametrize(("number", "uuid"), [(1, b"2" * 16), (0, b"")])
def test_directory_of_another_partition_is_rejected(
    disk: SimulatedDisk, number: int, uuid: bytes
) -> None:
    root = disk.directory()
    identity = PartitionIdentity(
        topic="orders",
        topic_uuid=UUID(bytes=uuid or uuid_of("orders")),
        partition=number,
        created_ms=1,
    )
    save_partition_identity(root.subdirectory("orders-1"), identity)
    assert_refused(disk, Cluster(), f"directory orders-1 holds partition {number} of another")


def test_unfinished_topic_is_reported_instead_of_its_missing_directories(
    disk: SimulatedDisk,
) -> None:
    half = msgspec.structs.replace(topic("half"), state=TopicState.CREATING)
    write_state(disk.directory(), FILE_NAME, RegistryState(1, {"half": half}), format=1)
    assert_refused(disk, Cluster(), "topic half was being created")


def test_broker_id_in_use_is_rejected(disk: SimulatedDisk) -> None:
    cluster = Cluster()
    cluster.brokers = (BrokerInfo(1, "h:1", directory_id="another"),)
    assert_refused(disk, cluster, "broker 1 is already registered in the cluster")


def test_own_registration_is_not_a_conflict(disk: SimulatedDisk) -> None:
    cluster = Cluster()
    cluster.brokers = (BrokerInfo(1, "h:1", directory_id=open_id(disk.directory())),)
    run(disk.directory(), cluster)


def test_topic_name_in_use_is_rejected(disk: SimulatedDisk) -> None:
    cluster = Cluster()
    other = msgspec.structs.replace(
        topic("orders"), topic_uuid=b"2" * 16, partitions=(Assignment((2,)),)
    )
    cluster.state = RegistryState(1, {"orders": other})
    assert_refused(disk, cluster, "cannot adopt topic orders")


def test_lost_registry_file_is_reported_as_damage(disk: SimulatedDisk) -> None:
    disk.directory().unlink(FILE_NAME)
    with adopting(disk.directory()) as data, pytest.raises(DamagedState, match=r"registry\.json"):
        adopt(data, Cluster(), cluster_id="c", broker_id=ONE)


@pytest.mark.parametrize("trouble", ["down", "forgetful"])
def test_failed_publish_leaves_the_broker_standalone(disk: SimulatedDisk, trouble: str) -> None:
    cluster = Cluster()
    setattr(cluster, trouble, True)
    before = snapshot(disk.directory())
    with (
        adopting(disk.directory()) as data,
        pytest.raises(
            (RegistryUnreachable, RegistryRefused), match=r"ZooKeeper is away|is missing topics"
        ),
    ):
        adopt(data, cluster, cluster_id="c", broker_id=ONE)
    assert snapshot(disk.directory()) == before
    setattr(cluster, trouble, False)
    run(disk.directory(), cluster)
    assert set(cluster.state.topics) == set(NAMES)


def test_topic_deleted_after_a_first_attempt_is_logged(
    disk: SimulatedDisk, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = Cluster()
    gone = topic("orders")
    cluster.state = RegistryState(3, {}, {gone.topic_uuid.hex(): DeletedTopic(gone, (1,))})
    with caplog.at_level("WARNING"):
        run(disk.directory(), cluster)
    assert "the cluster has deleted topic orders since" in caplog.text
    assert cluster.published == [("returns",)]


def test_adoption_can_be_completed_after_a_crash_at_any_call() -> None:
    reference = SimulatedDisk()
    stand_alone(reference.directory(), *map(topic, NAMES))
    before = reference.call_count
    run(reference.directory(), Cluster())
    expected = snapshot(reference.directory())
    met = set()
    for number in range(1, reference.call_count - before + 1):
        for after in (False, True):
            for mode in CrashMode:
                disk, cluster = SimulatedDisk(), Cluster()
                stand_alone(disk.directory(), *map(topic, NAMES))
                disk.crash_at(disk.call_count + number, after=after)
                with pytest.raises(SimulatedCrash):
                    run(disk.directory(), cluster)
                image = disk.image(random.Random(number), mode)
                identity = peek_identity(image.directory())
                assert identity is not None
                # The directory joins the cluster only after all topics are published.
                if identity.registry is RegistryKind.ZOOKEEPER:
                    assert set(cluster.state.topics) == set(NAMES)
                else:
                    assert (identity.cluster_id, identity.broker_id) == ("alone", 0)
                    assert image.directory().exists(FILE_NAME)
                met.add(identity.registry)
                run(image.directory(), cluster)
                found = snapshot(image.directory())
                assert {name: found[name] for name in expected} == expected
                assert set(found) - set(expected) <= {"broker.json.tmp"}
                assert cluster.published == [NAMES], "published once"
    assert met == set(RegistryKind)


def test_adoption_that_crashed_after_publishing_can_be_repeated_or_abandoned() -> None:
    class Cut(Cluster):
        def adopt(self, topics: Sequence[TopicInfo]) -> None:
            super().adopt(topics)
            raise SimulatedCrash

    disk, cluster = SimulatedDisk(), Cut()
    stand_alone(disk.directory(), *map(topic, NAMES))
    with pytest.raises(SimulatedCrash):
        run(disk.directory(), cluster)
    opened = open_data_directory(
        disk.directory(), cluster_id=None, broker_id=BrokerId(0), rng=random.Random(1)
    )
    opened.close()
    again = Cluster()
    again.state = cluster.state
    run(disk.directory(), again)
    assert again.published == []


def test_cached_cluster_state_is_not_enough_to_adopt(disk: SimulatedDisk) -> None:
    """An interrupted attempt published everything, but ZooKeeper is down and cannot confirm it."""
    first, cluster = Cluster(), Cluster()
    run(disk.image(random.Random(1), CrashMode.KILL).directory(), first)
    cluster.state = first.state
    cluster.connected = False
    before = snapshot(disk.directory())
    with (
        adopting(disk.directory()) as data,
        pytest.raises(RegistryUnreachable, match="ZooKeeper is not responding") as caught,
    ):
        adopt(data, cluster, cluster_id="c", broker_id=ONE)
    assert "--adopt" in caught.value.hint
    assert snapshot(disk.directory()) == before
    cluster.connected = True
    run(disk.directory(), cluster)


def test_registry_cache_is_deleted_only_in_a_standalone_directory(disk: SimulatedDisk) -> None:
    root = disk.directory()
    before = snapshot(root)
    for _ in range(2):
        with adopting(root) as data:
            root.open("cluster.json", create=True).close()
            root.sync()
            delete_stale_cache(data)
            delete_stale_cache(data)
        assert snapshot(disk.image(random.Random(1), CrashMode.LOSE_ALL).directory()) == before
    run(root, Cluster())
    root.open("cluster.json", create=True).close()
    with adopting(root) as data:
        delete_stale_cache(data)
    assert root.exists("cluster.json")


def test_old_registry_file_stays_renamed_after_a_power_cut(disk: SimulatedDisk) -> None:
    run(disk.directory(), Cluster())
    after = disk.crash(random.Random(0), CrashMode.LOSE_ALL).directory()
    assert (after.exists(FILE_NAME), after.exists(ADOPTED_NAME)) == (False, True)


def test_directory_is_adopted_only_if_all_brokers_support_its_level(disk) -> None:
    write_state(disk.directory(), FILE_NAME, RegistryState(), format=FEATURE_LEVEL)
    cluster = Cluster()
    cluster.brokers = (BrokerInfo(2, "127.0.0.1:5002", software_version="0.14.0+level14"),)
    with pytest.raises(RegistryRefused, match=r"cannot adopt .* release 0\.14\.0: 2"):
        run(disk.directory(), cluster)
    cluster.brokers = (BrokerInfo(2, "127.0.0.1:5002", software_version=REGISTERED_VERSION),)
    assert run(disk.directory(), cluster).identity.registry is RegistryKind.ZOOKEEPER
