"""Whose data directory it is: made, opened again, refused."""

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
    check_asked,
    open_data_directory,
    peek_identity,
)
from ringlog.storage.types import BrokerId
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import Call, SimulatedCrash, SimulatedDisk
from tests.unit.storage.file_seams import SEAMS

ONE = BrokerId(1)
ZOOKEEPER = RegistryKind.ZOOKEEPER
STANDALONE = RegistryKind.STANDALONE


@pytest.fixture(params=SEAMS)
def absent(request: pytest.FixtureRequest, tmp_path: Path) -> Directory:
    return SEAMS[request.param](tmp_path)


def put(directory: Directory, name: str, data: bytes) -> None:
    file = directory.open(name, create=True)
    file.truncate(0)
    file.pwrite([data], 0)
    file.close()


def test_an_absent_directory_is_made_and_found_again(absent: Directory) -> None:
    first = open_data_directory(absent, cluster_id=None, broker_id=ONE, rng=random.Random(1))
    assert first.created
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
        assert not again.created
        assert again.identity == first.identity
        again.close()


def test_a_given_cluster_is_kept(absent: Directory) -> None:
    opened = open_data_directory(absent, cluster_id="c", broker_id=ONE, rng=random.Random(1))
    assert opened.identity.cluster_id == "c"


def test_two_do_not_have_it_at_once(absent: Directory) -> None:
    first = open_data_directory(absent, cluster_id=None, broker_id=ONE, rng=random.Random(1))
    with pytest.raises(DirectoryInUse):
        open_data_directory(absent, cluster_id=None, broker_id=ONE, rng=random.Random(1))
    first.close()
    open_data_directory(absent, cluster_id=None, broker_id=ONE, rng=random.Random(1)).close()


def test_an_empty_mount_is_taken(absent: Directory) -> None:
    absent.create()
    absent.make_directory("lost+found")
    put(absent, "broker.json.tmp", b"a start cut short")
    opened = open_data_directory(absent, cluster_id=None, broker_id=ONE, rng=random.Random(1))
    assert opened.created


def test_files_of_somebody_else_are_not_touched(absent: Directory) -> None:
    absent.create()
    put(absent, "family-photos", b"x")
    with pytest.raises(WrongDirectory, match=r"family-photos.*no broker\.json") as refused:
        open_data_directory(absent, cluster_id=None, broker_id=ONE, rng=random.Random(1))
    assert absent.path in str(refused.value)
    assert refused.value.hint
    assert absent.names() == ["family-photos"]


def test_files_that_came_before_the_lock_was_had_are_not_touched(tmp_path: Path) -> None:
    class Filled(RealDirectory):
        def lock(self) -> FlockedDirectory:
            put(self, "family-photos", b"x")
            return super().lock()

    directory = Filled(tmp_path / "data")
    with pytest.raises(WrongDirectory, match="family-photos"):
        open_data_directory(directory, cluster_id=None, broker_id=ONE, rng=random.Random(1))
    assert directory.names() == ["family-photos", "lock"]


def test_the_mode_of_somebody_elses_directory_stays(tmp_path: Path) -> None:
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
def test_another_brokers_or_clusters_directory_is_refused_and_unlocked(
    absent: Directory, broker_id: int, cluster_id: str | None, text: str
) -> None:
    open_data_directory(absent, cluster_id="c", broker_id=ONE, rng=random.Random(1)).close()
    with pytest.raises(WrongDirectory, match=text) as refused:
        open_data_directory(
            absent, cluster_id=cluster_id, broker_id=BrokerId(broker_id), rng=random.Random(1)
        )
    assert refused.value.hint
    open_data_directory(absent, cluster_id="c", broker_id=ONE, rng=random.Random(1)).close()


def test_a_damaged_copy_is_written_again(absent: Directory) -> None:
    open_data_directory(absent, cluster_id="c", broker_id=ONE, rng=random.Random(1)).close()
    file = absent.open("broker.json")
    file.pwrite([b"X"], 20)
    file.close()
    again = open_data_directory(absent, cluster_id="c", broker_id=ONE, rng=random.Random(1))
    assert not again.created
    loaded = load_state(absent, "broker.json", DirectoryIdentity, format=IDENTITY_FORMAT)
    assert not loaded.damaged_copy
    assert loaded.value == again.identity


def test_two_damaged_copies_are_refused_and_nothing_is_written(absent: Directory) -> None:
    open_data_directory(absent, cluster_id="c", broker_id=ONE, rng=random.Random(1)).close()
    put(absent, "broker.json", b"X" * 300)
    with pytest.raises(DamagedState, match=r"broker\.json"):
        open_data_directory(absent, cluster_id="c", broker_id=ONE, rng=random.Random(1))
    assert absent.open("broker.json").pread(999, 0) == b"X" * 300


def test_a_newer_format_is_refused(absent: Directory) -> None:
    absent.create()
    identity = DirectoryIdentity("c", ONE, "d")
    put(absent, "broker.json", encode_state(identity, format=IDENTITY_FORMAT + 1))
    with pytest.raises(WrongDirectory, match="newer ringlog"):
        open_data_directory(absent, cluster_id="c", broker_id=ONE, rng=random.Random(1))


def test_a_start_cut_at_any_call_can_be_repeated() -> None:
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
    assert len(identities) == 2, "that of the first start or that of the second"


def test_a_state_of_another_type_is_damage(absent: Directory) -> None:
    absent.create()
    write_state(absent, "broker.json", IdentityWithoutBroker("c"), format=1)
    with pytest.raises(DamagedState, match="not as expected"):
        open_data_directory(absent, cluster_id="c", broker_id=ONE, rng=random.Random(1))


class IdentityWithoutBroker(DirectoryIdentity, frozen=True, rename=str.upper):
    broker_id: BrokerId = ONE
    directory_id: str = ""


def alone(directory: Directory) -> DataDirectory:
    """Open it as broker 0 that stands alone in a "cluster" called a."""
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
    """What opening and what `check_asked` say; the same, with nothing changed by either."""
    before = contents(directory)
    with pytest.raises(WrongDirectory) as early:
        check_asked(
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
    """Every file but the lock, whose content is a process number; None: it is absent."""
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


def test_a_new_directory_of_a_cluster_stays_the_clusters(absent: Directory) -> None:
    first = clustered(absent)
    assert first.created
    assert (first.identity.cluster_id, first.identity.broker_id) == ("c", 1)
    assert first.identity.registry is ZOOKEEPER
    first.close()
    # ZooKeeper away: the directory knows its cluster.
    for cluster_id in (None, "c"):
        again = clustered(absent, cluster_id=cluster_id)
        assert again.identity == first.identity
        again.close()


@pytest.mark.parametrize(
    ("broker_id", "cluster_id", "text"),
    [(2, None, "belongs to broker 1, not to broker 2"), (1, "d", "belongs to cluster c, not to d")],
)
def test_a_cluster_broker_with_another_brokers_or_clusters_directory_is_refused(
    absent: Directory, broker_id: int, cluster_id: str | None, text: str
) -> None:
    clustered(absent).close()
    for adopt in (False, True):
        with pytest.raises(WrongDirectory, match=text) as caught:
            clustered(absent, broker_id=broker_id, cluster_id=cluster_id, adopt=adopt)
        assert caught.value.hint


def test_a_new_directory_whose_cluster_is_not_known_is_not_made(absent: Directory) -> None:
    with pytest.raises(WrongDirectory, match="is new, and which cluster") as caught:
        clustered(absent, cluster_id=None)
    assert "ZooKeeper" in caught.value.hint
    assert contents(absent) is None
    # Asking before the cluster's id is known is no mistake.
    check_asked(absent, None, cluster_id=None, broker_id=ONE, registry=ZOOKEEPER, adopt=False)


def test_a_directory_that_stands_alone_is_not_taken_into_a_cluster_unasked(
    absent: Directory,
) -> None:
    alone(absent).close()
    error = refused(absent, ZOOKEEPER)
    assert "belongs to a broker that stands alone" in str(error)
    assert f"--id 1 --data-dir {absent.path} --adopt" in error.hint


def test_a_directory_of_a_cluster_never_stands_alone_again(absent: Directory) -> None:
    clustered(absent).close()
    error = refused(absent, STANDALONE)
    assert "belongs to cluster c beside ZooKeeper" in str(error)
    assert f"ringlog broker --zookeeper HOST:PORT --id 1 --data-dir {absent.path}" in error.hint


def test_there_is_nothing_to_adopt_in_an_absent_or_empty_directory(absent: Directory) -> None:
    error = refused(absent, ZOOKEEPER, adopt=True)
    assert "there is nothing to adopt" in str(error)
    assert "leave --adopt out" in error.hint
    absent.create()
    absent.make_directory("lost+found")
    with pytest.raises(WrongDirectory, match="nothing to adopt"):
        clustered(absent, adopt=True)
    assert absent.names() == ["lost+found"]


def test_adopting_opens_it_as_it_is_and_changes_nothing(absent: Directory) -> None:
    before = alone(absent)
    before.close()
    kept = contents(absent)
    opened = clustered(absent, adopt=True)  # as another broker, of another cluster
    assert opened.identity == before.identity
    opened.close()
    assert contents(absent) == kept
    alone(absent).close()


def test_it_becomes_the_clusters_and_keeps_its_uuid(absent: Directory) -> None:
    first = alone(absent)
    directory_id = first.identity.directory_id
    first.become("c", ONE)
    expected = DirectoryIdentity("c", ONE, directory_id, ZOOKEEPER)
    assert first.identity == peek_identity(absent) == expected
    first.close()
    clustered(absent, adopt=True).close()  # nothing to do, no error
    again = clustered(absent)
    assert again.identity == expected
    with pytest.raises(AssertionError):
        again.become("d", ONE)


def test_a_directory_that_stands_alone_is_written_as_before_clusters(absent: Directory) -> None:
    alone(absent).close()
    loaded = load_state(absent, "broker.json", IdentityBeforeClusters, format=1)
    assert not loaded.damaged_copy
    assert loaded.value.cluster_id == "a"


def test_software_without_clusters_refuses_a_clusters_directory(absent: Directory) -> None:
    opened = alone(absent)
    opened.become("c", ONE)
    opened.close()
    put_damaged = absent.open("broker.json")
    put_damaged.pwrite([b"X"], 20)
    put_damaged.close()
    clustered(absent).close()  # mends the copy, in the same format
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


def test_peeking_into_somebody_elses_directory_is_refused(absent: Directory) -> None:
    absent.create()
    put(absent, "family-photos", b"x")
    with pytest.raises(WrongDirectory, match="family-photos"):
        peek_identity(absent)


def test_a_directory_that_was_taken_while_we_waited_is_refused_and_unlocked(tmp_path: Path) -> None:
    class Adopted(RealDirectory):
        def lock(self) -> FlockedDirectory:
            clustered(RealDirectory(tmp_path / "data")).close()
            return super().lock()

    with pytest.raises(WrongDirectory, match="belongs to cluster c"):
        alone(Adopted(tmp_path / "data"))
    clustered(RealDirectory(tmp_path / "data")).close()  # the lock was given back


def test_becoming_cut_at_any_call_leaves_one_of_the_two() -> None:
    reference = SimulatedDisk()
    before = alone(reference.directory())
    calls = reference.call_count
    before.become("c", ONE)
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
                opened.become("c", ONE)
            for mode in CrashMode:
                for seed in range(10):
                    directory = disk.image(random.Random(seed), mode).directory()
                    found = peek_identity(directory)
                    assert found in (old, new), (number, after, mode)
                    seen.add(found)
                    repeated = clustered(directory, adopt=True)
                    if repeated.identity == old:
                        repeated.become("c", ONE)
                    repeated.close()
                    assert clustered(directory).identity == new
    assert seen == {old, new}


@pytest.mark.parametrize(
    ("call", "code", "kind"),
    [(Call.WRITE, errno.ENOSPC, DiskFull), (Call.SYNC, errno.EIO, LogDirFailed)],
)
def test_a_disk_that_fails_leaves_it_standing_alone(
    call: Call, code: int, kind: type[Exception]
) -> None:
    disk = SimulatedDisk()
    opened = alone(disk.directory())
    disk.fail(call, name="broker.json.tmp", code=code)
    with pytest.raises(kind):
        opened.become("c", ONE)
    assert opened.identity.registry is STANDALONE
    opened.close()
    alone(disk.image(random.Random(1), CrashMode.LOSE_ALL).directory()).close()


class IdentityBeforeClusters(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `broker.json` in format 1."""

    cluster_id: str
    broker_id: BrokerId
    directory_id: str
