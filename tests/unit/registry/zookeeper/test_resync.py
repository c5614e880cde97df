"""The verdicts on a registry, and what a state becomes by what was read."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ringlog.registry.model import Assignment, DeletedTopic, RegistryState, TopicInfo, TopicState
from ringlog.registry.zookeeper.resync import Known, Verdict, judge, merged, rolled_back
from ringlog.registry.zookeeper.znodes import Journal

ME = 1


def stamp(number: int) -> str:
    return f"{number:016x}"


def journal(version: int, *, salt: int = 0, fork_at: int = 1 << 40) -> Journal:
    """A journal of `version` changes; from `fork_at` on its stamps are salted."""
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
        (known(0), "c", journal(0), Verdict.SAME),
        (known(0), "c", journal(5), Verdict.GAP),
        (known(5), "c", journal(5), Verdict.SAME),
        (known(5), "c", journal(7), Verdict.CHANGED),
        (known(5), "c", journal(68), Verdict.CHANGED),
        (known(5), "c", journal(69), Verdict.GAP),  # entry 5 has left the journal
        (known(5), "c", journal(4), Verdict.ROLLED_BACK),
        (known(5), "c", journal(0), Verdict.ROLLED_BACK),
        (known(5), "c", journal(5, salt=1000, fork_at=5), Verdict.ROLLED_BACK),
        (known(5), "c", journal(9, salt=1000, fork_at=4), Verdict.ROLLED_BACK),
        (known(5), "c", journal(9, salt=1000, fork_at=6), Verdict.CHANGED),
        (known(5), "d", journal(9), Verdict.FOREIGN),
        (known(5), "d", None, Verdict.FOREIGN),
        (known(5), None, journal(9), Verdict.WIPED),
        (known(5), None, None, Verdict.WIPED),
        (known(5), "c", None, Verdict.WIPED),
    ],
)
def test_the_table_of_verdicts(
    have: Known, cluster_id: str | None, found: Journal | None, verdict: Verdict
) -> None:
    judgement = judge(have, cluster_id, found)
    assert judgement.verdict is verdict
    assert bool(judgement.why) == verdict.is_lost


def test_only_what_the_journal_names_since_is_read() -> None:
    assert judge(known(5), "c", journal(7)).paths == ("topics/t6", "topics/t7")
    twice = journal(5).extended(stamp(6), ["topics/a"]).extended(stamp(7), ["topics/a"])
    assert judge(known(5), "c", twice).paths == ("topics/a",)


@given(st.integers(0, 100), st.integers(0, 100), st.integers(1, 100))
def test_a_registry_that_forked_before_what_is_known_is_never_followed_by_its_journal(
    mine: int, theirs: int, fork_at: int
) -> None:
    judgement = judge(known(mine), "c", journal(theirs, salt=1000, fork_at=fork_at))
    if judgement.verdict in {Verdict.SAME, Verdict.CHANGED}:
        assert mine < fork_at or theirs < fork_at
        assert theirs >= mine


def test_an_unreadable_node_leaves_what_is_known() -> None:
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
def test_a_whole_registry_that_is_older(
    there: RegistryState, names: set[str], is_older: bool
) -> None:
    why = rolled_back(with_topics(topic("a", 1)), there, broker_id=ME, names=names)
    assert bool(why) is is_older
    assert not why or "put back" in why


def test_a_generation_or_partition_that_went_back_is_older() -> None:
    mine = with_topics(topic("a", 1, generation=3, parts=2))
    for there in (topic("a", 1, generation=2, parts=2), topic("a", 1, generation=3)):
        assert rolled_back(mine, with_topics(there), broker_id=ME, names=HERE)


def test_an_assignment_that_changed_without_a_new_generation_is_of_another_history() -> None:
    mine = with_topics(topic("a", 1, generation=3))
    moved = msgspec.structs.replace(topic("a", 1, version=50), partitions=(Assignment((2, ME), 3),))
    assert rolled_back(mine, with_topics(moved), broker_id=ME, names=HERE)
    later = msgspec.structs.replace(moved, partitions=(Assignment((2, ME), 4),))
    assert not rolled_back(mine, with_topics(later), broker_id=ME, names=HERE)


def test_a_topic_seen_deleted_needs_no_word_that_it_was() -> None:
    seen = msgspec.structs.replace(topic("a", 1), state=TopicState.DELETING)
    there = with_topics(topic("a", 7, version=50))
    assert not rolled_back(with_topics(seen), there, broker_id=ME, names=HERE)


def test_a_topic_of_others_that_is_gone_proves_nothing() -> None:
    others = msgspec.structs.replace(topic("a", 1), partitions=(Assignment((2, 3)),))
    assert not rolled_back(with_topics(others), with_topics(), broker_id=ME, names=HERE)


def test_the_lost_verdicts() -> None:
    assert {verdict for verdict in Verdict if verdict.is_lost} == {
        Verdict.WIPED,
        Verdict.FOREIGN,
        Verdict.ROLLED_BACK,
    }
