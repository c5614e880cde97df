"""Tests for the file-based registry: durability, crashes and write errors."""

import errno
import random
import threading
from collections.abc import Callable

import pytest

from ringlog.registry.errors import TopicExists
from ringlog.registry.features import FEATURE_LEVEL, OLDEST_PEER_LEVEL
from ringlog.registry.model import Assignment, BrokerInfo, RegistryState, TopicInfo, TopicState
from ringlog.registry.standalone import FILE_NAME, StandaloneRegistry
from ringlog.storage.errors import DamagedState, DiskFull, LogDirFailed, WrongDirectory
from ringlog.storage.fs.state_file import load_state, write_state
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import Call, SimulatedCrash, SimulatedDisk

BROKER = BrokerInfo(7, "127.0.0.1:5555")
UUID = b"u" * 16


def topic(name: str) -> TopicInfo:
    assignments = (Assignment((7,)),)
    return TopicInfo(
        name, UUID, TopicState.CREATING, {"retention.ms": "1"}, assignments, 1, name.encode()
    )


@pytest.fixture
def disk() -> SimulatedDisk:
    made = SimulatedDisk()
    made.directory().create()
    return made


def opened(disk: SimulatedDisk) -> StandaloneRegistry:
    return StandaloneRegistry.open(disk.directory(), BROKER)


def after_power_cut(disk: SimulatedDisk) -> RegistryState:
    return opened(disk.image(random.Random(1), CrashMode.LOSE_ALL)).view()


def test_a_new_directory_has_no_topics_and_one_broker(disk: SimulatedDisk) -> None:
    registry = opened(disk)
    assert registry.view().topics == {}
    assert registry.membership().brokers == (BROKER,)
    assert registry.membership().controller_id == 7


def test_missing_registry_file_is_reported_as_damage(disk: SimulatedDisk) -> None:
    opened(disk)
    root = disk.directory()
    root.make_directory("orders-0")
    root.unlink(FILE_NAME)
    with pytest.raises(DamagedState, match=r"registry.json: is missing.*orders-0") as refused:
        opened(disk)
    assert "restore registry.json from a backup" in refused.value.hint
    assert root.names() == ["orders-0"]
    root.rename("orders-0", "durable-marks")
    with pytest.raises(DamagedState):
        opened(disk)


def test_crash_during_the_first_start_is_not_reported_as_damage() -> None:
    call_number = 1
    while True:
        disk = SimulatedDisk()
        disk.directory().create()
        identity = disk.directory().open("broker.json", create=True)
        identity.sync()
        disk.directory().sync()
        disk.crash_at(disk.call_count + call_number, after=False)
        try:
            opened(disk)
        except SimulatedCrash:
            for mode in CrashMode:
                image = disk.image(random.Random(call_number), mode)
                assert opened(image).view() == RegistryState()
            call_number += 1
        else:
            break
    assert call_number > 4
    assert after_power_cut(disk) == RegistryState()


def test_every_change_is_durable_when_it_returns(disk: SimulatedDisk) -> None:
    registry = opened(disk)
    changes: list[Callable[[], object]] = [
        lambda: registry.create_topic(topic("a")),
        lambda: registry.set_online("a", UUID),
        lambda: registry.alter_topic("a", UUID, {"retention.ms": None, "x": "y"}),
        lambda: registry.add_partitions("a", UUID, [Assignment((7,))], first=1),
        lambda: registry.mark_deleting("a", UUID),
        lambda: registry.remove_topic("a", UUID),
    ]
    for number, change in enumerate(changes, 1):
        change()
        assert registry.view().version == number
        assert after_power_cut(disk) == registry.view()


def test_repeated_request_returns_the_existing_topic_without_writing(disk: SimulatedDisk) -> None:
    registry = opened(disk)
    first = registry.create_topic(topic("a"))
    registry.set_online("a", UUID)
    disk.fail(Call.WRITE)
    assert registry.create_topic(topic("a")).topic_uuid == first.topic_uuid


def test_rejected_change_has_no_effect(disk: SimulatedDisk) -> None:
    registry = opened(disk)
    registry.create_topic(topic("a.b"))
    before = registry.view()
    with pytest.raises(TopicExists):
        registry.create_topic(topic("a_b"))
    assert registry.view() is before


def test_a_crash_at_any_call_leaves_the_old_or_the_new_state() -> None:
    call_number = 1
    while True:
        disk = SimulatedDisk()
        disk.directory().create()
        registry = opened(disk)
        registry.create_topic(topic("old"))
        old = registry.view()
        start = disk.call_count
        disk.crash_at(start + call_number, after=False)
        try:
            registry.create_topic(topic("new"))
        except SimulatedCrash:
            for mode in CrashMode:
                found = opened(disk.image(random.Random(call_number), mode)).view()
                assert set(found.topics) in ({"old"}, {"old", "new"})
                assert found.topics["old"] == old.topics["old"]
            call_number += 1
        else:
            break
    assert call_number > 4


def test_full_disk_fails_one_change_but_not_later_ones(disk: SimulatedDisk) -> None:
    registry = opened(disk)
    disk.fail(Call.WRITE, code=errno.ENOSPC)
    with pytest.raises(DiskFull):
        registry.create_topic(topic("a"))
    assert registry.view().topics == {}
    registry.create_topic(topic("a"))
    assert set(after_power_cut(disk).topics) == {"a"}


def test_changes_are_rejected_after_a_failed_flush(disk: SimulatedDisk) -> None:
    registry = opened(disk)
    disk.fail(Call.SYNC)
    with pytest.raises(LogDirFailed):
        registry.create_topic(topic("a"))
    assert registry.view().topics == {}
    with pytest.raises(LogDirFailed, match="closed after a write error"):
        registry.create_topic(topic("b"))


def test_one_damaged_copy_is_repaired_and_two_are_an_error(disk: SimulatedDisk) -> None:
    opened(disk).create_topic(topic("a"))
    other_copy = disk.directory().open(FILE_NAME).size_bytes() // 2
    disk.damage(FILE_NAME, 40, b"\x00")
    assert set(opened(disk).view().topics) == {"a"}
    # Opening repaired the first copy, so the second can now be damaged.
    disk.damage(FILE_NAME, other_copy + 40, b"\x00")
    assert set(opened(disk).view().topics) == {"a"}
    disk.damage(FILE_NAME, 40, b"\x00")
    disk.damage(FILE_NAME, other_copy + 40, b"\x00")
    with pytest.raises(DamagedState, match=FILE_NAME):
        opened(disk)


def test_concurrent_changes_are_serialized(
    disk: SimulatedDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    registry = opened(disk)
    second = threading.Thread(target=registry.create_topic, args=(topic("second"),))
    keep = registry._save

    def keep_while_another_tries(state: RegistryState, level: int) -> None:
        monkeypatch.undo()
        second.start()
        second.join(0.1)  # blocked until the first change returns
        keep(state, level)

    monkeypatch.setattr(registry, "_save", keep_while_another_tries)
    registry.create_topic(topic("first"))
    second.join()
    assert set(registry.view().topics) == {"first", "second"}
    assert after_power_cut(disk) == registry.view()


def stored_level(disk):
    return load_state(disk.directory(), FILE_NAME, RegistryState, format=FEATURE_LEVEL).format


def test_a_new_directory_has_the_highest_level(disk) -> None:
    assert opened(disk).membership().feature_level == stored_level(disk) == FEATURE_LEVEL


def test_an_old_directory_stays_open_to_the_last_release_until_a_new_format_is_used(disk) -> None:
    write_state(disk.directory(), FILE_NAME, RegistryState(), format=1)
    registry = opened(disk)
    assert stored_level(disk) == OLDEST_PEER_LEVEL
    registry.create_topic(topic("orders"))
    assert registry.membership().feature_level == stored_level(disk) == OLDEST_PEER_LEVEL

    registry.require_feature_level("test")
    opened(disk).alter_topic("orders", UUID, {"cleanup.policy": "compact"})
    assert opened(disk).membership().feature_level == FEATURE_LEVEL
    with pytest.raises(WrongDirectory, match="written by a newer ringlog"):
        load_state(disk.directory(), FILE_NAME, RegistryState, format=OLDEST_PEER_LEVEL)


def test_a_full_disk_leaves_the_level_to_the_next_change(disk) -> None:
    write_state(disk.directory(), FILE_NAME, RegistryState(), format=1)
    disk.fail(Call.WRITE, code=errno.ENOSPC)
    registry = opened(disk)
    assert stored_level(disk) == 1
    registry.create_topic(topic("orders"))
    assert registry.membership().feature_level == stored_level(disk) == OLDEST_PEER_LEVEL
