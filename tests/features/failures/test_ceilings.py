"""A wrong guess about an error costs a bounded number of records, and it shows."""

import asyncio
import logging
import os
import urllib.error

import pytest

from ringlog.client import Admin, BatchProducer, EndNotReached, RejectRecord
from ringlog.client.group.failures import allowances
from ringlog.client.group.failures.allowances import Kind
from tests.features.failures.world import Scenario, World, virtual_loop
from tests.fixtures.clients import make_topic
from tests.fixtures.consumer_group import GROUP, TOPIC, member
from tests.fixtures.waiting import until

CEILING = 30


class InvalidOrder(Exception):
    pass


class Cut(World):
    """Runs for the scenario's patience, and notes the dead letters and the health at the end."""

    def start(self, consumer, form):
        self._consumer = consumer
        return super().start(consumer, form)

    async def feed_until_finished(self, _running):
        self._send(range(self.scenario.count))
        await asyncio.sleep(self.scenario.patience_s)
        self.health = self._consumer.health()
        self.letters = len(self.dead_letters())


@pytest.fixture
def low_ceiling(monkeypatch):
    small = allowances.ALLOWANCES[Kind.BAD_DATA]._replace(letters=CEILING)
    monkeypatch.setitem(allowances.ALLOWANCES, Kind.BAD_DATA, small)
    monkeypatch.setattr(allowances, "JOB_MS", 500)


def outcome(scenario, form="async run", kind=World, mode="ordered"):
    with virtual_loop(1) as loop:
        return kind(loop, scenario).run(form, mode)


@pytest.mark.usefixtures("low_ceiling")
@pytest.mark.parametrize(
    ("form", "keys", "in_deserializer"),
    [("async run", 0, False), ("async batches", 3, False), ("worker", 0, True)],
)
@pytest.mark.parametrize(
    ("seconds", "letters"), [(250, CEILING), pytest.param(800, 2 * CEILING, marks=pytest.mark.long)]
)
def test_a_bad_release_stops_at_the_ceiling(form, keys, in_deserializer, seconds, letters):
    scenario = Scenario(
        100,
        lambda *_: NameError("prise"),
        keys,
        in_deserializer=in_deserializer,
        patience_s=seconds,
    )
    world = outcome(scenario, form, Cut)
    assert (world.letters, world.health.state) == (letters, "waiting")
    assert "NameError: prise" in world.health.why


@pytest.mark.parametrize("keys", [0, 1, 150])
def test_an_unknown_error_gives_up_a_hundred_records_after_five_minutes(keys):
    world = outcome(Scenario(150, lambda *_: InvalidOrder(), keys, patience_s=400), kind=Cut)
    assert 100 <= world.letters <= 102  # under key order, two fail before the third
    assert "slowed down" in world.health.why


@pytest.mark.usefixtures("low_ceiling")
def test_rejected_records_have_no_ceiling():
    world = outcome(Scenario(100, lambda *_: RejectRecord(), patience_s=5), kind=Cut)
    assert (world.letters, world.health.state) == (100, "ok")


@pytest.mark.usefixtures("low_ceiling")
@pytest.mark.parametrize("in_deserializer", [False, True])
def test_scattered_bad_records_never_reach_the_ceiling(in_deserializer):
    def error(number, _):
        return ValueError() if number % 3 else None

    world = outcome(Scenario(150, error, in_deserializer=in_deserializer, patience_s=20))
    assert (len(world.stored), len(world.dead)) == (50, 100)


@pytest.mark.usefixtures("low_ceiling")
def test_a_job_at_the_ceiling_fails_and_leaves_the_other_records(broker):
    make_topic(broker.address, TOPIC, 100)
    settings = {"deserialization_errors": "dead-letter", "retry_backoff_ms": 1}
    with (
        member(broker.address, value_deserializer=lambda _: 1 / 0, **settings) as consumer,
        pytest.raises(EndNotReached, match="no call has succeeded"),
    ):
        consumer.run(print, until_end=True)
    offsets = []
    with member(broker.address, **settings) as consumer:
        consumer.run(lambda record: offsets.append(record.offset), until_end=True)
    assert sorted(offsets) == list(range(CEILING, 100))


@pytest.mark.usefixtures("low_ceiling")
def test_a_poll_loop_stops_dead_lettering_invalid_values(broker):
    make_topic(broker.address, TOPIC, 100)
    settings = {"value_deserializer": lambda _: 1 / 0, "deserialization_errors": "dead-letter"}
    with member(broker.address, **settings) as consumer:
        until(lambda: not consumer.poll(0.05) and "slowed down" in consumer.health().why)
        until(lambda: consumer.metrics().records_rejected == CEILING)


@pytest.mark.usefixtures("low_ceiling")
def test_records_whose_sends_are_refused_stop_at_the_ceiling(broker):
    make_topic(broker.address, TOPIC)
    with Admin(broker.address) as admin:
        admin.create_topic("copies", config={"max.message.bytes": 2_048})
    with (
        BatchProducer(broker.address) as producer,
        member(broker.address, retry_backoff_ms=1) as consumer,
    ):
        producer.send_many(TOPIC, [b""] * 100, [b"%d" % number for number in range(100)])
        producer.flush()
        with pytest.raises(EndNotReached, match="no call has succeeded"):
            consumer.run(lambda _: producer.send("copies", os.urandom(5_000)), until_end=True)


@pytest.mark.usefixtures("low_ceiling")
@pytest.mark.parametrize("form", ["run", "run_batches"])
def test_a_stage_whose_outputs_are_refused_stops_at_the_ceiling(broker, form):
    def function(given):
        return [value] * len(given) if form == "run_batches" else value

    make_topic(broker.address, TOPIC, 40)
    with Admin(broker.address) as admin:
        admin.create_topic("copies", config={"max.message.bytes": 2_048})
    value = os.urandom(5_000)
    with member(broker.address, retry_backoff_ms=1, max_attempts=2) as consumer:
        with pytest.raises(EndNotReached, match="no call has succeeded"):
            getattr(consumer, form)(function, output="copies", until_end=True)
        value = b"small"
        getattr(consumer, form)(function, output="copies", until_end=True)
        stored = len(list(consumer.replay("copies")))
    with Admin(broker.address) as admin:
        assert stored + admin.count_dead_letters(TOPIC, GROUP) == 40


def test_ten_dead_letters_in_a_row_show_until_a_call_succeeds(broker):
    make_topic(broker.address, TOPIC, 11)
    with member(broker.address, max_attempts=1) as consumer, Admin(broker.address) as admin:
        records = []
        while len(records) < 11:
            records += consumer.poll(0.1)
        for record in records[:10]:
            assert consumer.health().state == "ok"
            consumer.nack(record, reason=KeyError("price"))
        assert consumer.health().state == "waiting"
        assert "KeyError: 'price'" in consumer.health().why
        until(lambda: "KeyError: 'price'" in admin.describe_group(GROUP).why)
        consumer.ack(records[10])
        until(lambda: consumer.health().state == admin.describe_group(GROUP).health == "ok")


def test_the_log_has_one_traceback_and_one_warning_for_an_outage(caplog):
    caplog.set_level(logging.WARNING, "ringlog")
    outcome(Scenario(5, lambda _, now_s: ConnectionError() if now_s < 40 else None))
    assert sum(bool(one.exc_info) for one in caplog.records) == 1
    assert "the handler raised an exception at offset 0, attempt 1" in caplog.text
    assert caplog.text.count("this consumer has slowed down after 3 failures in a row") == 1


@pytest.mark.parametrize(
    "error", [InvalidOrder, lambda: urllib.error.HTTPError("/", 422, "", {}, None)]
)
def test_a_backlog_with_one_repeated_error_does_not_crawl(error):
    world = outcome(Scenario(300, lambda at, _: None if at % 10 else error(), keys=1))
    assert (len(world.dead), world.out_of_order) == (30, [])
    assert world.ended_s < 20


def test_a_new_record_gets_its_whole_backoff_after_old_dead_letters():
    def error(number, now_s):
        is_early = number >= 120 and now_s < 52
        return KeyError() if is_early or (number < 120 and number % 10 == 4) else None

    world = outcome(Scenario(123, error, keys=1, sent_at_s=lambda at: 50 * (at >= 120)))
    assert world.dead == list(range(4, 120, 10))


def test_old_evidence_hurries_no_retry():
    """Record 31 has waited behind another error, so fresh evidence would leave it no delay."""
    failed_s = []

    def error(number, now_s):
        if number == 31:
            failed_s.append(now_s)
            return KeyError() if now_s < failed_s[0] + 2 else None
        return {4: KeyError(), 14: KeyError(), 24: KeyError(), 30: ValueError()}.get(number)

    scenario = Scenario(33, error, keys=1, sent_at_s=lambda at: 400 * (at >= 30), patience_s=500)
    assert outcome(scenario).dead == [4, 14, 24, 30]


def test_a_lone_connection_error_holds_its_key_for_a_moment():
    failing = set(range(5, 100, 10))

    def error(number, _):
        if number in failing:
            failing.remove(number)
            return ConnectionResetError()
        return None

    world = outcome(Scenario(100, error, keys=1))
    assert world.stored == list(range(100))
    assert world.stored_s < 4


def test_a_record_that_meets_a_short_outage_at_each_attempt_is_stored():
    calls = []

    def error(number, _):
        calls.append(number)
        return ConnectionError() if number == 0 and calls.count(0) <= 4 else None

    world = outcome(Scenario(60, error, sent_at_s=lambda at: 4 * at, patience_s=400))
    assert (world.dead, calls.count(0)) == ([], 5)
