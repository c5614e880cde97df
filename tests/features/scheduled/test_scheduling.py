"""Scheduled delivery on one broker, and together with the other features."""

import asyncio
import re
import threading
import time
from datetime import UTC, datetime

import pytest
from confluent_kafka import Consumer as KafkaConsumer
from confluent_kafka import Producer as KafkaProducer
from confluent_kafka import TopicPartition

from ringlog.broker.scheduled.index import Index
from ringlog.broker.scheduled.outbox import Outbox
from ringlog.client import Admin, AsyncBatchProducer, BatchProducer, Consumer, RinglogError
from ringlog.client.errors import (
    InvalidArgument,
    InvalidTopicName,
    NotAuthorized,
    RecordTooLarge,
    UnknownTopic,
)
from ringlog.client.protocol.scheduled import DELIVER_AT, ID, SUFFIX
from ringlog.services.mirror import records as mirror_records
from tests.features.backup.conftest import Site
from tests.features.console.conftest import Browser
from tests.features.metrics.scraping import Scrape
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clients import consumer_of, make_topic, read
from tests.fixtures.console import console_for
from tests.fixtures.mirror import Pair
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

HOUR_MS = 3_600_000
COMPANION = "t" + SUFFIX


def stored(broker, topic="t"):
    with consumer_of(broker.address) as consumer:
        return list(consumer.replay(topic))


def values(broker):
    """Return the values in `t`, once everything that is due has been delivered to partition 0."""
    with BatchProducer(broker.address) as producer:
        last = producer.schedule("t", b"last", partition=0, delay_ms=0)
        last.result()
    until(lambda: any((ID, last.id.encode()) in one.headers for one in stored(broker)))
    return [one.value for one in stored(broker) if one.value != b"last"]


def schedule(broker, value, **options):
    with BatchProducer(broker.address) as producer:
        producer.schedule("t", value, **options).result()


def test_records_arrive_in_order_and_not_early_unless_replaced_or_cancelled(broker):
    make_topic(broker.address, "t")
    with (
        BatchProducer(broker.address, value_serializer="json") as producer,
        Consumer(re.compile("t.*"), bootstrap_servers=broker.address) as consumer,
    ):
        producer.schedule("t", "replaced", delay_ms=HOUR_MS, id="x")
        producer.schedule("t", "cancelled", delay_ms=200, id="y")
        producer.cancel_scheduled("t", "y")
        producer.schedule("t", "second", b"k", {"h": "v"}, delay_ms=250, id="x")
        first = producer.schedule("t", "first", deliver_at=datetime(2020, 1, 1, tzinfo=UTC))
        first.result()
        one, two = read(consumer, 2)
    assert (one.key, one.value, dict(one.headers)[ID]) == (None, b'"first"', first.id.encode())
    assert (two.key, two.value, two.headers[0]) == (b"k", b'"second"', ("h", b"v"))
    assert time.time() * 1000 >= two.timestamp >= int(dict(two.headers)[DELIVER_AT])


def test_no_ordinary_topic_takes_the_place_of_a_companion(tmp_path):
    with (
        InProcessBroker(tmp_path, auto_create_topics=True) as broker,
        Admin(broker.address) as admin,
        BatchProducer(broker.address) as producer,
    ):
        admin.create_topic("t", 8)
        with pytest.raises(InvalidTopicName, match="ringlog scheduled prepare t"):
            admin.create_topic(COMPANION)
        with pytest.raises(UnknownTopic, match="ringlog scheduled prepare t"):
            producer.send(COMPANION, b"lost", b"id", {DELIVER_AT: b"1"})
        producer.schedule("t", b"deleted", delay_ms=HOUR_MS).result()
        admin.delete_topic("t")
        admin.create_topic("t", 1)
        producer.schedule("t", b"new", b"k", delay_ms=0).result()
        assert values(broker) == [b"new"]
        producer.schedule("automatic", b"v", delay_ms=0).result()


def test_bad_calls_are_refused_before_anything_is_stored(broker):
    with Admin(broker.address) as admin, BatchProducer(broker.address) as producer:
        admin.create_topic(
            "t", 1, config={"cleanup.policy": "compact", "max.message.bytes": "2000"}
        )
        for options in (
            *({}, {"delay_ms": -1}, {"delay_ms": 1, "deliver_at": 10**12}, {"deliver_at": 10**9}),
            *({"deliver_at": datetime(2030, 1, 1)}, {"delay_ms": 0, "id": ""}),  # noqa: DTZ001 bad
            *({"delay_ms": 0, "id": "\0outbox 0"}, {"delay_ms": 0, "key": None}),
            {"delay_ms": 0, "value": None},
        ):
            with pytest.raises(InvalidArgument):
                producer.schedule("t", **{"value": b"v", "key": b"k", **options})
        with pytest.raises(RecordTooLarge):
            producer.schedule("t", bytes(2000), b"k", delay_ms=0)
        admin.create_topic("u")
        with pytest.MonkeyPatch.context() as patch:  # as an earlier release allowed it
            patch.setattr("ringlog.broker.handlers.admin.topics.SUFFIX", "?")
            admin.create_topic("u" + SUFFIX)
        for call in (
            lambda: producer.schedule("u", b"v", delay_ms=0),
            lambda: producer.schedule("missing", b"v", delay_ms=0),
            lambda: producer.schedule("t", b"v", b"k", partition=1, delay_ms=0),
            lambda: producer.send(COMPANION, b"v", b"no due time").result(),
            lambda: producer.send(COMPANION, b"v", b"\0outbox 0", {DELIVER_AT: "1"}).result(),
            lambda: admin.add_partitions(COMPANION, 2),
            lambda: admin.alter_topic(COMPANION, {"cleanup.policy": "delete"}),
        ):
            with pytest.raises(RinglogError):
                call()
        assert stored(broker, COMPANION) == []
        for number in range(20):
            producer.schedule("t", bytes(900), b"%d" % number, delay_ms=0)
        producer.flush()
        until(lambda: len(stored(broker)) == 20)


def test_a_record_that_is_replaced_while_it_is_being_taken_is_kept(broker, monkeypatch):
    find, found, replaced = Index.due, threading.Event(), threading.Event()

    def due(*arguments):
        if (records := find(*arguments)) and not found.is_set():
            found.set()
            replaced.wait(WAIT_TIMEOUT_S)
        return records

    monkeypatch.setattr(Index, "due", due)
    make_topic(broker.address, "t")
    schedule(broker, b"old", delay_ms=0, id="x")
    assert found.wait(WAIT_TIMEOUT_S)
    schedule(broker, b"new", delay_ms=HOUR_MS, id="x")
    replaced.set()
    assert values(broker) == []
    with Admin(broker.address) as admin:
        assert [one.value for one in admin.list_scheduled("t")] == [b"new"]


@pytest.mark.parametrize("step", ["stored", "taken", "delivered"])
def test_a_stop_after_each_step_delivers_once(tmp_path, monkeypatch, step):
    reached = threading.Event()
    with monkeypatch.context() as patch, InProcessBroker(tmp_path) as broker:
        if step == "stored":
            patch.setattr(Index, "due", lambda *_: reached.set() or [])
        elif step == "taken":
            patch.setattr(Outbox, "send", lambda *_: reached.set())
        else:
            entries = Outbox.entries
            patch.setattr(Outbox, "entries", lambda own, new: entries(own, new) if new else {})
        make_topic(broker.address, "t")
        schedule(broker, b"once", delay_ms=0)
        until(lambda: reached.is_set() or stored(broker))
        with Admin(broker.address) as admin:
            admin.compact_topic(COMPANION)
    for _ in range(2):
        with InProcessBroker(tmp_path) as broker:
            assert values(broker) == [b"once"]


def test_kafka_clients_schedule_and_receive(tmp_path):
    with InProcessBroker(tmp_path, kafka_listen="127.0.0.1:0") as broker:
        make_topic(broker.address, "t")
        schedule(broker, b"later", delay_ms=HOUR_MS)
        servers = {"bootstrap.servers": str(broker.server.kafka_endpoint)}
        producer, errors = KafkaProducer(servers), []
        for headers in ({}, {DELIVER_AT: b"0"}):
            producer.produce(
                COMPANION, b"v", b"id", headers=headers, on_delivery=lambda e, _: errors.append(e)
            )
            assert producer.flush(WAIT_TIMEOUT_S) == 0
        assert [error is None for error in errors] == [False, True]
        consumer = KafkaConsumer({**servers, "group.id": "g", "enable.auto.commit": False})
        consumer.assign([TopicPartition("t", 0, 0)])
        found = consumer.poll(WAIT_TIMEOUT_S)
        consumer.close()
        assert (found.key(), found.value()) == (b"id", b"v")


def test_the_companion_has_the_rights_of_its_topic(tmp_path):
    with SecuredBroker(tmp_path) as broker, broker.admin() as admin:
        admin.create_topic("t")
        reader, writer = (broker.add_user(name, name, topic="t") for name in ("read", "write"))
        stranger = broker.add_user("stranger", topic="t.*")
        with BatchProducer(broker.address, credentials=writer) as producer:
            producer.schedule("t", b"v", delay_ms=HOUR_MS).result()
        for key in (reader, stranger):
            with (
                BatchProducer(broker.address, credentials=key) as producer,
                pytest.raises(NotAuthorized),
            ):
                producer.send(COMPANION, b"v", b"id", {DELIVER_AT: "0"}).result()
        with broker.admin(reader) as allowed, broker.admin(writer) as refused:
            assert len(allowed.list_scheduled("t")) == 1
            with pytest.raises(NotAuthorized):
                refused.list_scheduled("t")


def test_the_commands_the_console_and_the_metrics_show_what_is_pending(tmp_path, capfd):
    run = Site(tmp_path, capfd).run
    with InProcessBroker(tmp_path, metrics_listen="127.0.0.1:0") as broker:
        make_topic(broker.address, "t")
        assert run("scheduled", "prepare", "t", "-b", broker.address)[0] == 0
        assert run("topic", "describe", "t.ringlog-scheduled", "-b", broker.address)[0] == 0
        for name, at in (("<b>", "+2h"), ("first", "+1h"), ("gone", "+1m")):
            words = ("add", "t", f"for {name}", "--at", at, "--id", name, "-b", broker.address)
            assert run("scheduled", *words) == (0, f"{name}\n")
        assert run("scheduled", "cancel", "t", "gone", "-b", broker.address)[0] == 0
        text = run("scheduled", "list", "t", "-b", broker.address)[1]
        assert "gone" not in text
        assert "more than 1 " in run("scheduled", "list", "t", "--max", 1, "-b", broker.address)[1]
        assert text.index("for first") < text.index("for <b>")
        until(lambda: Scrape(broker.server.metrics_endpoint)("scheduled_pending", topic="t") == 2)
        with console_for(broker.address) as url, Browser(url) as browser:
            browser.wait_for("/topics/t/scheduled", "for <b>")


def test_the_asyncio_producer_schedules_and_cancels(broker):
    async def main():
        async with AsyncBatchProducer(broker.address) as producer:
            late = await producer.schedule("t", b"cancelled", delay_ms=HOUR_MS)
            await producer.cancel_scheduled("t", late.id)
            await (await producer.schedule("t", b"now", delay_ms=0))

    make_topic(broker.address, "t")
    asyncio.run(main())
    assert values(broker) == [b"now"]
    with Admin(broker.address) as admin:
        assert admin.list_scheduled("t") == []


def test_pending_records_are_deleted_and_restored_with_their_topic(tmp_path, capfd):
    site = Site(tmp_path, capfd)
    with site.source() as source, Admin(source.address) as admin:
        make_topic(source.address, "t", partitions=2)
        schedule(source, b"later", delay_ms=HOUR_MS)
        schedule(source, b"now", partition=0, delay_ms=0)
        assert values(source) == [b"now"]
        site.now(source)
        admin.delete_topic("t")
        assert COMPANION not in admin.list_topics()
        site.restore(source, "--topics", "t")
        assert values(source) == [b"now"]
        assert [one.value for one in admin.list_scheduled("t")] == [b"later"]


def test_a_standby_delivers_nothing_until_it_takes_over(tmp_path):
    with Pair(tmp_path) as pair:
        make_topic(pair.first.address, "t")
        schedule(pair.first, b"early", delay_ms=0)
        schedule(pair.first, b"later", delay_ms=HOUR_MS, id="x")
        assert values(pair.first) == [b"early"]
        pair.copy("t", COMPANION, topics="t")
        pair.promote(pair.second)
        assert [one.id for one in pair.second.admin.list_scheduled("t")] == ["x"]
        schedule(pair.second, b"moved", delay_ms=0, id="x")
        assert values(pair.second) == [b"early", b"moved"]
        assert b"moved" not in pair.first.values("t")


def test_a_failover_loses_no_record_whose_topic_lags_behind_its_companion(tmp_path, monkeypatch):
    append, waited = mirror_records._Lane._append, threading.Event()
    ready = mirror_records.ready_companions

    def hold_back_the_topic(lane, fetched):
        return append(lane, [one for one in fetched if not one.data or one.cursor.pair.after])

    with Pair(tmp_path) as pair:
        make_topic(pair.first.address, "t")
        schedule(pair.first, b"kept", delay_ms=HOUR_MS, id="x")
        pair.copy("t", COMPANION)
        schedule(pair.first, b"kept", delay_ms=0, id="x")
        assert values(pair.first) == [b"kept"]
        monkeypatch.setattr("ringlog.services.mirror.scheduled.WAIT_MS", 300)
        monkeypatch.setattr(mirror_records._Lane, "_append", hold_back_the_topic)
        monkeypatch.setattr(
            mirror_records, "ready_companions", lambda *given: (ready(*given), waited.set())[0]
        )
        with pair.mirror():
            assert waited.wait(WAIT_TIMEOUT_S)
        pair.lose_first()
        assert [one.value for one in pair.second.admin.list_scheduled("t")] == [b"kept"]
