"""Group members that change subscriptions, start at the log end, or process concurrently."""

import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from ringlog.client import Admin, BatchProducer, Consumer, Record, TopicPartition, errors
from ringlog.client.group.joining.membership import MemberState
from ringlog.client.group.leases import INACTIVE_AFTER_MS, PERIOD_MS
from ringlog.client.network.engine import monotonic_ms
from tests.features.groups.test_group_pause_seek_commit import take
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


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_acks_still_count_after_subscribing_to_another_topic(tmp_path: Path, mode: str) -> None:
    with (
        broker_with_topic(tmp_path, records=3) as address,
        member(address, group_mode=mode) as consumer,
        Admin(address) as admin,
    ):
        admin.create_topic("other")
        records = take(consumer, 3)
        consumer.subscribe("other")
        wait_for_group(address, lambda _: consumer.assignment == {("other", 0)})
        assert all(map(consumer.ack, records))
        consumer.commit()
        assert consumer.committed(TOPIC, 0) == 3


@pytest.mark.parametrize("iterates", [False, True])
@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_unsubscribed_topic_stops_delivering_and_resumes_without_gaps(
    tmp_path: Path, mode: str, *, iterates: bool
) -> None:
    with (
        broker_with_topic(tmp_path, records=200) as address,
        member(address, group_mode=mode) as consumer,
        Admin(address) as admin,
        BatchProducer(address) as producer,
    ):
        admin.create_topic("other")
        producer.send("other", b"x").result()
        iteration = iter(consumer)

        def next_one() -> Record:
            (record,) = [next(iteration)] if iterates else consumer.poll(TIMEOUT_S, 1)
            assert consumer.ack(record)
            return record

        seen = [next_one() for _ in range(20)]
        consumer.subscribe("other")
        assert next_one().topic == "other"
        for _ in range(3):
            consumer.subscribe(TOPIC)
            seen += [next_one() for _ in range(60)]
            consumer.subscribe("other")
            assert consumer.poll(0) == []
        assert sorted((one.offset, one.attempt) for one in seen) == [(n, 1) for n in range(200)]


def test_shared_mode_refuses_to_commit_explicit_offsets(tmp_path: Path) -> None:
    with (
        broker_with_topic(tmp_path, records=3) as address,
        member(address, group_mode="shared") as consumer,
    ):
        take(consumer, 3)
        with pytest.raises(errors.InvalidArgument, match=r"commit\(records\).* reset_group"):
            consumer.commit({TopicPartition(TOPIC, 0): 3})
        assert consumer.committed(TOPIC, 0) == 0


def test_latest_start_offsets_are_fixed_when_the_first_member_is_created(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, partitions=3, records=3) as address:
        member(address, auto_offset_reset="latest").close()
        fill(address, TOPIC, 3, 3)
        with member(address, auto_offset_reset="latest") as consumer:
            assert [one.offset for one in take(consumer, 3)] == [1, 1, 1]


@pytest.mark.parametrize("deserializer", [None, len])
def test_records_waiting_for_their_key_are_limited_by_buffer_memory(
    tmp_path: Path, deserializer: object
) -> None:
    """Without the limit, the second key's record would overtake the first key's 2 MB."""
    begun: list[int] = []
    overtaken = threading.Event()

    def handle(record: Record) -> None:
        begun.append(record.offset)
        if record.offset == 0:
            overtaken.wait(0.5)
        elif record.key == b"other":
            overtaken.set()
            consumer.close()

    with broker_with_topic(tmp_path) as address:
        with BatchProducer(address, batch_size=1) as producer:
            for key in (*[b"one"] * 20, b"other"):
                producer.send(TOPIC, bytes(100_000), key=key)
        settings = {"buffer_memory": 300_000, "value_deserializer": deserializer}
        with member(address, **settings) as consumer:
            consumer.run(handle, concurrency=2)
    assert begun.index(20) > 15


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_run_uses_full_concurrency_after_another_member_crashed(tmp_path: Path, mode: str) -> None:
    together = threading.Barrier(4, timeout=TIMEOUT_S)

    def handle(record: Record) -> None:
        if record.attempt == 1:
            together.wait()
            consumer.close()

    with broker_with_topic(tmp_path, records=6) as address:
        with pytest.raises(ZeroDivisionError), member(address, group_mode=mode) as consumer:
            _ = len(take(consumer, 6)) / 0
        with member(address) as consumer:
            consumer.run(handle, concurrency=4)
    assert not together.broken


def test_lease_is_kept_while_its_record_is_deserialized(tmp_path: Path) -> None:
    """Otherwise the record is deserialized twice, and a crash in between counts no attempt."""
    seen: list[bytes] = []

    def slowly(value: bytes) -> bytes:
        seen.append(value)
        time.sleep((INACTIVE_AFTER_MS + 2 * PERIOD_MS) / 1000 * (len(seen) == 1))
        return value

    with (
        broker_with_topic(tmp_path, records=1) as address,
        member(address, group_mode="shared", value_deserializer=slowly) as consumer,
    ):
        take(consumer, 1)
    assert seen == [b"0"]


def test_seek_to_a_deleted_offset_continues_at_the_log_start(tmp_path: Path) -> None:
    with broker_with_topic(tmp_path, records=3) as address, Admin(address) as admin:
        admin.delete_records(TOPIC, 0, 2)
        with member(address, request_timeout_ms=5_000) as consumer:
            take(consumer, 1)
            consumer.pause()  # so that no fetch discovers the deletion
            consumer.seek(TOPIC, 0, 0)
            consumer.commit()
            consumer.resume()
            with pytest.raises(errors.OffsetOutOfRange, match="offsets 0 to 2"):
                take(consumer, 1)
            assert [one.offset for one in take(consumer, 1)] == [2]


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_hanging_deserializer_is_reported_and_only_its_record_is_dead_lettered(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: str
) -> None:
    monkeypatch.setattr("ringlog.client.group.joining.grants.REVOKE_TIMEOUT_MS", 500)
    hangs, ends = threading.Event(), threading.Event()

    def parse(value: bytes) -> int:
        if value == b"0":
            hangs.set()
            ends.wait()
        return int(value)

    settings = {"group_mode": mode, "max_processing_ms": 300, "value_deserializer": parse}
    with (
        broker_with_topic(tmp_path, records=6) as address,
        Admin(address) as admin,
        ThreadPoolExecutor() as threads,
        member(address, **settings) as first,
    ):
        try:
            threads.submit(first.poll, TIMEOUT_S)
            assert hangs.wait(TIMEOUT_S)
            why = "value_deserializer has been running for more than 300 ms on orders-0 at offset 0"
            wait_for_group(address, lambda group: why in group.why)
            assert (first.health().state, first.health().why) == ("stuck", why)
            with member(address, group_mode=mode) as second:
                records = read(second, lambda found: len(found) >= 5)
                assert sorted((one.offset, one.attempt) for one in records) == [
                    (offset, 1) for offset in range(1, 6)
                ]
                second.commit(records)
                wait_for_group(address, lambda group: not group.lag)
            (letter,) = admin.list_dead_letters(TOPIC, GROUP)
            assert "value_deserializer has been running for more than 1200 ms" in letter.reason
        finally:
            ends.set()


def test_hanging_deserializer_is_reported_without_a_group(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The clock is patched so that the call appears to have started `request_timeout_ms` ago."""
    monkeypatch.setattr(
        "ringlog.client.consumer.record_decoder.monotonic_ms", lambda: monotonic_ms() - 30_000
    )

    def ask(_key: bytes | None) -> object:
        return threads.submit(consumer.health).result(TIMEOUT_S)

    with (
        broker_with_topic(tmp_path, records=1) as address,
        ThreadPoolExecutor() as threads,
        Consumer(
            TOPIC, bootstrap_servers=address, auto_offset_reset="earliest", key_deserializer=ask
        ) as consumer,
    ):
        health = take(consumer, 1)[0].key
        assert consumer.health().state != "stuck"
    why = "key_deserializer has been running for more than 30000 ms on orders-0 at offset 0"
    assert (health.state, health.why) == ("stuck", why)


@pytest.mark.parametrize("is_heard", [True, False])
def test_rejoin_after_alter_group_succeeds_only_if_the_member_saw_the_change(
    tmp_path: Path, *, is_heard: bool
) -> None:
    """With `is_heard` false, the member loses its session before it learns of the change."""
    with (
        broker_with_topic(tmp_path, records=1) as address,
        member(address, max_attempts=4) as consumer,
        Admin(address) as admin,
    ):
        assert consumer._group is not None
        inner = consumer._group.core.member
        consumer.ack(*take(consumer, 1))
        with contextlib.nullcontext() if is_heard else consumer._changed:
            admin.alter_group(inner.group_id, max_attempts=10)
            until(lambda: not is_heard or inner.group_settings.max_attempts == 10, "change is seen")
            with contextlib.nullcontext() if not is_heard else consumer._changed:
                inner.forget("its session expired")
        consumer._group.wake()
        until(lambda: inner.state is not MemberState.JOINING, "the join is answered")
        if is_heard:
            assert inner.state is MemberState.IN
        else:
            with pytest.raises(errors.GroupSettingsDiffer, match="max_attempts"):
                consumer.poll(TIMEOUT_S)
