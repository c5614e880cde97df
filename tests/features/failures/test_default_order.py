"""A key keeps its order by default, and bad records do not make that expensive."""

import copy

import pytest

from ringlog.client import Admin, BatchProducer, Consumer, TooManyDeadLetters
from ringlog.client.consumer.handlers.call_ends import CallEnds
from ringlog.client.errors import GroupSettingsDiffer
from ringlog.client.group.acks.in_flight_blocks import PartitionDeliveries
from ringlog.client.group.failures.hurrying import KnownOffsets
from tests.features.failures.test_long_outages import outcome
from tests.features.failures.test_scenarios import Declined, always
from tests.features.failures.variants import BOTH_FORMS
from tests.features.failures.world import Scenario
from tests.fixtures.clients import make_topic
from tests.fixtures.consumer_group import GROUP, TOPIC, member
from tests.fixtures.waiting import until


def send(broker, keys, value=b""):
    make_topic(broker.address, TOPIC)
    with BatchProducer(broker.address) as producer:
        producer.send_many(TOPIC, [value] * len(keys), keys)


def test_the_manuals_poll_loop_keeps_the_order_and_repeats_nothing(broker):
    send(broker, [b"a", b"b"] * 5)
    done = []
    with member(broker.address) as consumer:

        def poll_once():
            for record in consumer.poll(timeout=0.1):
                if (record.offset, record.attempt) == (2, 1):
                    consumer.nack(record, reason=ValueError())
                else:
                    done.append(record.offset)
                    assert consumer.ack(record)
            return len(done) >= 10

        until(poll_once)
    assert done == [0, 1, 3, 5, 7, 9, 2, 4, 6, 8]


def test_a_polled_list_stays_paired_with_its_results(broker):
    send(broker, [b"a", b"a", b"b"])
    with member(broker.address) as consumer:
        records = until(lambda: consumer.poll(timeout=0.1))
        results = [record.offset for record in records]
        for record, result in zip(records, results, strict=True):
            assert record.offset == result
            consumer.nack(record)
        assert type(copy.copy(records)) is list


def test_a_member_can_choose_continue_where_nobody_has_chosen(broker):
    make_topic(broker.address, TOPIC)
    with member(broker.address) as first:
        assert first.group_settings()["retry_order"] == "key"
        member(broker.address, retry_order="key").close()
        member(broker.address, retry_order="continue").close()
        until(lambda: first.group_settings()["retry_order"] == "continue")
        with pytest.raises(GroupSettingsDiffer):
            member(broker.address, retry_order="key")


@BOTH_FORMS
def test_scattered_bad_records_do_not_make_their_key_crawl(form):
    bad = range(5, 600, 12)
    world = outcome(Scenario(600, always(bad, ValueError), keys=1, patience_s=70), form)
    assert (world.dead, world.out_of_order) == (list(bad), [])
    assert "batches" in form or world.failures == dict.fromkeys(bad, 4)


def test_a_backoff_that_the_program_has_set_holds():
    scenario = Scenario(20, always(range(20), ValueError), 1, settings={"retry_backoff_ms": 400})
    assert outcome(scenario, "async run").ended_s > 20 * 2.2


def test_a_record_that_waiting_cures_brings_the_backoff_back():
    times_s = []

    def error(number, now_s):
        if number == 11:
            times_s.append(now_s)
        calls.append(number)
        return None if number == 10 and calls.count(10) > 1 else ValueError()

    calls = []
    outcome(Scenario(12, error, keys=1), "async run")
    assert times_s[-1] - times_s[0] > 2.5


@pytest.mark.parametrize(("error", "bad", "seconds"), [(Declined, 60, 70), (TimeoutError, 5, 50)])
def test_a_key_that_always_fails_drains(error, bad, seconds):
    """Each record would otherwise take 3.5 s, or the whole of `max_pause_ms`."""

    def sent_at_s(number):
        return max(0, number - bad) * seconds / 200

    fields = {"first_key_count": bad, "sent_at_s": sent_at_s, "patience_s": seconds + 15}
    settings = {"pause_after_failures": 1_000, "max_pause_ms": 30_000}
    scenario = Scenario(bad + 200, always(range(bad), error), 10, settings=settings, **fields)
    assert outcome(scenario, "async run").dead == list(range(bad))


def test_failures_do_not_download_the_backlog_again(broker):
    count = 6_000
    send(broker, [b"account"] * count, bytes(500))
    done = []

    def book(record):
        if record.offset % 25 == 10 and record.offset < 500 and record.attempt == 1:
            raise ValueError
        done.append(record.offset)

    settings = {"group_id": GROUP, "retry_backoff_ms": 20}
    with Consumer(TOPIC, bootstrap_servers=broker.address, **settings) as consumer:
        consumer.run(book, until_end=True)
        assert consumer.metrics().records_fetched < 5 * count
    assert done == list(range(count))


def test_a_failure_does_not_decode_the_records_of_other_keys_again(broker):
    count = 2_000
    send(broker, [b"%d" % (number % 100) for number in range(count)])
    decoded = []
    done = []

    def store(records):
        (record,) = records
        if record.offset < 20:
            raise ValueError
        done.append(record.offset)
        if record.offset == count - 1:
            consumer.close()

    no_retry = {"retry_backoff_ms": 600_000, "retry_backoff_max_ms": 600_000}
    with member(broker.address, value_deserializer=decoded.append, **no_retry) as consumer:
        consumer.run_batches(store, max_records=1)
    assert done == [one for one in range(count) if one % 100 >= 20]
    assert len(decoded) <= count


TWO_ATTEMPTS = {"max_attempts": 2, "retry_backoff_ms": 500, "retry_backoff_max_ms": 500}


@pytest.mark.parametrize("forwards", [False, True])
def test_run_repeats_a_futile_call_itself(broker, forwards):
    make_topic(broker.address, TOPIC)
    make_topic(broker.address, "copies")
    bad = range(5, 2400, 12)
    calls = []

    def handler(record):
        number = record.value.pop("number")  # so each attempt needs a fresh value
        calls.append((number, record.attempt))
        if number in bad:
            raise ValueError
        if forwards:
            producer.send("copies", number)

    with BatchProducer(broker.address, value_serializer="json") as producer:
        for number in range(2400):
            producer.send(TOPIC, {"number": number}, key=number % 23)
        producer.flush()
        with member(broker.address, value_deserializer="json", **TWO_ATTEMPTS) as consumer:
            consumer.run(handler, until_end=True)
    assert sorted(calls) == sorted([(one, 1) for one in range(2400)] + [(one, 2) for one in bad])
    for key in range(23):
        of_key = [call for call in calls if call[0] % 23 == key]
        assert of_key == sorted(of_key)
    in_place = [one for one in bad if calls.index((one, 2)) == calls.index((one, 1)) + 1]
    assert len(in_place) > len(bad) // 2
    totals = consumer.metrics()
    assert (totals.records_nacked, totals.records_rejected) == (2 * len(bad), 0)


def test_no_retry_in_place_overtakes_a_record_whose_send_has_failed(broker, monkeypatch):
    # The failed send must be retried, and the records must count as a backlog.
    monkeypatch.setattr(CallEnds, "spares_retry", lambda *_: False)
    monkeypatch.setattr(KnownOffsets, "age_ms", lambda *_: 60_000)
    send(broker, [b"%d" % number for number in range(10)])
    older, newer = 11, 12
    calls = []

    def handler(record):
        calls.append((record.offset, record.attempt))
        if calls[-1] == (older, 1):
            producer.send("copies", bytes(5_000))
        elif calls[-1] == (newer, 1):
            until(lambda: consumer._group.core.held_acks.failures)
        if record.offset < older or calls[-1] == (newer, 1):
            raise ValueError

    with Admin(broker.address) as admin:
        admin.create_topic("copies", config={"max.message.bytes": 2_048})
    with (
        BatchProducer(broker.address, linger_ms=200) as producer,
        member(broker.address, **TWO_ATTEMPTS) as consumer,
    ):
        with pytest.raises(TooManyDeadLetters):  # so retries are futile from now on
            consumer.run(handler, until_end=True)
        producer.send_many(TOPIC, [b""] * 3, [b"other", b"account", b"account"])
        producer.flush()
        consumer.run(handler, until_end=True)
    assert calls.index((older, 2)) < calls.index((newer, 2))


@pytest.mark.parametrize(("form", "names_records"), [("batches", False), ("async batches", True)])
def test_a_batch_handler_gets_futile_retries_without_the_coordinator(
    form, names_records, monkeypatch
):
    reported = []
    fail = PartitionDeliveries.fail
    monkeypatch.setattr(
        PartitionDeliveries, "fail", lambda *given: (reported.append(given), fail(*given))
    )
    bad = range(5, 2400, 12)
    scenario = Scenario(2400, always(bad, ValueError), keys=23, names_records=names_records)
    world = outcome(scenario, form)
    assert (world.dead, world.out_of_order, world.changed_inputs) == (list(bad), [], 0)
    assert len(world.stored) == 2400 - len(bad)
    assert len(reported) < 2.5 * len(bad)  # instead of one for each of the four attempts


def test_the_attempts_end_if_a_failed_batch_is_never_decoded_in_time(monkeypatch):
    monkeypatch.setattr("ringlog.client.consumer.poller.Poller.decode_again", lambda *_: None)
    bad = range(5, 400, 12)
    scenario = Scenario(400, always(bad, ValueError), keys=23, names_records=True, patience_s=30)
    world = outcome(scenario, "async batches")
    assert (world.dead, world.out_of_order) == (list(bad), [])
    assert max(world.failures.values()) < 20
