"""A topic that clients keep asking for is named, with the remedy."""

from contextlib import suppress

import pytest

from ringlog.broker.kafka.messages import core
from ringlog.broker.runtime import missing_topics
from ringlog.client import Admin, BatchProducer, UnknownTopic
from ringlog.services.console.overview import Monitor
from ringlog.testing import LocalCluster
from ringlog.tools.cli import main
from tests.features.kafka.wire import Wire
from tests.fixtures.waiting import until

REMEDY = "topic 'lines', which does not exist; run ringlog topic create lines"


def ask(wire, name, *, would_create=True):
    request = core.MetadataRequest([core.MetadataRequestTopic(name=name)], would_create)
    wire.ask(request, core.MetadataResponse)


def test_the_log_and_doctor_name_it_until_it_is_created(broker, monkeypatch, caplog, capfd):
    monkeypatch.setattr(missing_topics, "MIN_SPAN_MS", 0)
    with broker.wire() as wire, Admin(broker.address) as admin:
        for _ in range(5):
            ask(wire, "lines")
            ask(wire, "only-described", would_create=False)
            ask(wire, "<b>\n\x1b")
        ask(wire, "once")
        (warning,) = admin.cluster_status().warnings
        assert REMEDY in warning
        assert caplog.text.count(REMEDY) == 1
        main(["doctor", "--json", "-b", broker.address])
        assert REMEDY.replace("create", f"create -b {broker.address}") in capfd.readouterr().out
        admin.create_topic("lines")
        until(lambda: not admin.cluster_status().warnings)


def test_ringlogs_own_producer_counts_too(broker, monkeypatch):
    monkeypatch.setattr(missing_topics, "MIN_SPAN_MS", 0)
    with Admin(broker.address) as admin, BatchProducer(broker.address) as producer:

        def is_named():
            with suppress(UnknownTopic):
                producer.send("lines", b"x").result()
            return REMEDY in "".join(admin.cluster_status().warnings)

        until(is_named)


def test_a_flood_of_names_is_bounded_and_old_ones_are_forgotten():
    now_ms = 0
    missing = missing_topics.MissingTopics(lambda: now_ms)
    for number in range(1000):
        for _ in range(3):
            missing.note([f"t{number}"])
            now_ms += 1_500 if number > 990 else 0
    assert len(missing.warnings(())) == 9
    for _ in range(3):
        missing.note(["t0"])  # it was evicted, so its first request is no longer known
    assert len(missing.warnings(())) == 9
    now_ms += missing_topics.FORGET_MS + 1
    assert missing.warnings(()) == []


@pytest.mark.long
def test_the_console_names_it_whichever_broker_was_asked():
    with LocalCluster(2) as cluster, Admin(cluster.address) as admin:
        monitor = Monitor(admin)
        for number, address in enumerate(cluster.kafka_address.split(",")):
            wire = Wire(address)

            def is_named(wire=wire, name=f"lines{number}"):
                ask(wire, name)
                monitor.refresh()
                return any(name in one.text for one in monitor.latest().findings)

            until(is_named)
            wire.close()
