"""The mirror copies the committed view, and never lets a group get ahead of its output."""

import shutil
import threading

import pytest
from confluent_kafka import KafkaException

from ringlog.broker.transactions.groups import GroupHolds
from ringlog.client import BatchProducer, Consumer
from ringlog.client.errors import Busy, DeadlineExceeded, RinglogError
from ringlog.client.network.requests import AtLeader
from ringlog.client.protocol.mirror import MirrorAppendRequest, MirrorPartition
from ringlog.services.mirror.status import differences_between, topic_statuses
from ringlog.storage.records.markers import marker_batch
from tests.features.transactions.kafka_writer import KAFKA, Writer
from tests.fixtures.clients import consumer_of, fill, make_topic, read
from tests.fixtures.mirror import Pair
from tests.fixtures.waiting import until


@pytest.fixture
def pair(tmp_path, monkeypatch):
    monkeypatch.setattr("ringlog.services.mirror.run.STEP_S", 0.05)
    with Pair(tmp_path, **KAFKA) as sites:
        make_topic(sites.first.address, "input", 5)
        make_topic(sites.first.address, "t")
        sites.copy("input", "t")
        yield sites


def test_a_planned_switch_ends_transactions_and_leaves_nothing_committed_behind(pair):
    first, second = pair.first, pair.second
    slow = Writer(first.broker, "slow").open(b"x", offsets=("slow", "input", 5))
    Writer(first.broker).commit(b"a", offsets=("billing", "input", 2))
    assert pair.promote(second).is_drained
    assert second.values("t") == [b"a"]
    assert second.committed("billing") == {("input", 0): 2}
    assert second.committed("slow").get(("input", 0), -1) <= 0
    with pytest.raises(KafkaException):
        slow.commit()

    Writer(second.broker).abort(b"y").commit(b"b", offsets=("billing", "input", 3))
    assert pair.promote(first).is_drained
    assert first.values("t") == [b"a", b"b"]
    assert first.committed("billing") == {("input", 0): 3}
    assert sorted(first.admin.list_topics()) == ["input", "t"]


def test_a_planned_switch_waits_until_the_group_has_the_outcome(pair, monkeypatch):
    write_marker, is_reachable = GroupHolds.write_marker, threading.Event()

    async def delayed(holds, request):
        if not is_reachable.is_set():
            raise Busy("the marker is late")
        await write_marker(holds, request)

    monkeypatch.setattr(GroupHolds, "write_marker", delayed)
    monkeypatch.setattr("ringlog.broker.transactions.groups.OVERDUE_MS", 600_000)
    Writer(pair.first.broker).commit(b"a", offsets=("billing", "input", 2))
    with pytest.raises(DeadlineExceeded):
        pair.promote(pair.second, timeout_ms=1_000)
    assert pair.first.record.role == "primary"
    is_reachable.set()
    assert pair.promote(pair.second).is_drained
    assert pair.second.committed("billing") == {("input", 0): 2}


def test_a_native_pipeline_repeats_nothing_after_a_planned_switch(pair):
    def bill(address, count, before_commit=lambda: None):
        with (
            BatchProducer(address, transactional_id="billing-1") as producer,
            consumer_of(address, "input", group_id="billing", group_mode="shared") as consumer,
        ):
            for number in range(count):
                (record,) = until(lambda: consumer.poll(0.05, 1))
                with producer.transaction() as transaction:
                    transaction.send("t", record.value).result()
                    transaction.ack(consumer, record)
                    if number == count - 1:
                        before_commit()

    with pytest.raises(RinglogError):
        bill(pair.first.address, 3, lambda: pair.promote(pair.second))
    assert len(pair.second.values("t")) == 2
    bill(pair.second.address, 3)
    assert sorted(pair.second.values("t")) == sorted(pair.second.values("input"))


def test_progress_waits_for_output_behind_an_open_transaction(pair):
    first, second = pair.first, pair.second
    slow = Writer(first.broker, "slow").open(b"x")
    Writer(first.broker).commit(b"a", offsets=("billing", "input", 2))
    until(lambda: first.committed("billing") == {("input", 0): 2})
    with consumer_of(first.address, "input", group_id="plain") as consumer:
        consumer.commit(read(consumer, 5))
    with pair.mirror():
        until(lambda: second.committed("plain") == {("input", 0): 5})
        assert (second.committed("billing"), second.values("t")) == ({}, [])
        texts = [one.text for one in differences_between(first.client, second.client)]
        assert "topic 't' has records that wait for an unfinished transaction" in " ".join(texts)
        slow.abort()
        until(lambda: second.committed("billing") == {("input", 0): 2})
        assert second.values("t") == [b"a"]
        until(lambda: not differences_between(first.client, second.client))


def test_the_lag_counts_the_records_behind_an_open_transaction(pair):
    def status():
        found = topic_statuses(pair.second.client.survey(), with_lag=True)
        return next(one for one in found if one.topic == "t")

    with pair.mirror():
        until(lambda: status().lag_seconds is not None)
        slow = Writer(pair.first.broker, "slow").open(b"x")
        fill(pair.first.address, "t", 5)
        until(lambda: status().lag_records == 6 and status().lag_seconds > 2)
        slow.abort()
        until(lambda: status().lag_records == 0 and status().lag_seconds < 2)


def test_a_copy_refuses_transactional_batches(pair):
    topic = pair.second.admin.describe_topic("t")
    row = MirrorPartition("t", topic.topic_uuid, 0, topic.lineage.origin, 0, 0, 1, 0)
    request, frames = MirrorAppendRequest(1, [row]), [marker_batch(commits=True, producer_id=1)]
    response = pair.second.client.client.call(AtLeader("t", 0), request, frames)
    assert "not transactional batches" in response.body.results[0].error.cause
    assert pair.second.ends("t") == [0]


def test_a_failback_cuts_off_open_and_aborted_transactions(pair):
    first, second = pair.first, pair.second
    writer = Writer(first.broker).commit(b"a")
    pair.copy("t")
    writer.abort(b"x").commit(b"left behind").open(b"y")
    pair.lose_first()
    Writer(second.broker).commit(b"b")
    first.start()
    with pair.mirror():
        until(lambda: "t.unmirrored.2" in first.admin.list_topics())
        pair.wait_for_copy("t")
    assert first.records("t") == second.records("t")
    assert first.values("t.unmirrored.2") == [b"left behind"]
    lost = []
    with Consumer(bootstrap_servers=first.address, on_lost=lost.append) as consumer:
        assert [one.value for one in consumer.replay("t")] == [b"a", b"b"]
    assert lost == []


@pytest.mark.parametrize("is_transactional", [True, False])
def test_a_restored_source_is_noticed_although_the_copy_ends_in_a_gap(
    pair, tmp_path, is_transactional
):
    first, data = pair.first, tmp_path / "first/data"
    first.stop()
    shutil.copytree(data, tmp_path / "saved")
    first.start()
    Writer(first.broker).commit(b"a")
    pair.copy("t")
    first.stop()
    shutil.rmtree(data)
    shutil.copytree(tmp_path / "saved", data)
    first.start()
    if is_transactional:
        Writer(first.broker).commit(b"b").commit(b"c")
    else:
        with BatchProducer(first.address) as producer:
            for value in (b"b", b"c", b"d"):
                producer.send("t", value).result()
    with pair.mirror() as mirror:
        until(lambda: "the source does not have" in mirror.problems.current.get(("t", 0), ""))
    assert pair.second.values("t") == [b"a"]


def test_a_failback_saves_the_records_behind_an_open_transaction(pair):
    first = pair.first
    Writer(first.broker, "slow").open(b"x")
    fill(first.address, "t", 2)
    pair.lose_first()
    first.start()
    with pair.mirror():
        until(lambda: "t.unmirrored.2" in first.admin.list_topics())
        pair.wait_for_copy("t")
    assert first.values("t.unmirrored.2") == [b"0", b"1"]
