"""Pause, seek, commit and topic re-creation, with real group members and a real broker."""

import itertools
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from ringlog.client import Admin, BatchProducer, Consumer, Record, TopicPartition
from ringlog.client.errors import ClientForked, GroupSettingsDiffer, OffsetOutOfRange
from tests.fixtures.clients import fill
from tests.fixtures.consumer_group import (
    GROUP,
    TIMEOUT_S,
    TOPIC,
    broker_with_topic,
    member,
    read,
    wait_for_group,
)
from tests.fixtures.waiting import until

ZERO, ONE = TopicPartition(TOPIC, 0), TopicPartition(TOPIC, 1)


def take(consumer: Consumer, count: int) -> list[Record]:
    return read(consumer, lambda found: len(found) >= count)


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_acks_for_a_deleted_topic_do_not_apply_to_the_recreated_topic(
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
def test_resume_includes_partitions_now_owned_by_another_member(
    tmp_path: Path, named: tuple[TopicPartition, ...]
) -> None:
    with broker_with_topic(tmp_path, partitions=2) as address, member(address) as first:
        wait_for_group(address, lambda _: len(first.assignment) == 2, first)
        first.pause()
        with member(address) as second:
            wait_for_group(address, lambda _: len(second.assignment) == 1, first, second)
            assert first.paused == {ZERO, ONE}
            first.resume(*named)
            assert not first.paused
        fill(address, TOPIC, 2, 2)
        assert {one.partition for one in take(first, 2)} == {0, 1}


def test_pausing_all_partitions_includes_those_assigned_later(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, partitions=2) as address, member(address) as first:
        with member(address) as second:
            wait_for_group(address, lambda _: len(second.assignment) == 1, first, second)
            first.pause()
        fill(address, TOPIC, 2, 2)
        wait_for_group(address, lambda _: len(first.assignment) == 2, first)
        assert (first.paused, first.poll(0.2)) == ({ZERO, ONE}, [])
        first.resume(ONE)
        assert first.paused == {ZERO}
        assert [one.partition for one in take(first, 1)] == [1]


def test_in_shared_mode_paused_partition_goes_to_other_members(tmp_path: Path) -> None:
    with (
        broker_with_topic(tmp_path, partitions=2) as address,
        member(address, group_mode="shared") as first,
    ):
        wait_for_group(address, lambda _: len(first.assignment) == 2, first)
        first.pause(ZERO)
        fill(address, TOPIC, 2_000, 2)
        assert {one.partition for one in take(first, 1_000)} == {1}
        with member(address) as second:
            assert {one.partition for one in take(second, 1_000)} == {0}


def test_forward_commit_preserves_acks_and_nacks_of_later_records(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, records=4) as address, member(address) as consumer:
        records = take(consumer, 4)
        consumer.nack(records[1])
        consumer.ack(records[2])
        consumer.ack(records[3])
        consumer.commit({ZERO: 1})
        (retry,) = take(consumer, 1)
        assert (retry.offset, retry.attempt) == (1, 2)
        consumer.commit([retry])
        assert consumer.committed(*ZERO) == 4


def test_health_reports_offsets_left_unacked_by_a_seek_or_commit(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, records=4) as address, member(address) as consumer:
        consumer.ack(consumer.poll(60, max_records=1)[0])
        consumer.seek(*ZERO, 3)
        (record,) = take(consumer, 1)
        assert record.offset == 3
        until(lambda: "skipped offset 1," in consumer.health().why)
        consumer.commit([record])
        assert (consumer.committed(*ZERO), consumer.health().state) == (4, "ok")
        consumer.commit({ZERO: 2})
        assert "skipped offset 2," in consumer.health().why


def test_poll_after_iteration_does_not_commit_undelivered_records(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, records=20) as address, member(address) as consumer:
        records = iter(consumer)
        received = [next(records) for _ in range(3)] + consumer.poll(60, max_records=1)
        assert [one.offset for one in received] == [0, 1, 2, 3]
        consumer.commit(received)
        assert consumer.committed(*ZERO) == 4


def test_commit_after_seeking_back_stops_at_the_seek_offset(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, records=6) as address, member(address) as consumer:
        records = take(consumer, 6)
        consumer.seek(*ZERO, 3)
        assert not consumer.ack(records[3])
        consumer.commit(records)
        assert consumer.committed(*ZERO) == 3


def test_repeating_a_commit_does_not_rewind(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, records=3) as address, member(address) as consumer:
        for record in take(consumer, 3)[1:]:
            consumer.ack(record)
        for _ in range(2):
            consumer.commit({ZERO: 1})
            assert consumer.committed(*ZERO) == 3


@pytest.mark.parametrize("mode", ["ordered", "shared", None])
def test_records_taken_by_an_interrupted_poll_are_delivered_again(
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


def test_auto_ack_of_a_poll_does_not_apply_to_records_redelivered_by_iteration(
    tmp_path: Path,
) -> None:
    with (
        broker_with_topic(tmp_path, records=9) as address,
        member(address, ack_policy="after") as consumer,
    ):
        assert len(consumer.poll(60)) == 9
        consumer.seek(*ZERO, 0)
        records = iter(consumer)
        first = next(records)
        (second,) = consumer.poll(60, max_records=1)
        assert (first.offset, second.offset) == (0, 1)
        assert consumer.ack(first)
        consumer.commit([second])
        assert consumer.committed(*ZERO) == 2


@pytest.mark.parametrize("order", ["block", "continue"])
def test_consumer_does_not_wait_for_the_delay_of_an_obsolete_retry(
    tmp_path: Path, order: str
) -> None:
    with (
        broker_with_topic(tmp_path, records=3) as address,
        member(address, retry_order=order) as consumer,
    ):
        records = take(consumer, 3)
        consumer.nack(records[1], delay_ms=600_000)
        consumer.commit(records)
        if order == "block":
            with Admin(address) as admin:
                admin.delete_records(*ZERO, 2)
            with pytest.raises(OffsetOutOfRange, match="offsets 1 to 2"):
                take(consumer, 1)
        else:
            consumer.commit({ZERO: 0})
        assert take(consumer, 1)[0].offset == (2 if order == "block" else 1)


def test_seek_to_an_in_flight_retry_redelivers_the_same_attempt(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, records=1) as address, member(address) as consumer:
        consumer.nack(take(consumer, 1)[0])
        assert take(consumer, 1)[0].attempt == 2
        consumer.seek(*ZERO, 0)
        assert [one.attempt for one in take(consumer, 1)] == [2]


def test_committing_the_seek_offset_keeps_the_position(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, records=2) as address, member(address) as consumer:
        consumer.ack(take(consumer, 2)[1])
        consumer.seek(*ZERO, 1)
        consumer.commit({ZERO: 1})
        assert take(consumer, 1)[0].offset == 1


def test_position_moves_back_to_records_withdrawn_by_a_nack(tmp_path: Path) -> None:
    with (
        broker_with_topic(tmp_path, records=4) as address,
        member(address, retry_order="block") as consumer,
    ):
        consumer.nack(take(consumer, 4)[0])
        assert consumer.position(*ZERO) == 1


def test_auto_ack_works_after_the_application_empties_the_polled_list(tmp_path: Path) -> None:
    with (
        broker_with_topic(tmp_path, records=1) as address,
        member(address, ack_policy="after") as consumer,
    ):
        record = consumer.poll(60).pop()
        consumer.poll(0)
        assert not consumer.nack(record)


def test_commit_during_a_poll_does_not_ack_the_records_being_polled(tmp_path: Path) -> None:
    def commit_beside(value: bytes | None) -> bytes | None:
        pool.submit(consumer.commit).result()
        return value

    with broker_with_topic(tmp_path, records=1) as address, ThreadPoolExecutor(1) as pool:
        fill(address, TOPIC, 1)  # a second batch
        with member(address, value_deserializer=commit_beside) as consumer:
            assert len(consumer.poll(60)) == 2
            assert consumer.committed(*ZERO) == 0


def test_forked_child_does_not_receive_records_prefetched_for_its_parent(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, records=9) as address, member(address) as consumer:
        records = iter(consumer)
        while not consumer._prefetched:
            next(records)
        if (child := os.fork()) == 0:
            try:
                next(records)
            finally:
                os._exit(not isinstance(sys.exception(), ClientForked))
        assert os.waitpid(child, 0)[1] == 0


@pytest.mark.parametrize("offset", [1, 2])
def test_withdrawn_retry_is_delivered_once_unless_a_commit_skips_it(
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
        consumer.seek(ZERO, offset)
        consumer.commit({ZERO: offset})
        for expected in range(offset, 3):
            assert [one.offset for one in take(consumer, 1) if consumer.ack(one)] == [expected]


def test_position_does_not_pass_a_record_blocked_by_its_key(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path) as address, member(address, retry_order="key") as consumer:
        with BatchProducer(address) as producer:
            for key in (b"a", b"a", b"b"):
                producer.send(TOPIC, b"x", key=key)
        consumer.nack(consumer.poll(60, max_records=1)[0], delay_ms=600_000)
        assert take(consumer, 1)[0].offset == 2
        assert consumer.position(*ZERO) == 1


@pytest.mark.parametrize("is_prefetched", [False, True])
@pytest.mark.parametrize("target", [4, 9])
def test_a_seek_keeps_the_older_records_that_waited_for_their_key(
    tmp_path: Path, target: int, is_prefetched: bool
) -> None:
    with broker_with_topic(tmp_path) as address, member(address, retry_order="key") as consumer:
        with BatchProducer(address) as producer:
            for key in "aaaaaaaabb":
                producer.send(TOPIC, b"x", key=key)
        consumer.nack(consumer.poll(60, max_records=1)[0])
        for record in take(consumer, 3):  # the retry, and the records of the other key
            consumer.ack(record)
        consumer.commit()
        waiting = list(range(1, 8))
        if is_prefetched:
            first = next(iter(consumer))
            assert first.offset == waiting.pop(0)
            consumer.ack(first)
        consumer.seek(ZERO, target)
        consumer.commit()
        offsets = []
        while 7 not in offsets:
            records = consumer.poll(TIMEOUT_S)
            assert records, f"only {offsets} were delivered"
            offsets += [one.offset for one in records if consumer.ack(one) and one.key == b"a"]
        assert offsets == waiting


def test_replay_skips_records_that_the_group_would_dead_letter(tmp_path: Path) -> None:
    with (
        broker_with_topic(tmp_path, records=3) as address,
        member(
            address,
            value_deserializer=lambda value: 2 // (int(value) - 1),
            deserialization_errors="dead-letter",
        ) as consumer,
    ):
        assert [one.offset for one in consumer.replay(TOPIC)] == [0, 2]


def test_explicit_auto_dead_letter_topic_is_refused_if_the_group_has_none(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path) as address, member(address, dead_letter_topic=None):
        member(address).close()
        with pytest.raises(GroupSettingsDiffer, match="dead_letter_topic"):
            member(address, dead_letter_topic="auto")


def test_health_names_the_record_that_blocks_a_partition(tmp_path: Path) -> None:
    with (
        broker_with_topic(tmp_path, records=3) as address,
        member(address, retry_order="block") as consumer,
    ):
        consumer.nack(consumer.poll(TIMEOUT_S, 1)[0], delay_ms=3_600_000)
        consumer.commit()
        health = consumer.health()
        assert health.state == "waiting"
        assert "wait for offset 0, whose attempt 2 is due in 3" in health.why


def test_topic_and_group_names_may_be_str_subclasses(tmp_path: Path) -> None:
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
def test_changing_retry_order_from_block_to_key_unblocks_only_other_keys(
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
        wait_for_group(address, lambda _: heard.group_settings.retry_order == "key")
        assert fails_first or consumer.nack(failing, 3_600_000)
        for key in (b"a", b"b"):
            producer.send(TOPIC, b"", key=key)
        assert [one.key for one in take(consumer, 1)] == [b"b"]
