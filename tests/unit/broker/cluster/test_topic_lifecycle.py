"""One broker creates, opens, serves and removes replicas as the registry dictates."""

import errno
import logging
import random

import msgspec
import pytest

from ringlog.broker.cluster.topic_lifecycle import TopicLifecycle
from ringlog.broker.peers.replica_states import WHOLE_TOPIC, ReplicaState, ReplicaStatus
from ringlog.client.errors import DiskFull, LeaderNotAvailable, UnknownTopic
from ringlog.client.protocol import messages as m
from ringlog.registry.model import Assignment, DeletedTopic, RegistryState, TopicInfo, TopicState
from ringlog.registry.placement.assign import placeholder_directory
from ringlog.storage.state.partition_identity import PARTITION_IDENTITY_NAME
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import Call
from tests.unit.broker.core_bench import Bench, batch

ME = 7
UUID = bytes(range(16))


class Announced:
    """Records the replica states that the broker gossips."""

    def __init__(self) -> None:
        self.rows: dict[tuple[bytes, int], ReplicaState] = {}

    def set_state(self, row: ReplicaState) -> None:
        self.rows[row.key] = row

    def remove_state(self, topic_uuid: bytes, partition: int) -> None:
        self.rows.pop((topic_uuid, partition), None)

    def states(self, topic_uuid: bytes = UUID) -> dict[int, ReplicaStatus]:
        return {key[1]: row.state for key, row in self.rows.items() if key[0] == topic_uuid}


class Host:
    """A topic lifecycle on the disk and runtime of a test broker that has no topics of its own."""

    def __init__(self, bench: Bench | None = None) -> None:
        self.bench = bench or Bench()
        self.announced = Announced()
        self.lifecycle = TopicLifecycle(
            self.bench,
            self.bench.core.partitions,
            self.announced,
            broker_id=ME,
            voter=f"directory-uuid-{ME}",
        )
        self.ended: list[Exception | None] = []

    def start(self, *topics: TopicInfo) -> None:
        self.lifecycle.start(state(*topics), self.ended.append)
        self.bench.settle()

    def follow(self, *topics: TopicInfo, deleted: tuple[TopicInfo, ...] = ()) -> None:
        gone = {t.topic_uuid.hex(): DeletedTopic(t, (ME,)) for t in deleted}
        view = msgspec.structs.replace(state(*topics), deleted=gone)
        self.lifecycle.follow(view)
        self.bench.settle()

    @property
    def directories(self) -> set[str]:
        names = self.bench.disk.directory().names()
        return {name for name in names if name.startswith("t-")}


def state(*topics: TopicInfo) -> RegistryState:
    return RegistryState(max((t.version for t in topics), default=0), {t.name: t for t in topics})


_versions = iter(range(1, 10**6))


def topic(
    life: TopicState, *owners: int, uuid: bytes = UUID, growing: int = 0, **config: str
) -> TopicInfo:
    """Return topic `t` with one partition per owner. The last `growing` are being created."""
    rows = [Assignment((owner,)) for owner in owners]
    for number in range(len(rows) - growing, len(rows)):
        rows[number] = Assignment(rows[number].replicas, creating=True)
    settings = {key.replace("_", "."): value for key, value in config.items()}
    return TopicInfo("t", uuid, life, settings, tuple(rows), 1, version=next(_versions))


CREATING, ONLINE, DELETING = TopicState


def test_only_assigned_partitions_are_created_and_served_once_online() -> None:
    host = Host()
    host.start(topic(CREATING, ME, 8, ME))
    assert host.directories == {"t-0", "t-2"}
    assert host.announced.states() == {0: ReplicaStatus.READY, 2: ReplicaStatus.READY}
    with pytest.raises(UnknownTopic):
        host.bench.produce(batch())
    host.follow(topic(ONLINE, ME, 8, ME))
    assert host.announced.states() == {0: ReplicaStatus.LEADING, 2: ReplicaStatus.LEADING}
    assert host.bench.produce(batch(), partition=2) == [0]
    assert host.announced.rows[UUID, 2].leader_epoch == 1


def test_topic_assigned_elsewhere_leaves_no_trace() -> None:
    host = Host()
    host.start(topic(ONLINE, 8, 9))
    assert host.directories == set()
    assert host.announced.rows == {}
    host.follow(topic(DELETING, 8, 9))
    assert host.announced.rows == {}


def test_missing_directory_of_an_online_topic_is_damage_and_is_not_recreated() -> None:
    host = Host()
    host.start(topic(ONLINE, ME))
    assert host.ended == [None]
    assert host.directories == set()
    assert host.announced.states() == {0: ReplicaStatus.DOWN}
    assert host.announced.rows[UUID, 0].error is not None


def test_failed_creation_is_announced_and_its_slot_released() -> None:
    host = Host()
    host.bench.disk.fail(Call.CREATE, name="t-1", code=errno.ENOSPC)
    host.start(topic(CREATING, ME, ME))
    assert host.announced.states() == {0: ReplicaStatus.READY, 1: ReplicaStatus.FAILED}
    host.follow(topic(DELETING, ME, ME))
    assert host.announced.states() == {WHOLE_TOPIC: ReplicaStatus.GONE}
    assert host.directories == set()


def test_failed_creation_is_retried_if_the_topic_comes_online_without_this_broker() -> None:
    """A broker that was down when it got its replica has a placeholder as its voter."""
    row = Assignment((8, 9, ME), directories=("eight", "nine", placeholder_directory(ME)))
    host = Host()
    host.bench.disk.fail(Call.CREATE, name="t-0", code=errno.ENOSPC)
    host.start(msgspec.structs.replace(topic(CREATING), partitions=(row,)))
    assert host.announced.states() == {0: ReplicaStatus.FAILED}
    host.follow(msgspec.structs.replace(topic(ONLINE), partitions=(row,)))
    assert host.announced.states() == {0: ReplicaStatus.FOLLOWING}
    assert host.directories == {"t-0"}


def test_failed_partition_addition_is_retried_automatically() -> None:
    host = Host()
    host.start(topic(CREATING, ME))
    host.bench.disk.fail(Call.CREATE, name="t-1", code=errno.ENOSPC)
    host.follow(topic(ONLINE, ME, ME, growing=1))
    assert host.announced.states() == {0: ReplicaStatus.LEADING, 1: ReplicaStatus.FAILED}
    host.bench.advance(6000)
    assert host.announced.states() == {0: ReplicaStatus.LEADING, 1: ReplicaStatus.READY}
    assert host.bench.core.partitions.topics["t"].slots.keys() == {0}  # not served yet
    host.follow(topic(ONLINE, ME, ME))
    assert host.bench.produce(batch(), partition=1) == [0]


def test_deleted_topic_is_announced_as_gone_until_the_registry_drops_it() -> None:
    host = Host()
    host.start(topic(CREATING, ME))
    host.follow(topic(ONLINE, ME))
    host.follow(topic(DELETING, ME))
    assert host.announced.states() == {WHOLE_TOPIC: ReplicaStatus.GONE}
    assert host.directories == set()
    with pytest.raises(UnknownTopic):
        host.bench.produce(batch())
    host.follow()
    assert host.announced.rows == {}


def test_topic_missing_from_the_registry_is_not_removed(
    caplog: pytest.LogCaptureFixture,
) -> None:
    host = Host()
    host.start(topic(CREATING, ME))
    host.follow(topic(ONLINE, ME))
    host.bench.produce(batch(b"kept"))
    host.follow()
    assert host.bench.core.partitions.topics["t"].slots[0].partition is not None
    assert host.directories == {"t-0"}
    assert host.announced.states() == {0: ReplicaStatus.LEADING}
    assert "but not in the registry" in caplog.text
    caplog.clear()
    host.follow(topic(ONLINE, 8, uuid=b"o" * 16))
    assert caplog.text == ""  # logged only once


def test_topic_deleted_during_downtime_is_removed_before_its_name_is_reused() -> None:
    first = Host()
    first.start(topic(CREATING, ME))
    first.follow(topic(ONLINE, ME))
    first.bench.produce(batch(b"old"))
    disk = first.bench.disk.crash(random.Random(0), CrashMode.KILL)
    host = Host(Bench(disk))
    new = b"n" * 16
    old_gone = topic(DELETING, ME)
    made = topic(CREATING, ME, uuid=new)
    view = msgspec.structs.replace(state(made), deleted={UUID.hex(): DeletedTopic(old_gone, (ME,))})
    host.lifecycle.start(view, host.ended.append)
    host.bench.settle()
    assert host.announced.states() == {WHOLE_TOPIC: ReplicaStatus.GONE}
    assert host.announced.states(new) == {0: ReplicaStatus.READY}
    host.follow(topic(ONLINE, ME, uuid=new))
    assert host.announced.states() == {}  # the deletion was confirmed
    assert host.bench.fetch() == []


def test_name_is_reused_only_after_the_old_topics_io_has_finished() -> None:
    host = Host()
    host.start(topic(CREATING, ME))
    host.follow(topic(ONLINE, ME))
    host.bench.hold_flushes = True
    host.bench.send_produce(batch(b"on its way"))
    new = b"n" * 16
    host.follow(topic(CREATING, ME, uuid=new), deleted=(topic(DELETING, ME),))
    assert host.announced.states(new) == {}
    assert host.directories == {"t-0"}
    host.bench.hold_flushes = False
    host.bench.settle()
    assert host.announced.states() == {WHOLE_TOPIC: ReplicaStatus.GONE}
    assert host.announced.states(new) == {0: ReplicaStatus.READY}


def test_two_deleted_topics_with_one_name_are_removed_in_turn() -> None:
    host = Host()
    host.start(topic(CREATING, ME))
    host.follow(topic(ONLINE, ME))
    host.bench.hold_flushes = True
    host.bench.send_produce(batch(b"on its way"))
    # The second topic was created and deleted before this broker saw it, so a half-created
    # directory could belong to either.
    new = b"n" * 16
    host.follow(deleted=(topic(DELETING, ME), topic(DELETING, ME, uuid=new)))
    assert host.announced.states(new) == {}
    host.bench.hold_flushes = False
    host.bench.settle()
    assert host.announced.states() == {WHOLE_TOPIC: ReplicaStatus.GONE}
    assert host.announced.states(new) == {WHOLE_TOPIC: ReplicaStatus.GONE}
    assert host.directories == set()


def test_nothing_is_announced_while_a_partition_is_being_created() -> None:
    host = Host()
    host.start()
    host.bench.hold_flushes = True
    host.follow(topic(CREATING, ME))
    host.follow(topic(CREATING, ME, retention_ms="5000"))
    assert host.announced.rows == {}
    host.bench.hold_flushes = False
    host.bench.settle()
    assert host.announced.states() == {0: ReplicaStatus.READY}


def test_deletion_on_a_full_disk_keeps_the_topic_and_is_retried() -> None:
    host = Host()
    host.start(topic(CREATING, ME))
    host.follow(topic(ONLINE, ME))
    host.bench.disk.fail(Call.RENAME, name="t-0", code=errno.ENOSPC)
    host.follow(topic(DELETING, ME))
    assert host.announced.states()[WHOLE_TOPIC] is ReplicaStatus.FAILED
    host.bench.advance(6000)
    assert host.announced.states() == {WHOLE_TOPIC: ReplicaStatus.GONE}


def test_damage_found_while_serving_is_announced() -> None:
    host = Host()
    host.start(topic(CREATING, ME))
    host.follow(topic(ONLINE, ME))
    partition = host.bench.partition()
    host.bench.core.partitions.damage(partition, OSError("a bad page"))
    assert host.announced.states() == {0: ReplicaStatus.DOWN}


def test_changed_settings_are_applied_and_logged(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "ringlog.broker.cluster.topic_lifecycle")
    host = Host()
    host.start(topic(CREATING, ME))
    host.follow(topic(ONLINE, ME))
    host.follow(topic(ONLINE, ME, retention_ms="5000"))
    assert "topic t altered: retention.ms=5000" in caplog.text
    assert host.bench.partition().settings.values["retention.ms"] == "5000"


def test_stop_finishes_the_running_step_and_starts_no_other() -> None:
    host = Host()
    host.start()
    host.bench.hold_flushes = True
    host.lifecycle.follow(state(topic(CREATING, ME)))
    host.bench.settle()
    idle: list[bool] = []
    host.lifecycle.when_idle(lambda: idle.append(True))
    host.lifecycle.follow(state(topic(DELETING, ME)))
    assert not idle
    host.bench.hold_flushes = False
    host.bench.settle()
    assert idle == [True]
    assert host.directories == {"t-0"}


def test_stop_interrupts_creating_a_large_topic_and_the_next_start_continues() -> None:
    partitions, begun = 50, 20
    bench = Bench()
    body = m.CreateTopicRequest("t", partitions, -1, {}, b"", 10_000)
    bench.send(m.ApiKey.CREATE_TOPIC, body)
    while len(made(bench)) < begun:
        bench.step()
    bench.stop()
    assert len(made(bench)) == begun
    again = bench.restart_on(bench.disk.crash(random.Random(0), CrashMode.SURVIVE_ALL))
    assert [row.error for row in again.describe().partitions] == [None] * partitions


def test_stop_during_startup_creates_and_opens_no_more_partitions() -> None:
    partitions, some = 50, 20
    bench = Bench()
    body = m.CreateTopicRequest("t", partitions, -1, {}, b"", 10_000)
    bench.send(m.ApiKey.CREATE_TOPIC, body)
    while not made(bench):
        bench.step()
    bench = Bench(bench.disk.crash(random.Random(0), CrashMode.SURVIVE_ALL), life=2, start=False)
    bench.begin()
    while len(made(bench)) < some:
        bench.step()
    bench.stop()
    assert not bench.started
    assert len(made(bench)) == some
    again = bench.restart_on(bench.disk.crash(random.Random(0), CrashMode.SURVIVE_ALL))
    assert [row.error for row in again.describe().partitions] == [None] * partitions


def test_partitions_opened_by_an_interrupted_startup_are_closed_cleanly() -> None:
    partitions = 9
    bench = Bench()
    bench.create("t", partitions)
    bench.stop()
    disk = bench.disk.crash(random.Random(0), CrashMode.SURVIVE_ALL)
    disk.directory().unlink("last-run")  # so that each partition holds an election
    bench = Bench(disk, life=2, start=False)
    bench.begin()
    while len(unclean(bench, partitions)) < 4:
        bench.step()
    bench.stop()
    assert unclean(bench, partitions) == []
    assert not disk.directory().exists("last-run"), "the other logs may not be flushed"


def unclean(bench: Bench, partitions: int) -> list[int]:
    """Return the partitions of `t` that are not marked as cleanly closed."""
    shares = bench.core.cluster._lifecycle._local_topics.values()
    identities = [share.identity(number) for share in shares for number in range(partitions)]
    marks = [bench.marks.get(one.mark_key) for one in identities]
    return [number for number, mark in enumerate(marks) if mark is not None and not mark.clean]


def made(bench: Bench) -> list[str]:
    """Return the partitions of `t` that are complete on disk."""
    root = bench.disk.directory()
    return [
        name
        for name in root.names()
        if name.startswith("t-") and root.subdirectory(name).exists(PARTITION_IDENTITY_NAME)
    ]


def test_clients_see_the_underlying_disk_errors() -> None:
    host = Host()
    host.bench.disk.fail(Call.CREATE, name="t-0", code=errno.ENOSPC)
    host.start(topic(CREATING, ME))
    error = host.announced.rows[UUID, 0].error
    assert error is not None
    assert error.code == DiskFull.error_code != LeaderNotAvailable.error_code


BAD = [("retention.ms", "abc"), ("segment.bytes", "1"), ("from.a.newer.version", "1")]


def with_setting(row: TopicInfo, setting: tuple[str, str]) -> TopicInfo:
    return msgspec.structs.replace(row, config=dict([setting]))


@pytest.mark.parametrize("setting", BAD)
def test_unparsable_settings_affect_only_their_topic(setting: tuple[str, str]) -> None:
    host = Host()
    host.start(with_setting(topic(ONLINE, ME), setting))
    assert host.ended == [None]
    assert host.bench.failure is None
    assert host.announced.states() == {0: ReplicaStatus.DOWN}
    host.follow(with_setting(topic(DELETING, ME), setting))
    assert host.announced.states() == {WHOLE_TOPIC: ReplicaStatus.GONE}


def test_topic_with_unparsable_settings_is_not_created() -> None:
    host = Host()
    host.start(topic(CREATING, ME, retention_ms="abc"))
    assert host.announced.states() == {0: ReplicaStatus.FAILED}
    assert host.directories == set()


def test_unparsable_settings_keep_the_previous_ones(
    caplog: pytest.LogCaptureFixture,
) -> None:
    host = Host()
    host.start(topic(CREATING, ME, retention_ms="5000"))
    host.follow(topic(ONLINE, ME, retention_ms="5000"))
    host.follow(topic(ONLINE, ME, retention_ms="abc"))
    assert host.bench.produce(batch()) == [0]
    assert host.bench.partition().settings.values["retention.ms"] == "5000"
    assert "settings that this broker cannot use" in caplog.text
    host.follow(topic(ONLINE, ME, retention_ms="7000"))
    assert host.bench.partition().settings.values["retention.ms"] == "7000"


def test_corrected_settings_open_the_topic() -> None:
    first = Host()
    first.start(topic(CREATING, ME))
    first.follow(topic(ONLINE, ME))
    first.bench.produce(batch(b"kept"))
    host = Host(Bench(first.bench.disk.crash(random.Random(0), CrashMode.KILL)))
    host.start(topic(ONLINE, ME, retention_ms="abc"))
    assert host.announced.states() == {0: ReplicaStatus.DOWN}
    host.follow(topic(ONLINE, ME, retention_ms="7000"))
    assert host.announced.states() == {0: ReplicaStatus.LEADING}
    assert host.bench.fetch() == [0]
    assert host.bench.partition().settings.values["retention.ms"] == "7000"
