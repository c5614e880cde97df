"""Creating, reopening and rejecting data directories."""

import errno
import random
import uuid
from pathlib import Path

import msgspec
import pytest

from ringlog.storage.errors import (
    DamagedState,
    DirectoryInUse,
    DiskFull,
    FileMissing,
    LogDirFailed,
    WrongDirectory,
)
from ringlog.storage.fs.interface import Directory
from ringlog.storage.fs.local import FlockedDirectory, RealDirectory
from ringlog.storage.fs.state_file import encode_state, load_state, write_state
from ringlog.storage.state.data_directory import (
    IDENTITY_FORMAT,
    DataDirectory,
    DirectoryIdentity,
    RegistryKind,
    check_identity,
    open_data_directory,
    peek_identity,
)
from ringlog.storage.types import BrokerId
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import Call, SimulatedCrash, SimulatedDisk
from tests.unit.storage.file_systems import FILE_SYSTEMS

ONE = BrokerId(1)
ZOOKEEPER = RegistryKind.ZOOKEEPER
STANDALONE = RegistryKind.STANDALONE


@pytest.fixture(params=FILE_SYSTEMS)
def absent(request: pytest.FixtureRequest, tmp_path: Path) -> Directory:
    return FILE_SYSTEMS[request.param](tmp_path)


def put(directory: Directory, name: str, data: bytes) -> None:
    file = directory.open(name, create=True)
    file.truncate(0)
    file.pwrite([data], 0)
    file.close()


def test_absent_directory_is_created_and_can_be_reopened(absent: Directory) -> None:
    first = open_data_directory(absent, cluster_id=None, broker_id=ONE, rng=random.Random(1))
    assert first.identity.broker_id == 1
    assert uuid.UUID(first.identity.directory_id).version == 4
    assert uuid.UUID(first.identity.cluster_id).version == 4
    assert first.identity.cluster_id != first.identity.directory_id
    first.close()
    first.close()
    for cluster_id in (None, first.identity.cluster_id):
        again = open_data_directory(
            absent, cluster_id=cluster_id, broker_id=ONE, rng=random.Random(2)
        )
        assert again.identity == first.identity
        again.close()


def test_given_cluster_id_is_stored(absent: Directory) -> None:
    opened = open_data_directory(absent, cluster_id="c", broker_id=ONE, rng=random.Random(1))
    assert opened.identity.cluster_id == "c"


def test_directory_cannot_be_opened_twice(absent: Directory) -> None:
    first = open_data_directory(absent, cluster_id=None, broker_id=ONE, rng=random.Random(1))
    with pytest.raises(DirectoryInUse):
        open_data_directory(absent, cluster_id=None, broker_id=ONE, rng=random.Random(1))
    first.close()
    open_data_directory(absent, cluster_id=None, broker_id=ONE, rng=random.Random(1)).close()


def test_empty_mount_point_is_accepted(absent: Directory) -> None:
    absent.create()
    absent.make_directory("lost+found")
    put(absent, "broker.json.tmp", b"a start cut short")
    opened = open_data_directory(absent, cluster_id=None, broker_id=ONE, rng=random.Random(1))
    assert opened.identity.broker_id == 1


def test_directory_with_unrelated_files_is_not_modified(absent: Directory) -> None:
    absent.create()
    put(absent, "family-photos", b"x")
    with pytest.raises(WrongDirectory, match=r"family-photos.*no broker\.json") as refused:
        open_data_directory(absent, cluster_id=None, broker_id=ONE, rng=random.Random(1))
    assert absent.path in str(refused.value)
    assert refused.value.hint
    assert absent.names() == ["family-photos"]


def test_files_added_before_locking_are_not_modified(tmp_path: Path) -> None:
    class Filled(RealDirectory):
        def lock(self) -> FlockedDirectory:
            put(self, "family-photos", b"x")
            return super().lock()

    directory = Filled(tmp_path / "data")
    with pytest.raises(WrongDirectory, match="family-photos"):
        open_data_directory(directory, cluster_id=None, broker_id=ONE, rng=random.Random(1))
    assert directory.names() == ["family-photos", "lock"]


def test_rejected_directory_keeps_its_mode(tmp_path: Path) -> None:
    (tmp_path / "photos").write_bytes(b"")
    tmp_path.chmod(0o755)
    with pytest.raises(WrongDirectory):
        open_data_directory(
            RealDirectory(tmp_path), cluster_id=None, broker_id=ONE, rng=random.Random(1)
        )
    assert tmp_path.stat().st_mode & 0o777 == 0o755


@pytest.mark.parametrize(
    ("broker_id", "cluster_id", "text"),
    [
        (2, None, "belongs to broker 1, not to broker 2"),
        (2, "c", "belongs to broker 1, not to broker 2"),
        (1, "d", "belongs to cluster c, not to d"),
    ],
)
def test_another_brokers_or_clusters_directory_is_rejected_and_unlocked(
    absent: Directory, broker_id: int, cluster_id: str | None, text: str
) -> None:
    open_data_directory(absent, cluster_id="c", broker_id=ONE, rng=random.Random(1)).close()
    with pytest.raises(WrongDirectory, match=text) as refused:
        open_data_directory(
            absent, cluster_id=cluster_id, broker_id=BrokerId(broker_id), rng=random.Random(1)
        )
    assert refused.value.hint
    open_data_directory(absent, cluster_id="c", broker_id=ONE, rng=random.Random(1)).close()


def test_damaged_identity_copy_is_repaired(absent: Directory) -> None:
    open_data_directory(absent, cluster_id="c", broker_id=ONE, rng=random.Random(1)).close()
    file = absent.open("broker.json")
    file.pwrite([b"X"], 20)
    file.close()
    again = open_data_directory(absent, cluster_id="c", broker_id=ONE, rng=random.Random(1))
    loaded = load_state(absent, "broker.json", DirectoryIdentity, format=IDENTITY_FORMAT)
    assert not loaded.damaged_copy
    assert loaded.value == again.identity


def test_two_damaged_copies_are_rejected_without_writing(absent: Directory) -> None:
    open_data_directory(absent, cluster_id="c", broker_id=ONE, rng=random.Random(1)).close()
    put(absent, "broker.json", b"X" * 300)
    with pytest.raises(DamagedState, match=r"broker\.json"):
        open_data_directory(absent, cluster_id="c", broker_id=ONE, rng=random.Random(1))
    assert absent.open("broker.json").pread(999, 0) == b"X" * 300


def test_newer_format_is_rejected(absent: Directory) -> None:
    absent.create()
    identity = DirectoryIdentity("c", ONE, "d")
    put(absent, "broker.json", encode_state(identity, format=IDENTITY_FORMAT + 1))
    with pytest.raises(WrongDirectory, match="newer ringlog"):
        open_data_directory(absent, cluster_id="c", broker_id=ONE, rng=random.Random(1))


def test_interrupted_initialization_can_be_repeated() -> None:
    identities = set()
    for number in range(1, 20):
        for after in (False, True):
            disk = SimulatedDisk()
            disk.crash_at(number, after=after)
            try:
                open_data_directory(
                    disk.directory(), cluster_id="c", broker_id=ONE, rng=random.Random(1)
                ).close()
            except SimulatedCrash:
                pass
            else:
                assert number > 6
            for mode in CrashMode:
                for seed in range(10):
                    directory = disk.image(random.Random(seed), mode).directory()
                    opened = open_data_directory(
                        directory, cluster_id="c", broker_id=ONE, rng=random.Random(2)
                    )
                    identities.add(opened.identity.directory_id)
    assert len(identities) == 2, "the identity comes from the first or the second start"


def test_identity_with_missing_fields_is_damage(absent: Directory) -> None:
    absent.create()
    write_state(absent, "broker.json", IdentityWithoutBroker("c"), format=1)
    with pytest.raises(DamagedState, match="body is invalid"):
        open_data_directory(absent, cluster_id="c", broker_id=ONE, rng=random.Random(1))


class IdentityWithoutBroker(DirectoryIdentity, frozen=True, rename=str.upper):
    broker_id: BrokerId = ONE
    directory_id: str = ""


def alone(directory: Directory) -> DataDirectory:
    """Open the directory as standalone broker 0 with cluster id "a"."""
    return open_data_directory(
        directory, cluster_id="a", broker_id=BrokerId(0), rng=random.Random(1)
    )


def clustered(
    directory: Directory,
    *,
    cluster_id: str | None = "c",
    broker_id: int = 1,
    adopt: bool = False,
) -> DataDirectory:
    return open_data_directory(
        directory,
        cluster_id=cluster_id,
        broker_id=BrokerId(broker_id),
        rng=random.Random(2),
        registry=ZOOKEEPER,
        adopt=adopt,
    )


def refused(directory: Directory, registry: RegistryKind, *, adopt: bool = False) -> WrongDirectory:
    """Return the rejection, checking that opening and `check_identity` agree and change nothing."""
    before = contents(directory)
    with pytest.raises(WrongDirectory) as early:
        check_identity(
            directory,
            peek_identity(directory),
            cluster_id="c",
            broker_id=ONE,
            registry=registry,
            adopt=adopt,
        )
    with pytest.raises(WrongDirectory) as late:
        open_data_directory(
            directory,
            cluster_id="c",
            broker_id=ONE,
            rng=random.Random(1),
            registry=registry,
            adopt=adopt,
        )
    assert str(early.value) == str(late.value)
    assert contents(directory) == before
    return late.value


def contents(directory: Directory) -> dict[str, bytes] | None:
    """Return the contents of all files except the lock, or None if the directory is absent."""
    try:
        names = directory.names()
    except FileMissing:
        return None
    found = {}
    for name in names:
        if name != "lock":
            file = directory.open(name)
            found[name] = file.pread(file.size_bytes(), 0)
            file.close()
    return found


def test_new_cluster_directory_remembers_its_cluster(absent: Directory) -> None:
    first = clustered(absent)
    assert (first.identity.cluster_id, first.identity.broker_id) == ("c", 1)
    assert first.identity.registry is ZOOKEEPER
    first.close()
    # Without ZooKeeper, the cluster id comes from the directory.
    for cluster_id in (None, "c"):
        again = clustered(absent, cluster_id=cluster_id)
        assert again.identity == first.identity
        again.close()


@pytest.mark.parametrize(
    ("broker_id", "cluster_id", "text"),
    [(2, None, "belongs to broker 1, not to broker 2"), (1, "d", "belongs to cluster c, not to d")],
)
def test_cluster_broker_rejects_another_brokers_or_clusters_directory(
    absent: Directory, broker_id: int, cluster_id: str | None, text: str
) -> None:
    clustered(absent).close()
    for adopt in (False, True):
        with pytest.raises(WrongDirectory, match=text) as caught:
            clustered(absent, broker_id=broker_id, cluster_id=cluster_id, adopt=adopt)
        assert caught.value.hint


def test_new_directory_is_not_created_without_a_cluster_id(absent: Directory) -> None:
    with pytest.raises(WrongDirectory, match="is new, and the id of the cluster") as caught:
        clustered(absent, cluster_id=None)
    assert "ZooKeeper" in caught.value.hint
    assert contents(absent) is None
    # The early check passes, because the cluster id can still be fetched.
    check_identity(absent, None, cluster_id=None, broker_id=ONE, registry=ZOOKEEPER, adopt=False)


def test_standalone_directory_does_not_join_a_cluster_without_adopt(
    absent: Directory,
) -> None:
    alone(absent).close()
    error = refused(absent, ZOOKEEPER)
    assert "belongs to a standalone broker" in str(error)
    assert f"--id 1 --data-dir {absent.path} --adopt" in error.hint


def test_cluster_directory_cannot_be_opened_standalone(absent: Directory) -> None:
    clustered(absent).close()
    error = refused(absent, STANDALONE)
    assert "belongs to cluster c, but the broker was started without ZooKeeper" in str(error)
    assert f"ringlog broker --zookeeper HOST:PORT --id 1 --data-dir {absent.path}" in error.hint


def test_there_is_nothing_to_adopt_in_an_absent_or_empty_directory(absent: Directory) -> None:
    error = refused(absent, ZOOKEEPER, adopt=True)
    assert "there is nothing to adopt" in str(error)
    assert "omit --adopt" in error.hint
    absent.create()
    absent.make_directory("lost+found")
    with pytest.raises(WrongDirectory, match="nothing to adopt"):
        clustered(absent, adopt=True)
    assert absent.names() == ["lost+found"]


def test_opening_for_adoption_changes_nothing(absent: Directory) -> None:
    before = alone(absent)
    before.close()
    kept = contents(absent)
    opened = clustered(absent, adopt=True)  # with different broker and cluster ids
    assert opened.identity == before.identity
    opened.close()
    assert contents(absent) == kept
    alone(absent).close()


def test_joining_a_cluster_keeps_the_directory_uuid(absent: Directory) -> None:
    first = alone(absent)
    directory_id = first.identity.directory_id
    first.join_cluster("c", ONE)
    expected = DirectoryIdentity("c", ONE, directory_id, ZOOKEEPER)
    assert first.identity == peek_identity(absent) == expected
    first.close()
    clustered(absent, adopt=True).close()  # adopting again is a no-op
    again = clustered(absent)
    assert again.identity == expected
    with pytest.raises(AssertionError):
        again.join_cluster("d", ONE)


def test_standalone_directory_uses_format_1(absent: Directory) -> None:
    alone(absent).close()
    loaded = load_state(absent, "broker.json", IdentityBeforeClusters, format=1)
    assert not loaded.damaged_copy
    assert loaded.value.cluster_id == "a"


def test_version_without_cluster_support_rejects_a_cluster_directory(absent: Directory) -> None:
    opened = alone(absent)
    opened.join_cluster("c", ONE)
    opened.close()
    put_damaged = absent.open("broker.json")
    put_damaged.pwrite([b"X"], 20)
    put_damaged.close()
    clustered(absent).close()  # repairs the copy and keeps the format
    with pytest.raises(WrongDirectory, match="newer ringlog"):
        load_state(absent, "broker.json", IdentityBeforeClusters, format=1)


def test_peeking_changes_nothing_and_needs_no_lock(absent: Directory) -> None:
    assert peek_identity(absent) is None
    absent.create()
    assert peek_identity(absent) is None
    opened = alone(absent)
    file = absent.open("broker.json")
    file.pwrite([b"X"], 20)
    file.close()
    kept = contents(absent)
    assert peek_identity(absent) == opened.identity
    assert contents(absent) == kept
    put(absent, "broker.json", b"X" * 300)
    with pytest.raises(DamagedState):
        peek_identity(absent)


def test_peeking_rejects_a_directory_with_unrelated_files(absent: Directory) -> None:
    absent.create()
    put(absent, "family-photos", b"x")
    with pytest.raises(WrongDirectory, match="family-photos"):
        peek_identity(absent)


def test_directory_claimed_before_locking_is_rejected_and_unlocked(tmp_path: Path) -> None:
    class Adopted(RealDirectory):
        def lock(self) -> FlockedDirectory:
            clustered(RealDirectory(tmp_path / "data")).close()
            return super().lock()

    with pytest.raises(WrongDirectory, match="belongs to cluster c"):
        alone(Adopted(tmp_path / "data"))
    clustered(RealDirectory(tmp_path / "data")).close()  # the lock was released


def test_interrupted_join_leaves_the_old_or_the_new_identity() -> None:
    reference = SimulatedDisk()
    before = alone(reference.directory())
    calls = reference.call_count
    before.join_cluster("c", ONE)
    total = reference.call_count - calls
    old = DirectoryIdentity("a", BrokerId(0), before.identity.directory_id)
    new = before.identity
    seen = set()
    for number in range(1, total + 1):
        for after in (False, True):
            disk = SimulatedDisk()
            opened = alone(disk.directory())
            disk.crash_at(disk.call_count + number, after=after)
            with pytest.raises(SimulatedCrash):
                opened.join_cluster("c", ONE)
            for mode in CrashMode:
                for seed in range(10):
                    directory = disk.image(random.Random(seed), mode).directory()
                    found = peek_identity(directory)
                    assert found in (old, new), (number, after, mode)
                    seen.add(found)
                    repeated = clustered(directory, adopt=True)
                    if repeated.identity == old:
                        repeated.join_cluster("c", ONE)
                    repeated.close()
                    assert clustered(directory).identity == new
    assert seen == {old, new}


@pytest.mark.parametrize(
    ("call", "code", "kind"),
    [(Call.WRITE, errno.ENOSPC, DiskFull), (Call.SYNC, errno.EIO, LogDirFailed)],
)
def test_disk_failure_during_join_leaves_the_directory_standalone(
    call: Call, code: int, kind: type[Exception]
) -> None:
    disk = SimulatedDisk()
    opened = alone(disk.directory())
    disk.fail(call, name="broker.json.tmp", code=code)
    with pytest.raises(kind):
        opened.join_cluster("c", ONE)
    assert opened.identity.registry is STANDALONE
    opened.close()
    alone(disk.image(random.Random(1), CrashMode.LOSE_ALL).directory()).close()


class IdentityBeforeClusters(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `broker.json` in format 1."""

    cluster_id: str
    broker_id: BrokerId
    directory_id: str
