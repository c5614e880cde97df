"""Tests for locking a data directory and checking the files outside its partitions."""

import contextlib
import errno
import os
import shutil
from pathlib import Path
from uuid import UUID

import msgspec
import pytest

from ringlog.registry.features import FEATURE_LEVEL
from ringlog.registry.model import Moving, RegistryState
from ringlog.registry.zookeeper.local_cache import FORMAT as KEPT_FORMAT
from ringlog.registry.zookeeper.local_cache import CachedRegistry
from ringlog.storage.errors import DirectoryInUse, WrongDirectory
from ringlog.storage.fs.local import RealDirectory
from ringlog.storage.fs.state_file import read_state, write_state
from ringlog.storage.integrity.findings import PartitionReport, Severity
from ringlog.storage.state.data_directory import IDENTITY_NAME
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.tools.cli.diagnosis import log as log_command
from ringlog.tools.cli.diagnosis import log_check
from tests.faults.test_damaged_side_files import IDENTITY, STATE
from tests.unit.tools.data_dir_on_disk import contents, join_cluster, registry, stopped


def root_findings(data_dir: Path) -> list[tuple[Severity, str]]:
    report = log_check.verify_root(RealDirectory(data_dir))
    assert report.is_damaged == any(f.severity is Severity.DAMAGE for f in report.findings)
    return [(finding.severity, finding.path) for finding in report.findings]


@pytest.fixture
def data_dir(tmp_path: Path) -> Path:
    stopped(tmp_path / "data")
    return tmp_path / "data"


def test_intact_directory_has_no_findings(data_dir: Path) -> None:
    assert root_findings(data_dir) == []


def test_lock_is_exclusive_and_the_error_names_its_holder(data_dir: Path) -> None:
    with log_check.locked_data_directory(data_dir):
        with pytest.raises(DirectoryInUse, match=f"process {os.getpid()} ") as caught:
            log_check.locked_data_directory(data_dir).__enter__()
        assert "stop that process first" in caught.value.hint
    with log_check.locked_data_directory(data_dir):
        pass


def test_unrelated_directory_is_left_unchanged(tmp_path: Path) -> None:
    (tmp_path / "notes").write_text("mine")
    with pytest.raises(WrongDirectory, match="is not a data directory"):
        log_check.locked_data_directory(tmp_path).__enter__()
    assert [path.name for path in tmp_path.iterdir()] == ["notes"]
    with pytest.raises(FileNotFoundError):
        log_check.locked_data_directory(tmp_path / "nowhere").__enter__()
    with pytest.raises(WrongDirectory):
        log_check.locked_data_directory(tmp_path / "notes").__enter__()


@pytest.mark.parametrize("name", ["broker.json", "durable-marks", "registry.json"])
def test_missing_file_is_damage(data_dir: Path, name: str) -> None:
    (data_dir / name).unlink()
    assert root_findings(data_dir) == [(Severity.DAMAGE, name)]


@pytest.mark.parametrize("name", ["broker.json", "registry.json"])
def test_state_file_is_damaged_only_if_both_copies_are(data_dir: Path, name: str) -> None:
    path = data_dir / name
    one, other, *_ = path.read_bytes().split(b"\n")
    path.write_bytes(one + b"\n" + other[:-5] + b"\n")
    assert root_findings(data_dir) == [(Severity.HARMLESS, name)]
    path.write_bytes(one[:-5] + b"\n" + other[:-5] + b"\n")
    assert root_findings(data_dir) == [(Severity.DAMAGE, name)]


def test_partition_in_the_registry_must_exist(data_dir: Path) -> None:
    registry(data_dir, partitions=2)
    assert root_findings(data_dir) == [(Severity.DAMAGE, "orders-1")]
    (data_dir / "orders-1").mkdir()
    assert root_findings(data_dir) == [(Severity.DAMAGE, "orders-1/partition.json")]
    registry(data_dir, partitions=2, storage="memory")
    assert root_findings(data_dir) == []


def test_swapped_directories_and_swapped_identities_are_damage(tmp_path: Path) -> None:
    data_dir = tmp_path / "data"
    one = stopped(data_dir, partitions=2)
    other = data_dir / "orders-1"
    both = [
        (Severity.DAMAGE, "orders-0/partition.json"),
        (Severity.DAMAGE, "orders-1/partition.json"),
    ]
    assert root_findings(data_dir) == []
    for first, second in ((one, other), (one / "partition.json", other / "partition.json")):
        _swap(first, second)
        assert root_findings(data_dir) == both
        _swap(first, second)


def _swap(one: Path, other: Path) -> None:
    aside = one.parent / "aside"
    one.rename(aside)
    other.rename(one)
    aside.rename(other)


def test_partition_with_a_different_topic_uuid_is_damage(data_dir: Path) -> None:
    path = data_dir / "registry.json"
    state = read_state(RealDirectory(data_dir), path.name, RegistryState, format=FEATURE_LEVEL)
    again = msgspec.structs.replace(state.topics["orders"], topic_uuid=b"n" * 16)
    state = RegistryState(2, {"orders": again})
    write_state(RealDirectory(data_dir), path.name, state, format=FEATURE_LEVEL)
    assert root_findings(data_dir) == [(Severity.DAMAGE, "orders-0/partition.json")]


def test_partition_not_in_the_registry_is_reported(data_dir: Path) -> None:
    write_state(RealDirectory(data_dir), "registry.json", RegistryState(), format=FEATURE_LEVEL)
    assert root_findings(data_dir) == [(Severity.HARMLESS, "orders-0")]
    (data_dir / "orders-0").rename(data_dir / f"orders-0.{UUID(int=1).hex}.deleted")
    assert root_findings(data_dir) == [(Severity.HARMLESS, f"orders-0.{UUID(int=1).hex}.deleted")]


def test_votes_kept_from_a_moved_replica_are_not_damage(data_dir: Path) -> None:
    write_state(RealDirectory(data_dir), "registry.json", RegistryState(), format=FEATURE_LEVEL)
    name = f"orders-0.{UUID(int=1).hex}.left"
    (data_dir / "orders-0").rename(data_dir / name)
    assert root_findings(data_dir) == [(Severity.HARMLESS, name)]


def test_partition_being_moved_here_counts_as_listed(data_dir: Path) -> None:
    join_cluster(data_dir, (1, 2))
    assert root_findings(data_dir) == [(Severity.HARMLESS, "orders-0")]
    root = RealDirectory(data_dir)
    kept = read_state(root, "cluster.json", CachedRegistry, format=KEPT_FORMAT)
    topic = kept.state.topics["orders"]
    row = msgspec.structs.replace(topic.partitions[0], moving=Moving((2, 7), 1))
    topic = msgspec.structs.replace(topic, partitions=(row,))
    state = msgspec.structs.replace(kept.state, topics={"orders": topic})
    write_state(
        root, "cluster.json", msgspec.structs.replace(kept, state=state), format=KEPT_FORMAT
    )
    assert root_findings(data_dir) == []
    assert log_check.replicas_listed(root) == {"orders-0": 3}


def test_permission_error_is_reported_with_its_cause(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    deny(monkeypatch, "lstat", data_dir / "orders-0")
    (finding,) = log_check.verify_root(RealDirectory(data_dir)).findings
    assert (finding.severity, finding.path) == (Severity.DAMAGE, "orders-0")
    assert f"Permission denied (EACCES); this process runs as uid {os.geteuid()}" in finding.text
    assert "make the user that runs the broker the owner" in finding.text
    assert log_check.partition_names(RealDirectory(data_dir)) == []


def deny(monkeypatch: pytest.MonkeyPatch, call: str, below: Path) -> None:
    """Simulate a permission error for the contents of a directory, even when running as root."""
    original = getattr(os, call)

    def refuse(path: str, *args: int, **named: object) -> object:
        if str(path).startswith(f"{below}/"):
            raise PermissionError(errno.EACCES, "no", str(path))
        return original(path, *args, **named)

    monkeypatch.setattr(os, call, refuse)


@pytest.mark.parametrize("name", ["partition.json", "raft-log", "00000000000000000000.log"])
def test_directory_in_place_of_a_file_affects_only_its_partition(data_dir: Path, name: str) -> None:
    path = data_dir / "orders-0" / name
    path.unlink()
    path.mkdir()
    root = RealDirectory(data_dir)
    with contextlib.closing(DurableMarks.open(root)) as marks:
        report = log_check.check_partition(root, "orders-0", marks)
    assert report.is_damaged
    assert "move that directory away" in report.findings[0].text


def test_only_directories_with_an_identity_file_are_partitions(data_dir: Path) -> None:
    (data_dir / "lost+found").mkdir()
    assert log_check.partition_names(RealDirectory(data_dir)) == ["orders-0"]


def test_durable_mark_finding_has_the_right_path(data_dir: Path) -> None:
    report = PartitionReport(str(data_dir / "orders-0"), [])
    report.add(Severity.DAMAGE, "../durable-marks", "has no mark for this partition")
    place = log_command._place_of(report, report.findings[0])
    assert place == f"{data_dir}/durable-marks: has no mark for this partition"


def test_planning_does_not_create_the_marks_file(data_dir: Path) -> None:
    (data_dir / "durable-marks").unlink()
    before = contents(data_dir)
    root = RealDirectory(data_dir)
    assert log_check.open_marks(root) is None
    plan = log_check.plan_of(root, log_check.check_partition(root, "orders-0", None), None)
    assert plan is not None
    assert plan.refusal == ""
    assert contents(data_dir) == before


def test_only_the_directory_owner_may_repair(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log_check.check_owner(data_dir)
    owner = (data_dir / IDENTITY_NAME).stat().st_uid
    monkeypatch.setattr(os, "geteuid", lambda: owner + 1)
    with pytest.raises(WrongDirectory, match=f"belongs to user {owner}") as caught:
        log_check.check_owner(data_dir)
    assert f"sudo -u '#{owner}'" in caught.value.hint


def test_cluster_directory_is_checked_against_the_cached_registry(
    data_dir: Path,
) -> None:
    join_cluster(data_dir, (7, 8), (8,))  # partition 1 belongs to another broker
    assert root_findings(data_dir) == []
    path = data_dir / "cluster.json"
    good = path.read_bytes()
    path.write_bytes(b"X" * 300)
    assert root_findings(data_dir) == [(Severity.DAMAGE, "cluster.json")]
    path.unlink()  # the broker reloads it from ZooKeeper
    assert root_findings(data_dir) == []
    path.write_bytes(good)
    (data_dir / "orders-0").rename(data_dir / "gone")
    (data_dir / "gone" / "partition.json").unlink()
    (finding,) = log_check.verify_root(RealDirectory(data_dir)).findings
    assert (finding.severity, finding.path) == (Severity.DAMAGE, "orders-0")
    assert "cluster.json lists this partition" in finding.text


def test_replica_count_comes_from_the_cached_registry(
    data_dir: Path,
) -> None:
    root = RealDirectory(data_dir)
    assert log_check.replicas_listed(root) == {"orders-0": 1}
    join_cluster(data_dir, (7, 8), (7,))
    assert log_check.replicas_listed(root) == {"orders-0": 2, "orders-1": 1}
    (data_dir / "cluster.json").unlink()
    assert log_check.replicas_listed(root) == {}


def test_repair_is_refused_if_the_registry_lists_other_replicas(
    data_dir: Path,
) -> None:
    root = RealDirectory(data_dir)
    (data_dir / "orders-0" / "raft-state").unlink()
    marks = log_check.open_marks(root)
    report = log_check.check_partition(root, "orders-0", marks, 2)
    plan = log_check.plan_of(root, report, marks)
    assert plan is not None
    assert plan.refusal
    alone = log_check.plan_of(root, log_check.check_partition(root, "orders-0", marks), marks)
    assert alone is not None
    assert alone.refusal == ""


@pytest.mark.parametrize("name", [*STATE, *IDENTITY])
def test_advice_matches_how_the_broker_handles_the_damage(data_dir: Path, name: str) -> None:
    """`tests.faults` checks the broker's behaviour against the same two lists of files."""
    root, path = RealDirectory(data_dir), data_dir / "orders-0" / name
    path.write_bytes(bytes(path.stat().st_size))
    marks = log_check.open_marks(root)
    report = log_check.check_partition(root, "orders-0", marks, 3)
    stays_out = name in IDENTITY
    assert ("start the broker" in log_check.next_step(report)) is not stays_out
    assert ("move its data directory away" in log_check.next_step(report)) is stays_out
    plan = log_check.plan_of(root, report, marks)
    assert plan is not None
    assert ("start the broker" in plan.refusal) is not stays_out
    assert ("move its data directory away" in plan.refusal) is stays_out
    plan = log_check.plan_of(root, report, marks, replicated=True)
    assert plan is not None
    is_made_up = name == "raft-log"  # repaired by truncation
    assert ("repair the replica of another broker" in plan.refusal) is not is_made_up


def test_permission_error_has_its_own_advice(data_dir: Path) -> None:
    path = data_dir / "orders-0" / "raft-log"
    path.unlink()
    path.mkdir()
    report = log_check.check_partition(RealDirectory(data_dir), "orders-0", None, 3)
    assert "move that directory away, then restart the broker" in report.findings[0].text
    assert log_check.next_step(report) == ""


@pytest.mark.parametrize("lost", ["", "partition.json"])
def test_missing_replica_gets_the_advice_for_lost_votes(data_dir: Path, lost: str) -> None:
    join_cluster(data_dir, (7, 8))
    if lost:
        (data_dir / "orders-0" / lost).unlink()
    else:
        shutil.rmtree(data_dir / "orders-0")
    (finding,) = log_check.verify_root(RealDirectory(data_dir)).findings
    assert "is missing" in finding.text
    assert "move its data directory away" in finding.text


def test_partition_assigned_to_another_broker_is_reported(data_dir: Path) -> None:
    join_cluster(data_dir, (8,))
    (finding,) = log_check.verify_root(RealDirectory(data_dir)).findings
    assert (finding.severity, finding.path) == (Severity.HARMLESS, "orders-0")
    assert "cluster.json does not list it" in finding.text
    (data_dir / "broker.json").unlink()
    assert root_findings(data_dir) == [(Severity.DAMAGE, "broker.json")]
