"""Tests for detecting a wiped or rolled-back registry and for merging changes."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ringlog.registry.model import Assignment, DeletedTopic, RegistryState, TopicInfo, TopicState
from ringlog.registry.zookeeper.resync import Known, SyncStatus, compare, merged, rolled_back
from ringlog.registry.zookeeper.znodes import Journal

ME = 1


def stamp(number: int) -> str:
    return f"{number:016x}"


def journal(version: int, *, salt: int = 0, fork_at: int = 1 << 40) -> Journal:
    """Return a journal of `version` changes, with different stamps from `fork_at` onwards."""
    made = Journal()
    for number in range(1, version + 1):
        made = made.extended(
            stamp(number + (salt if number >= fork_at else 0)), [f"topics/t{number}"]
        )
    return made


def known(version: int) -> Known:
    return Known("c", version, stamp(version) if version else "")


@pytest.mark.parametrize(
    ("have", "cluster_id", "found", "verdict"),
    [
        (known(0), "c", journal(0), SyncStatus.SAME),
        (known(0), "c", journal(5), SyncStatus.GAP),
        (known(5), "c", journal(5), SyncStatus.SAME),
        (known(5), "c", journal(7), SyncStatus.CHANGED),
        (known(5), "c", journal(68), SyncStatus.CHANGED),
        (known(5), "c", journal(69), SyncStatus.GAP),  # entry 5 is no longer in the journal
        (known(5), "c", journal(4), SyncStatus.ROLLED_BACK),
        (known(5), "c", journal(0), SyncStatus.ROLLED_BACK),
        (known(5), "c", journal(5, salt=1000, fork_at=5), SyncStatus.ROLLED_BACK),
        (known(5), "c", journal(9, salt=1000, fork_at=4), SyncStatus.ROLLED_BACK),
        (known(5), "c", journal(9, salt=1000, fork_at=6), SyncStatus.CHANGED),
        (known(5), "d", journal(9), SyncStatus.FOREIGN),
        (known(5), "d", None, SyncStatus.FOREIGN),
        (known(5), None, journal(9), SyncStatus.WIPED),
        (known(5), None, None, SyncStatus.WIPED),
        (known(5), "c", None, SyncStatus.WIPED),
    ],
)
def test_sync_status_for_each_kind_of_registry(
    have: Known, cluster_id: str | None, found: Journal | None, verdict: SyncStatus
) -> None:
    comparison = compare(have, cluster_id, found)
    assert comparison.verdict is verdict
    assert bool(comparison.why) == verdict.is_lost


def test_only_paths_changed_since_the_cached_version_are_read() -> None:
    assert compare(known(5), "c", journal(7)).paths == ("topics/t6", "topics/t7")
    twice = journal(5).extended(stamp(6), ["topics/a"]).extended(stamp(7), ["topics/a"])
    assert compare(known(5), "c", twice).paths == ("topics/a",)


@given(st.integers(0, 100), st.integers(0, 100), st.integers(1, 100))
def test_diverged_registry_is_never_followed_incrementally(
    mine: int, theirs: int, fork_at: int
) -> None:
    comparison = compare(known(mine), "c", journal(theirs, salt=1000, fork_at=fork_at))
    if comparison.verdict in {SyncStatus.SAME, SyncStatus.CHANGED}:
        assert mine < fork_at or theirs < fork_at
        assert theirs >= mine


def test_undecodable_znode_keeps_its_cached_value() -> None:
    old = RegistryState(3, {"a": topic("a", 1), "b": topic("b", 2)})
    found = merged(old, 9, {"topics/c": topic("c", 3)}, unreadable={"topics/a"}, everything=True)
    assert found.topics == {"a": topic("a", 1), "c": topic("c", 3)}
    assert merged(old, 9, {}, unreadable={"topics/a"}).topics == old.topics


def topic(
    name: str, number: int, version: int = 5, generation: int = 0, parts: int = 1
) -> TopicInfo:
    return TopicInfo(
        name,
        bytes([number]) * 16,
        TopicState.ONLINE,
        {},
        tuple(Assignment((ME, 2), generation) for _ in range(parts)),
        1,
        version=version,
    )


def with_topics(*topics: TopicInfo, deleted: tuple[DeletedTopic, ...] = ()) -> RegistryState:
    return RegistryState(
        99,
        {item.name: item for item in topics},
        {row.topic.topic_uuid.hex(): row for row in deleted},
    )


HERE = {"a-0", "broker.json"}


@pytest.mark.parametrize(
    ("there", "names", "is_older"),
    [
        (with_topics(topic("a", 1)), HERE, False),
        (with_topics(topic("a", 1, version=6)), HERE, False),
        (with_topics(topic("a", 1, version=4)), HERE, True),
        (with_topics(topic("a", 1, generation=1)), HERE, False),
        (with_topics(), HERE, True),
        (with_topics(), {"broker.json"}, False),
        (with_topics(deleted=(DeletedTopic(topic("a", 1), (ME,)),)), HERE, False),
        (with_topics(deleted=(DeletedTopic(topic("a", 1), (2,)),)), HERE, True),
        (with_topics(topic("a", 7, version=50)), HERE, True),
        (with_topics(topic("a", 7, version=50)), {"broker.json"}, False),
        (
            with_topics(topic("a", 7, version=50), deleted=(DeletedTopic(topic("a", 1), (ME,)),)),
            HERE,
            False,
        ),
        (with_topics(topic("a", 7, version=2)), HERE, True),
    ],
)
def test_full_read_detects_an_older_registry(
    there: RegistryState, names: set[str], is_older: bool
) -> None:
    why = rolled_back(with_topics(topic("a", 1)), there, broker_id=ME, names=names)
    assert bool(why) is is_older
    assert not why or "rolled back" in why


def test_lower_generation_or_partition_count_is_a_rollback() -> None:
    mine = with_topics(topic("a", 1, generation=3, parts=2))
    for there in (topic("a", 1, generation=2, parts=2), topic("a", 1, generation=3)):
        assert rolled_back(mine, with_topics(there), broker_id=ME, names=HERE)


def test_different_replicas_in_the_same_generation_are_a_rollback() -> None:
    mine = with_topics(topic("a", 1, generation=3))
    moved = msgspec.structs.replace(topic("a", 1, version=50), partitions=(Assignment((2, ME), 3),))
    assert rolled_back(mine, with_topics(moved), broker_id=ME, names=HERE)
    later = msgspec.structs.replace(moved, partitions=(Assignment((2, ME), 4),))
    assert not rolled_back(mine, with_topics(later), broker_id=ME, names=HERE)


def test_topic_seen_as_deleting_needs_no_tombstone() -> None:
    seen = msgspec.structs.replace(topic("a", 1), state=TopicState.DELETING)
    there = with_topics(topic("a", 7, version=50))
    assert not rolled_back(with_topics(seen), there, broker_id=ME, names=HERE)


def test_missing_topic_without_local_data_is_not_a_rollback() -> None:
    others = msgspec.structs.replace(topic("a", 1), partitions=(Assignment((2, 3)),))
    assert not rolled_back(with_topics(others), with_topics(), broker_id=ME, names=HERE)


def test_statuses_that_count_as_lost() -> None:
    assert {verdict for verdict in SyncStatus if verdict.is_lost} == {
        SyncStatus.DISPUTED,
        SyncStatus.WIPED,
        SyncStatus.FOREIGN,
        SyncStatus.ROLLED_BACK,
    }
