"""Seeks, resets and starting positions leave a group where they say."""

import pytest

from ringlog.broker.kafka.messages import groups as kafka
from ringlog.client import Admin, GroupSettingsDiffer, TopicPartition
from tests.features.kafka.wire import KafkaBroker
from tests.fixtures.clients import make_topic, read
from tests.fixtures.waiting import until


def member_after_one_record(site, **settings):
    site.send(range(20))
    consumer = site.consumer("t", group_id="g", **settings)
    (record,) = until(lambda: consumer.poll(0.1, 1))
    return consumer, record


@pytest.mark.parametrize(
    ("seeks", "committed"), [([10], 10), ([15, 5], 5), ([5, 15], 15), ([15, 0], 0), ([0, 20], 20)]
)
def test_commit_stores_the_position_of_the_last_seek(site, seeks, committed):
    consumer, record = member_after_one_record(site, ack_policy="commit")
    for offset in seeks:
        consumer.seek("t", 0, offset)
    assert consumer.commit([record]) == []
    assert consumer.committed("t", 0) == committed
    site.send([20])
    records = read(consumer, 21 - committed)
    assert [one.offset for one in records] == list(range(committed, 21))
    consumer.commit(records)
    assert consumer.committed("t", 0) == 21


def test_commit_does_not_pass_a_failure_after_the_seek(site):
    consumer, first = member_after_one_record(site)
    consumer.seek("t", 0, 10)
    records = read(consumer, 10)
    consumer.nack(records[2], delay_ms=600_000)
    consumer.seek("t", 0, 15)  # backwards
    consumer.commit([first, *records])
    assert consumer.committed("t", 0) == 12


def test_an_explicit_offset_replaces_the_seek(site):
    consumer, _ = member_after_one_record(site)
    consumer.seek_to_end()
    consumer.commit({TopicPartition("t", 0): 5})
    consumer.commit()
    assert consumer.committed("t", 0) == 5


def test_a_start_is_set_before_the_first_consumer_which_still_chooses_the_settings(site):
    site.send(range(5))
    reset = ("group", "reset", "g", "t")
    site.run(*reset, "--offset=0=3", code=3)
    assert "--create" in site.err
    site.run(*reset, "--offset=0=3", "--create", "--dry-run")
    site.run(*reset, "--offset=0=6", "--create", code=3)
    assert site.admin.list_groups() == []
    site.run(*reset, "--offset=0=3", "--create")
    consumer = site.consumer("t", group_id="g", group_mode="shared", max_attempts=2)
    assert [one.offset for one in read(consumer, 2)] == [3, 4]
    assert consumer.group_settings()["max_attempts"] == 2

    site.admin.reset_group("other", "t", "latest", create=True)
    site.consumer("t", group_id="other").close()
    with pytest.raises(GroupSettingsDiffer):
        site.consumer("t", group_id="other", max_attempts=2)


def test_a_kafka_commit_of_earliest_rewinds_to_the_log_start(tmp_path):
    with KafkaBroker(tmp_path) as broker, broker.wire() as wire, Admin(broker.address) as admin:
        make_topic(broker.address, "t", 10)
        admin.delete_records("t", 0, 3)
        admin.reset_group("g", "t", {0: 7}, create=True)
        topic = kafka.OffsetCommitRequestTopic("t", [kafka.OffsetCommitRequestPartition(0, -2)])
        request = kafka.OffsetCommitRequest("g", topics=[topic])
        assert wire.ask(request, kafka.OffsetCommitResponse).topics[0].partitions[0].error_code == 0
        assert admin.describe_group("g").partitions[0].committed == 3


@pytest.mark.parametrize("order", ["continue", "key", "block"])
def test_a_skip_keeps_an_earlier_failure_and_what_waits_for_it(site, order):
    site.send(range(3), key="k")
    consumer = site.consumer("t", group_id="g", retry_order=order)
    failed, *others = read(consumer, 3)
    site.send(range(3, 10))
    consumer.seek("t", 0, 8)
    consumer.nack(failed, delay_ms=300)
    consumer.commit(others)
    assert consumer.committed("t", 0) == 0
    consumer.close()
    seen = []
    site.consumer("t", group_id="g").run(lambda one: seen.append(one.offset), until_end=True)
    assert sorted(seen) == ([0, 8, 9] if order == "continue" else [0, 1, 2, 8, 9])


def test_a_skip_keeps_the_retry_of_an_earlier_owner(site):
    consumer, record = member_after_one_record(site)
    consumer.nack(record, delay_ms=600_000)
    consumer.close()
    consumer = site.consumer("t", group_id="g")
    consumer.seek_to_end()
    consumer.commit()
    assert consumer.committed("t", 0) == 0


def test_a_skip_covers_what_an_earlier_owner_left_unacknowledged(site):
    member_after_one_record(site)[0].close()
    consumer = site.consumer("t", group_id="g")
    consumer.seek_to_end()
    consumer.commit()
    assert consumer.committed("t", 0) == 20


def test_a_skip_keeps_a_dead_letter_that_is_not_written_yet(site):
    consumer, record = member_after_one_record(site)
    consumer.seek_to_end()
    consumer.reject(record)
    consumer.commit()
    until(lambda: consumer.committed("t", 0) == 20)
    assert [one.value for one in consumer.replay("t.g.dlq")] == [b"0"]


def test_a_seek_beyond_the_log_skips_nothing(site, caplog):
    consumer, record = member_after_one_record(site)
    consumer.pause(TopicPartition("t", 0))
    consumer.seek("t", 0, 1000)
    assert consumer.commit([record]) == []
    assert consumer.committed("t", 0) == 1
    assert "beyond the end" in caplog.text


@pytest.mark.parametrize("later_records", [0, 20])
def test_a_seek_that_the_fetcher_has_corrected_skips_nothing(site, caplog, later_records):
    consumer, record = member_after_one_record(site)
    consumer.ack(record)
    consumer.seek("t", 0, 30)
    until(lambda: consumer.position("t", 0) == 20)
    site.send(range(later_records))
    consumer.commit()
    assert consumer.committed("t", 0) == 1
    assert "is not committed" in caplog.text


def test_a_valid_seek_replaces_one_beyond_the_log(site):
    consumer, record = member_after_one_record(site)
    consumer.seek("t", 0, 110)
    until(lambda: consumer.position("t", 0) == 20)
    consumer.seek("t", 0, 11)
    consumer.commit([record])
    assert consumer.committed("t", 0) == 11


def test_a_commit_during_an_error_stores_the_seek(site):
    consumer, record = member_after_one_record(site, ack_policy="after")
    consumer.commit([record])
    consumer.seek_to_end()
    try:
        int("not a number")
    except ValueError:
        consumer.commit()
    assert consumer.committed("t", 0) == 20
