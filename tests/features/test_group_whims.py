"""Pauses, seeks, commits and a topic that is made again, between real members and a real broker."""

from pathlib import Path

import pytest

from ringlog.client import Admin, Consumer, Record, TopicPartition
from tests.features.group_on_loopback import (
    TOPIC,
    broker_with_topic,
    fill,
    group_when,
    member,
    read,
)

ZERO, ONE = TopicPartition(TOPIC, 0), TopicPartition(TOPIC, 1)


def take(consumer: Consumer, count: int) -> list[Record]:
    return read(consumer, lambda found: len(found) >= count)


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_a_verdict_on_a_record_of_a_deleted_topic_is_none_on_the_new_one(
    tmp_path: Path, mode: str
) -> None:
    with (
        broker_with_topic(tmp_path, records=2) as address,
        member(address, group_mode=mode) as consumer,
    ):
        old = take(consumer, 2)
        with Admin(address) as admin:
            admin.delete_topic(TOPIC)
            admin.create_topic(TOPIC)
        fill(address, 3)
        new = take(consumer, 3)
        assert consumer.ack(new[2])
        assert (consumer.ack(old[0]), consumer.reject(old[1])) == (False, False)
        assert (consumer.ack(new[0]), consumer.ack(new[1])) == (True, True)


@pytest.mark.parametrize("named", [(), (ZERO, ONE)])
def test_what_another_member_has_at_the_moment_is_resumed_too(
    tmp_path: Path, named: tuple[TopicPartition, ...]
) -> None:
    with broker_with_topic(tmp_path, partitions=2) as address, member(address) as first:
        group_when(address, lambda _: len(first.assignment) == 2, first)
        first.pause()
        with member(address) as second:
            group_when(address, lambda _: len(second.assignment) == 1, first, second)
            assert first.paused == {ZERO, ONE}
            first.resume(*named)
            assert not first.paused
        fill(address, 2, 2)
        assert {one.partition for one in take(first, 2)} == {0, 1}


def test_in_mode_shared_what_one_pauses_goes_to_the_others(tmp_path: Path) -> None:
    with (
        broker_with_topic(tmp_path, partitions=2) as address,
        member(address, group_mode="shared") as first,
    ):
        group_when(address, lambda _: len(first.assignment) == 2, first)
        first.pause(ZERO)
        fill(address, 2_000, 2)
        assert {one.partition for one in take(first, 1_000)} == {1}
        with member(address) as second:
            assert {one.partition for one in take(second, 1_000)} == {0}


def test_a_commit_that_does_not_go_back_leaves_later_verdicts_alone(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, records=4) as address, member(address) as consumer:
        records = take(consumer, 4)
        consumer.nack(records[1])
        consumer.ack(records[2])
        consumer.ack(records[3])
        consumer.commit({ZERO: 1})
        assert [(one.offset, one.attempt) for one in take(consumer, 1)] == [(1, 2)]
        consumer.commit()
        assert consumer.committed(*ZERO) == 4


def test_health_tells_what_a_seek_or_a_commit_has_left_behind(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, records=4) as address, member(address) as consumer:
        consumer.ack(consumer.poll(60, max_records=1)[0])
        consumer.seek(*ZERO, 3)
        assert take(consumer, 1)[0].offset == 3
        consumer.commit()
        assert "left offset 1 behind" in consumer.health().why
        consumer.commit({ZERO: 3})
        assert (consumer.committed(*ZERO), consumer.health().state) == (4, "ok")
        consumer.commit({ZERO: 2})
        assert "left offset 2 behind" in consumer.health().why


def test_a_poll_behind_an_iteration_leaves_the_rest_unseen(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, records=20) as address, member(address) as consumer:
        records = iter(consumer)
        assert [next(records).offset for _ in range(3)] == [0, 1, 2]
        assert consumer.poll(60, max_records=1)[0].offset == 3
        consumer.commit()
        assert consumer.committed(*ZERO) == 4


def test_a_commit_behind_a_seek_back_settles_nothing_from_there_on(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, records=6) as address, member(address) as consumer:
        records = take(consumer, 6)
        consumer.seek(*ZERO, 3)
        assert not consumer.ack(records[3])
        consumer.commit()
        assert consumer.committed(*ZERO) == 3


def test_the_same_commit_twice_does_not_go_back(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, records=3) as address, member(address) as consumer:
        for record in take(consumer, 3)[1:]:
            consumer.ack(record)
        for _ in range(2):
            consumer.commit({ZERO: 1})
            assert consumer.committed(*ZERO) == 3
