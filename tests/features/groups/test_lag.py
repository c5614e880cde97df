"""Counting records: after a restart, beyond the limit of a read, and for bad requests."""

from contextlib import closing

import pytest

from ringlog.broker.groups import record_counts
from ringlog.client import Admin, BatchProducer, InvalidRequest
from ringlog.client.network.io_thread import Client
from ringlog.client.network.requests import ANY_BROKER
from ringlog.client.protocol.record_counts import CountedPartition, CountRecordsRequest
from ringlog.client.runtime.config import ClientConfig
from ringlog.services.console.lag_text import records_text
from tests.features.metrics.scraping import Scrape
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.processes import run_program
from tests.fixtures.waiting import until


def transact(broker, transactions):
    """Write one record in each transaction, for the group `billing`."""
    with Admin(broker.address) as admin:
        admin.create_topic("orders")
        admin.reset_group("billing", "orders", "earliest", create=True)
        with BatchProducer(broker.address, transactional_id="shop") as producer:
            for _ in range(transactions):
                with producer.transaction() as transaction:
                    transaction.send("orders", b"x")
        until(
            lambda: admin.describe_group("billing").partitions[0].high_watermark == 2 * transactions
        )


def test_transaction_markers_are_no_lag(tmp_path):
    with (
        InProcessBroker(tmp_path, metrics_listen="127.0.0.1:0") as broker,
        Admin(broker.address) as admin,
    ):
        transact(broker, 5)
        scrape = Scrape(broker.server.metrics_endpoint)
        assert scrape("retained_records", topic="orders") == 5
        assert scrape("group_lag_records", group="billing", topic="orders") == 5
        assert admin.describe_group("billing").lag == 5
        topic = admin.describe_topic("orders")
        assert topic.partitions[0].records == 5
        assert admin.count_records(topic, {0: (1, 6)})[0].records == 2


DIES_WHILE_JOINING = """
import os, sys
from ringlog.client import Consumer
from ringlog.client.protocol.groups import CommitOffsetsRequest
from ringlog.client.network.network_client import NetworkClient

def submit(self, request, now_ms, real=NetworkClient.submit):
    if isinstance(request.body, CommitOffsetsRequest):
        os._exit(3)
    real(self, request, now_ms)

NetworkClient.submit = submit
settings = {"group_id": "billing", "session_timeout_ms": 1000}
Consumer("orders", bootstrap_servers=sys.argv[1], **settings).poll(60)
"""


def test_the_lag_is_unknown_if_the_first_consumer_dies_before_it_has_offsets(broker):
    with Admin(broker.address) as admin, BatchProducer(broker.address) as producer:
        admin.create_topic("orders")
        producer.send_and_wait("orders", b"x", timeout=30)
        assert run_program(DIES_WHILE_JOINING, broker.address).returncode == 3
        until(lambda: not admin.describe_group("billing").members)
        found = admin.describe_group("billing")
        assert (found.health, records_text(found.partitions)) == ("waiting", "?")
        assert "the lag is unknown" in found.why
        admin.reset_group("billing", "orders", "earliest")
        found = admin.describe_group("billing")
        assert (found.health, found.lag) == ("ok", 1)


@pytest.mark.parametrize("limit", [("MAX_READ_OFFSETS", 6), ("MAX_READ_BYTES", 400)])
def test_a_long_backlog_from_before_a_restart_is_a_bound_until_it_is_short(
    tmp_path, monkeypatch, limit
):
    monkeypatch.setattr(record_counts, *limit)
    with InProcessBroker(tmp_path) as broker:
        transact(broker, 10)
    with InProcessBroker(tmp_path) as broker, Admin(broker.address) as admin:

        def lag():
            row = admin.describe_group("billing").partitions[0]
            return row.lag, row.is_lag_exact

        until(lambda: lag() == (20, False), lag)
        admin.reset_group("billing", "orders", {0: 16})
        until(lambda: lag() == (2, True), lag)


@pytest.mark.parametrize("finished", [(1,), (5, 3), (-1, 3), tuple(range(50_000))], ids=len)
def test_bad_ranges_are_refused(tmp_path, finished):
    request = CountRecordsRequest([CountedPartition("orders", b"", 0, 0, -1, finished)])
    with (
        InProcessBroker(tmp_path) as broker,
        closing(Client(ClientConfig((broker.address,)))) as client,
    ):
        error = client.call(ANY_BROKER, request, timeout_ms=10_000).error
    assert isinstance(error, InvalidRequest)
