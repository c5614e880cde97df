"""The admin API, the commands, the console and the metrics, with open and aborted transactions."""

import asyncio
import json

import pytest
from confluent_kafka import KafkaException, TopicPartition

from ringlog.client import Admin, AsyncAdmin, BatchProducer
from ringlog.client.errors import OffsetNotAvailable, UnknownTransaction
from ringlog.tools.cli import main
from tests.features.console.conftest import Browser
from tests.features.kafka import clients as kafka
from tests.features.metrics.scraping import Scrape, scrape_when
from tests.features.transactions.kafka_writer import KAFKA, Writer
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clients import consumer_of, fill
from tests.fixtures.console import MARKUP, console_for, fail_records
from tests.fixtures.waiting import until


@pytest.fixture
def broker(tmp_path):
    with InProcessBroker(tmp_path, **KAFKA, metrics_listen="127.0.0.1:0") as running:
        yield running


@pytest.fixture
def admin(broker):
    with Admin(broker.address) as client:
        client.create_topic("t")
        yield client


@pytest.fixture
def ringlog(broker, capfd):
    def run(*words):
        capfd.readouterr()
        return main([*words, "-b", broker.address]), *capfd.readouterr()

    return run


def ends(admin):
    (row,) = admin.describe_topic("t").partitions
    return row.high_watermark, row.held_back


def test_an_open_transaction_is_listed_measured_and_aborted(broker, admin, ringlog):
    assert admin.list_transactions() == []
    with pytest.raises(UnknownTransaction, match="ringlog transaction list"):
        admin.abort_transaction("billing-1")
    writer = Writer(broker, "billing-1").open(b"a", offsets=("billing", "t", 0))
    fill(broker.address, "t", 1)
    (found,) = admin.list_transactions()
    assert (found.state, found.partitions, found.groups) == ("open", (("t", 0),), ("billing",))
    assert ends(admin) == (0, 2)
    assert all(word in ringlog("transaction", "list")[1] for word in ("billing-1", "open", "t-0"))
    assert "holds back 2 offsets" in ringlog("topic", "describe", "t")[1]
    metrics = broker.server.metrics_endpoint
    assert Scrape(metrics)("transaction_age_seconds") >= found.age_ms / 1000 > 0

    assert ringlog("transaction", "abort", "billing-1")[::2] == (
        0,
        "aborted the transaction of billing-1\n",
    )
    assert scrape_when(metrics, "transactions_unfinished", 0)("transaction_age_seconds") == 0
    assert ends(admin) == (3, 0)
    with pytest.raises(KafkaException):
        writer.commit()
    assert ringlog("transaction", "abort", "unknown")[0] != 0
    (row,) = json.loads(ringlog("transaction", "list", "--all", "--json")[1])
    assert (row["transactional_id"], row["state"]) == ("billing-1", "aborted")

    async def again():
        async with AsyncAdmin(broker.address) as client:
            return await client.abort_transaction("billing-1"), await client.list_transactions()

    assert asyncio.run(again()) == (False, [])


@pytest.mark.parametrize("group", [(), ("--group", "readers")], ids=["alone", "group"])
def test_consume_until_the_end_stops_at_an_open_transaction(broker, admin, ringlog, group):
    writer = Writer(broker).commit(b"a").abort(b"x").open(b"y")
    until(lambda: ends(admin) == (4, 1))
    assert ringlog("consume", "t", "--from-beginning", "--until-end", *group)[:2] == (0, "a\n")
    if not group:
        assert ringlog("consume", "t", "--last", "1", "--until-end")[:2] == (0, "a\n")
    writer.abort()


def test_log_dump_marks_transactions_and_verify_accepts_them(tmp_path, capfd):
    with InProcessBroker(tmp_path, **KAFKA) as broker, Admin(broker.address) as admin:
        admin.create_topic("t")
        Writer(broker).commit(b"a").abort(b"x").open(b"y")
    (folder,) = (tmp_path / "data").glob("t-0*")
    roles = ["transactional", "commit marker", "transactional", "abort marker", "transactional"]
    for options in ([], ["--records"]):
        capfd.readouterr()
        assert main(["log", "dump", str(folder), "--json", *options]) == 0
        assert [
            json.loads(one)["transaction"] for one in capfd.readouterr().out.splitlines()
        ] == roles
        assert main(["log", "dump", str(folder), *options]) == 0
        assert "(abort marker" in capfd.readouterr().out
    assert main(["log", "verify", str(tmp_path / "data")]) == 0


def test_the_console_names_a_long_transaction_and_aborts_it(broker, admin, monkeypatch):
    monkeypatch.setattr("ringlog.services.console.overview.LONG_TRANSACTION_S", 0)
    Writer(broker, MARKUP).commit(b"kept").abort(b"dropped").open(b"undecided")
    with console_for(broker.address) as url, Browser(url) as browser:
        overview = browser.wait_for("/", "holds up the readers of t-0")
        for start in ("newest", "oldest"):
            text = browser.open("/topics/t", start=start).text
            assert [word in text for word in ("kept", "dropped", "undecided")] == [
                True,
                False,
                False,
            ]
        assert "1 offset after the end" in browser.open("/topics/t/partitions").text
        page = overview.follow("See the transactions")
        assert MARKUP in page.text
        assert MARKUP not in page.html + overview.html
        assert "Aborted the transaction" in page.submit().text
        browser.wait_for("/transactions", "No unfinished transactions")


def test_a_group_that_has_read_into_an_open_transaction_is_not_stuck(broker, admin):
    Writer(broker).open(b"a", b"b")
    with kafka.consumer_of(str(broker.server.kafka_endpoint), **{"group.id": "eager"}) as consumer:
        consumer.commit(offsets=[TopicPartition("t", 0, 2)], asynchronous=False)
    group = admin.describe_group("eager")
    assert (group.health, group.lag) == ("ok", 0)


def test_the_lag_in_seconds_is_known_for_a_group_that_stopped_at_a_marker(broker, admin):
    Writer(broker).commit(b"a", offsets=("stopped", "t", 1)).abort(b"x").commit(b"b")
    labels = {"group": "stopped", "topic": "t"}
    until(lambda: Scrape(broker.server.metrics_endpoint)("group_lag_seconds", **labels))


def test_a_redrive_does_not_replace_a_value_behind_an_open_transaction(broker, admin, monkeypatch):
    monkeypatch.setattr("ringlog.client.admin.dead_letter_topic.FETCH_WAIT_MS", 10)
    admin.create_topic("orders", config={"cleanup.policy": "compact"})
    fail_records(broker.address, {b"old": "no"})
    writer = Writer(broker, topic="orders").open(b"x")
    with BatchProducer(broker.address) as producer:
        producer.send("orders", b"new", key=b"anna").result()
    with pytest.raises(OffsetNotAvailable, match="ringlog transaction list"):
        admin.redrive("orders", "billing")
    writer.abort()
    until(lambda: not admin.list_transactions())
    assert admin.redrive("orders", "billing").redriven == 0


def test_health_names_the_transaction_that_holds_up_a_group(broker, admin, monkeypatch):
    monkeypatch.setattr("ringlog.broker.transactions.leaders.OVERDUE_MS", 100)
    monkeypatch.setattr("ringlog.broker.groups.log_ends.WAIT_MS", 200)
    writer = Writer(broker, "slow-1").open(b"a")
    with consumer_of(broker.address, "t", group_id="readers") as consumer:
        until(lambda: not consumer.poll(0.05) and "'slow-1'" in consumer.health().why)
        assert consumer.health().state == "waiting"
        assert "ringlog transaction list" in consumer.health().hint
        until(lambda: "'slow-1'" in admin.describe_group("readers").why)
        writer.commit()
        consumer.ack(until(lambda: consumer.poll(0.05))[0])
        until(lambda: not consumer.poll(0.05) and consumer.health().state == "ok")
        until(lambda: not consumer.poll(0.05) and admin.describe_group("readers").lag == 0)
