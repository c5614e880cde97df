"""What crosses the link between the sites, and in which order."""

import logging
import os

import pytest

from ringlog.client import BatchProducer
from tests.fixtures.clients import make_topic
from tests.fixtures.cutting_proxy import CuttingProxy
from tests.fixtures.waiting import until


@pytest.fixture
def link(pair):
    """A proxy to the first site. A new client keeps using the connection that it started with."""
    with CuttingProxy(pair.first.address) as proxy:
        pair.first.address = proxy.address
        yield proxy


def fill(site, topic, records, value_bytes, partitions=1, **settings):
    """Store random values, and return the start of each, which is unique."""
    values = [os.urandom(value_bytes) for _ in range(records)]
    with BatchProducer(site.address, **settings) as producer:
        for number, value in enumerate(values):
            producer.send(topic, value, key=b"%d" % number, partition=number % partitions)
    return [value[:16] for value in values]


def test_batches_that_need_several_appends_are_fetched_once(pair, link, monkeypatch):
    monkeypatch.setattr("ringlog.services.mirror.records.MAX_APPEND_BATCHES", 7)
    monkeypatch.setattr("ringlog.broker.handlers.mirroring.mirror_append.MAX_APPEND_BATCHES", 7)
    make_topic(pair.first.address, "views")
    marks = fill(pair.first, "views", 100, 1000, batch_size=1)
    link.captured = bytearray()
    pair.copy("views")
    assert 90 < sum(map(link.captured.count, marks)) <= 100  # other traffic may split a mark
    assert pair.second.records("views") == pair.first.records("views")


def test_a_new_topic_overtakes_a_backlog_on_a_slow_link(pair, link):
    make_topic(pair.first.address, "archive", 0, 8)
    fill(pair.first, "archive", 1600, 10_000, 8, batch_size=2)
    link.bytes_per_s = 500_000
    with pair.mirror():
        until(lambda: any(pair.second.ends("archive") or ()))
        make_topic(pair.first.address, "payments", 1)
        until(lambda: pair.second.ends("payments") == [1])
        assert sum(until(lambda: pair.second.ends("archive"))) < 1600


@pytest.mark.parametrize("policy", ["delete", "compact"])
def test_a_failback_keeps_the_shared_records_off_the_link(pair, link, caplog, policy):
    caplog.set_level(logging.INFO, "ringlog.mirror")
    first, second = pair.first, pair.second
    first.admin.create_topic("ledger", 3, config={"cleanup.policy": policy})
    marks = fill(first, "ledger", 200, 1000, 2, batch_size=2)
    if policy == "delete":
        first.admin.delete_records("ledger", 1, 7)
    pair.copy("ledger")
    fill(first, "ledger", 3, 10, 3)
    pair.lose_first()
    fill(second, "ledger", 6, 10, 3)
    first.start()
    link.captured = bytearray()
    with pair.mirror():
        ends = [second.gap_end("ledger", number) + 2 for number in range(3)]
        until(lambda: first.ends("ledger") == ends)
        until(lambda: first.admin.list_topics() == ["ledger", "ledger.unmirrored.2"])
    crossed = sum(mark in link.captured for mark in marks)
    assert crossed < 40 if policy == "delete" else crossed > 180
    assert first.records("ledger") == second.records("ledger")
    assert [row[:2] for row in first.records("ledger.unmirrored.2")] == [(0, 100), (1, 100), (2, 0)]
    assert "waits for the records that were not copied to be saved" in caplog.text
