"""Pauses, seeks, commits and a topic that is made again, between real members and a real broker."""

import itertools
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from ringlog.client import Admin, BatchProducer, Consumer, Record, TopicPartition
from ringlog.client.errors import ClientForked, GroupSettingsDiffer
from tests.features.consumer_group import (
    GROUP,
    PATIENCE_S,
    TOPIC,
    broker_with_topic,
    group_when,
    member,
    read,
)
from tests.fixtures.clients import fill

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
        fill(address, TOPIC, 3)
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
        fill(address, TOPIC, 2, 2)
        assert {one.partition for one in take(first, 2)} == {0, 1}


def test_a_pause_of_all_holds_what_a_member_gets_later(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, partitions=2) as address, member(address) as first:
        with member(address) as second:
            group_when(address, lambda _: len(second.assignment) == 1, first, second)
            first.pause()
        fill(address, TOPIC, 2, 2)
        group_when(address, lambda _: len(first.assignment) == 2, first)
        assert (first.paused, first.poll(0.2)) == ({ZERO, ONE}, [])
        first.resume(ONE)
        assert first.paused == {ZERO}
        assert [one.partition for one in take(first, 1)] == [1]


def test_in_mode_shared_what_one_pauses_goes_to_the_others(tmp_path: Path) -> None:
    with (
        broker_with_topic(tmp_path, partitions=2) as address,
        member(address, group_mode="shared") as first,
    ):
        group_when(address, lambda _: len(first.assignment) == 2, first)
        first.pause(ZERO)
        fill(address, TOPIC, 2_000, 2)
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


@pytest.mark.parametrize("mode", ["ordered", "shared", None])
def test_what_an_interrupted_poll_had_taken_out_comes_again(
    tmp_path: Path, mode: str | None
) -> None:
    calls = itertools.count()

    def interrupting(value: bytes | None) -> bytes | None:
        if next(calls) == 1:
            raise KeyboardInterrupt
        return value

    with broker_with_topic(tmp_path, records=1) as address:
        fill(address, TOPIC, 1)  # a second batch
        with Consumer(
            TOPIC,
            bootstrap_servers=address,
            group_id=mode,
            group_mode=mode,
            auto_offset_reset="earliest",
            value_deserializer=interrupting,
        ) as consumer:
            with pytest.raises(KeyboardInterrupt):
                consumer.poll(60)
            if mode is not None:
                consumer.commit()
                assert consumer.committed(*ZERO) == 0
            assert [one.offset for one in take(consumer, 2)] == [0, 1]


def test_the_acks_of_a_list_do_not_fall_on_what_an_iteration_took_out_again(tmp_path: Path) -> None:
    with (
        broker_with_topic(tmp_path, records=9) as address,
        member(address, ack_policy="after") as consumer,
    ):
        assert len(consumer.poll(60)) == 9
        consumer.seek(*ZERO, 0)
        first = next(iter(consumer))
        assert (first.offset, consumer.poll(60, max_records=1)[0].offset) == (0, 1)
        assert consumer.ack(first)
        consumer.commit()
        assert consumer.committed(*ZERO) == 2


@pytest.mark.parametrize("order", ["block", "continue"])
def test_nobody_waits_for_the_time_of_a_retry_that_the_ledger_has_no_more(
    tmp_path: Path, order: str
) -> None:
    with (
        broker_with_topic(tmp_path, records=3) as address,
        member(address, retry_order=order) as consumer,
    ):
        consumer.nack(take(consumer, 3)[1], delay_ms=600_000)
        consumer.commit()
        if order == "block":
            with Admin(address) as admin:
                admin.delete_records(*ZERO, 2)
        else:
            consumer.commit({ZERO: 0})
        assert take(consumer, 1)[0].offset == (2 if order == "block" else 1)


def test_a_seek_to_a_retry_in_hand_brings_the_same_attempt(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, records=1) as address, member(address) as consumer:
        consumer.nack(take(consumer, 1)[0])
        assert take(consumer, 1)[0].attempt == 2
        consumer.seek(*ZERO, 0)
        assert [one.attempt for one in take(consumer, 1)] == [2]


def test_a_commit_of_where_a_seek_went_leaves_the_position_there(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, records=2) as address, member(address) as consumer:
        consumer.ack(take(consumer, 2)[1])
        consumer.seek(*ZERO, 1)
        consumer.commit({ZERO: 1})
        assert take(consumer, 1)[0].offset == 1


def test_the_position_is_before_what_a_failure_has_taken_back(tmp_path: Path) -> None:
    with (
        broker_with_topic(tmp_path, records=4) as address,
        member(address, retry_order="block") as consumer,
    ):
        consumer.nack(take(consumer, 4)[0])
        assert consumer.position(*ZERO) == 1


def test_a_list_that_the_application_empties_is_acknowledged_all_the_same(tmp_path: Path) -> None:
    with (
        broker_with_topic(tmp_path, records=1) as address,
        member(address, ack_policy="after") as consumer,
    ):
        record = consumer.poll(60).pop()
        consumer.poll(0)
        assert not consumer.nack(record)


def test_a_commit_beside_a_poll_settles_nothing_of_its_list(tmp_path: Path) -> None:
    def commit_beside(value: bytes | None) -> bytes | None:
        pool.submit(consumer.commit).result()
        return value

    with broker_with_topic(tmp_path, records=1) as address, ThreadPoolExecutor(1) as pool:
        fill(address, TOPIC, 1)  # a second batch
        with member(address, value_deserializer=commit_beside) as consumer:
            assert len(consumer.poll(60)) == 2
            assert consumer.committed(*ZERO) == 0


def test_the_child_of_a_fork_gets_nothing_that_was_taken_out_for_its_parent(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, records=9) as address, member(address) as consumer:
        records = iter(consumer)
        while not consumer._ahead:
            next(records)
        if (child := os.fork()) == 0:
            try:
                next(records)
            finally:
                os._exit(not isinstance(sys.exception(), ClientForked))
        assert os.waitpid(child, 0)[1] == 0


@pytest.mark.parametrize("offset", [1, 2])
def test_a_retry_that_was_taken_back_comes_once_unless_a_commit_passes_it(
    tmp_path: Path, offset: int
) -> None:
    with broker_with_topic(tmp_path) as address, member(address, retry_order="key") as consumer:
        with BatchProducer(address) as producer:
            for _ in range(3):
                producer.send(TOPIC, b"x", key=b"k")
        first, second = take(consumer, 3)[:2]
        consumer.nack(second)
        assert take(consumer, 1)[0].offset == 1
        consumer.nack(first, delay_ms=600_000)
        consumer.commit({ZERO: offset})
        for expected in range(offset, 3):
            assert [one.offset for one in take(consumer, 1) if consumer.ack(one)] == [expected]


def test_nor_is_the_position_behind_what_waits_for_its_key(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path) as address, member(address, retry_order="key") as consumer:
        with BatchProducer(address) as producer:
            for key in (b"a", b"a", b"b"):
                producer.send(TOPIC, b"x", key=key)
        consumer.nack(consumer.poll(60, max_records=1)[0], delay_ms=600_000)
        assert take(consumer, 1)[0].offset == 2
        assert consumer.position(*ZERO) == 1


def test_a_replay_passes_over_what_the_group_would_park(tmp_path: Path) -> None:
    with (
        broker_with_topic(tmp_path, records=3) as address,
        member(
            address,
            value_deserializer=lambda value: 2 // (int(value) - 1),
            deserialization_errors="dead-letter",
        ) as consumer,
    ):
        assert [one.offset for one in consumer.replay(TOPIC)] == [0, 2]


def test_who_names_auto_is_not_let_in_where_dead_letters_are_off(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path) as address, member(address, dead_letter_topic=None):
        member(address).close()
        with pytest.raises(GroupSettingsDiffer, match="dead_letter_topic"):
            member(address, dead_letter_topic="auto")


def test_health_names_the_record_that_a_partition_waits_for(tmp_path: Path) -> None:
    with (
        broker_with_topic(tmp_path, records=3) as address,
        member(address, retry_order="block") as consumer,
    ):
        consumer.nack(consumer.poll(PATIENCE_S, 1)[0], delay_ms=3_600_000)
        consumer.commit()
        health = consumer.health()
        assert health.state == "waiting"
        assert "wait for offset 0, whose attempt 2 is due in 3" in health.why


def test_names_may_be_of_a_subclass_of_str(tmp_path: Path) -> None:
    class Name(str):
        __slots__ = ()

    with (
        broker_with_topic(tmp_path, records=0) as address,
        BatchProducer(address) as producer,
        Consumer(Name(TOPIC), bootstrap_servers=address, group_id=Name("g")) as consumer,
    ):
        producer.send(Name(TOPIC), b"x").result()
        assert consumer.ack(take(consumer, 1)[0])
        consumer.commit()


@pytest.mark.parametrize("fails_first", [True, False])
def test_from_block_to_key_other_keys_go_on_and_each_keeps_its_order(
    tmp_path: Path, *, fails_first: bool
) -> None:
    with (
        broker_with_topic(tmp_path) as address,
        BatchProducer(address) as producer,
        Admin(address) as admin,
        member(address, retry_order="block", session_timeout_ms=6_000) as consumer,
    ):
        producer.send(TOPIC, b"", key=b"a")
        (failing,) = take(consumer, 1)
        if fails_first:
            assert consumer.nack(failing, 3_600_000)
        admin.alter_group(GROUP, retry_order="key")
        heard = consumer._in_group("").core.member
        group_when(address, lambda _: heard.in_force.retry_order == "key")
        assert fails_first or consumer.nack(failing, 3_600_000)
        for key in (b"a", b"b"):
            producer.send(TOPIC, b"", key=key)
        assert [one.key for one in take(consumer, 1)] == [b"b"]
