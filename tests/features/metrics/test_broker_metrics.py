"""Tests of the values that a broker exports for real producers and consumers."""

import asyncio
import time

import pytest
from aiokafka import AIOKafkaProducer

from ringlog.broker.groups.service import GroupService
from ringlog.broker.metrics import groups
from ringlog.client import Admin, BatchProducer, Consumer, InvalidTimestamp, TopicExists
from tests.features.metrics.scraping import Scrape, metrics_address, scrape_when
from tests.fixtures import replicated_cluster as replicated
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clients import fill, make_topic, read
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

BILLING = {"group": "billing", "topic": "orders"}


def member(broker, group_id="billing", **settings):
    return Consumer("orders", bootstrap_servers=broker.address, group_id=group_id, **settings)


def send_aged(broker, *ages_s, partition=0):
    """Send one batch for each age, with a timestamp that many seconds ago."""
    with BatchProducer(broker.address) as producer:
        for age_s in ages_s:
            timestamp_ms = int((time.time() - age_s) * 1000)
            sent = producer.send("orders", b"x", partition=partition, timestamp_ms=timestamp_ms)
            sent.result(WAIT_TIMEOUT_S)


def test_traffic_and_retention_of_a_topic(broker, listener):
    make_topic(broker.address, "orders", records=10, partitions=2)
    scrape = Scrape(listener)
    size_bytes = scrape("bytes_in_total", topic="orders")
    assert scrape("records_in_total", topic="orders") == 10
    assert scrape("retained_records", topic="orders") == 10
    assert scrape("retained_bytes", topic="orders") == size_bytes > 0
    assert scrape("bytes_out_total", topic="orders") == 0
    assert scrape("partitions_led") == scrape("elections_won_total") == 2
    assert scrape("partitions_leaderless") == scrape("partitions_under_replicated") == 0
    assert scrape("zookeeper_connected") is None
    assert scrape("disk_free_bytes") > scrape("disk_reserve_bytes")

    with Consumer("orders", bootstrap_servers=broker.address, auto_offset_reset="earliest") as one:
        read(one, 10)
    with Admin(broker.address) as admin:
        admin.delete_records("orders", 0, 3)
        scrape = Scrape(listener)
        assert scrape("bytes_out_total", topic="orders") == size_bytes
        assert scrape("retained_records", topic="orders") == 7
        admin.delete_topic("orders")
    assert Scrape(listener).label_values("topic") == set()


def test_requests_are_counted_by_error_and_timed(broker, listener):
    make_topic(broker.address, "orders")
    send_aged(broker, 0, 0, 0)
    with pytest.raises(InvalidTimestamp):
        send_aged(broker, -86_400)
    with Admin(broker.address) as admin, pytest.raises(TopicExists):
        admin.create_topic("orders")
    scrape = Scrape(listener)
    assert scrape("requests_total", api="produce", error="none") == 3
    assert scrape("requests_total", api="produce", error="invalid_timestamp") == 1
    assert scrape("requests_total", api="create_topic", error="topic_exists") == 1
    assert scrape("request_duration_seconds_bucket", api="produce", le="+Inf") == 4
    assert scrape("commit_duration_seconds_count") == 3
    assert scrape("flush_duration_seconds_count") >= 3
    request_s = scrape("request_duration_seconds_sum", api="produce")
    assert 0 < scrape("commit_duration_seconds_sum") < request_s < WAIT_TIMEOUT_S
    assert scrape.label_values("topic") == {"orders"}


def test_kafka_clients_are_counted_too(tmp_path):
    async def send(servers):
        async with AIOKafkaProducer(bootstrap_servers=servers) as producer:
            await producer.send_and_wait("orders", b"x")

    address = "127.0.0.1:0"
    with InProcessBroker(tmp_path, metrics_listen=address, kafka_listen=address) as broker:
        make_topic(broker.address, "orders")
        asyncio.run(send(str(broker.server.kafka_endpoint)))
        scrape = Scrape(broker.server.metrics_endpoint)
    assert scrape("records_in_total", topic="orders") == 1
    assert scrape("requests_total", api="produce", error="none") == 1


def test_full_disk(tmp_path):
    settings = {"metrics_listen": "127.0.0.1:0", "disk_reserve_bytes": 1 << 40}
    with InProcessBroker(tmp_path, **settings) as broker:
        scrape = Scrape(broker.server.metrics_endpoint)
    assert scrape("disk_full") == (scrape("disk_free_bytes") < 1 << 40)


def test_a_paused_member_is_counted_until_it_resumes(broker, listener):
    make_topic(broker.address, "orders", 1)
    with member(broker, pause_after_failures=1) as consumer:
        for _ in range(2):
            consumer.nack(*read(consumer, 1), reason=ConnectionError())
        scrape_when(listener, "group_paused_members", 1, group="billing")
        consumer.ack(*read(consumer, 1))
        scrape_when(listener, "group_paused_members", 0, group="billing")
    with Admin(broker.address) as admin:
        pause = admin.pause_group("billing", reason='a "bad" release')
    labels = {"group": "billing", "user": pause.user, "reason": pause.reason}
    scrape_when(listener, "group_paused_since_seconds", pause.since_ms / 1000, **labels)


def test_lag_counts_the_unfinished_records_from_their_arrival(broker, listener):
    began_s = time.time()
    make_topic(broker.address, "orders")
    send_aged(broker, 4000, 3000, 2000, 1000)
    with member(broker) as consumer:
        first, second, third, _ = read(consumer, 4)
        consumer.ack(first)
        consumer.nack(second, delay_ms=600_000)
        consumer.ack(third)
        scrape = scrape_when(listener, "group_unacked_records", 2, **BILLING)
        assert scrape("group_members", group="billing") == 1
    assert scrape("group_lag_records", **BILLING) == 2
    assert 0 < scrape("group_lag_seconds", **BILLING) <= time.time() - began_s
    assert scrape("group_unknown_partitions", **BILLING) == 0
    scrape_when(listener, "group_retrying_records", 1, **BILLING)

    # The lag keeps growing without a member, and no record is read for it.
    fill(broker.address, "orders", 5)
    before = scrape_when(listener, "group_lag_records", 7, **BILLING)
    after = Scrape(listener)
    assert after("group_members", group="billing") == 0
    assert after("bytes_out_total", topic="orders") == before("bytes_out_total", topic="orders")

    with Admin(broker.address) as admin:
        admin.reset_group("billing", "orders", "latest")
        scrape = scrape_when(listener, "group_lag_records", 0, **BILLING)
        assert scrape("group_lag_seconds", **BILLING) == 0
        admin.delete_group("billing")
    assert Scrape(listener).label_values("group") == set()


@pytest.mark.cluster
def test_lag_in_seconds_comes_from_each_new_leader(tmp_path, zookeeper):
    settings = {"RINGLOG_METRICS_LISTEN": "127.0.0.1:0"}
    with replicated.replicated_cluster(tmp_path, zookeeper.hosts, **settings) as cluster:
        listeners, broker = [metrics_address(one) for one in cluster.brokers], cluster.broker(1)

        def has_waited(least_s):
            lags = [Scrape(one)("group_lag_seconds", **BILLING) for one in listeners]
            return any(least_s <= lag <= time.time() - began_s for lag in lags if lag)

        replicated.make_topic(cluster, "orders")
        began_s = time.time()
        send_aged(broker, 3600)
        sent_s = time.time()
        with member(broker):
            for broker_id in (3, 2, 1):
                replicated.transfer_leadership(cluster, "orders", 0, broker_id=broker_id)
                until(lambda: has_waited(time.time() - sent_s - 0.5))


def test_dead_letters_are_pending_until_redriven_or_purged(broker, listener):
    make_topic(broker.address, "orders", records=3)
    with member(broker) as consumer:
        for record in read(consumer, 3):
            consumer.reject(record, "bad")
        scrape_when(listener, "dead_letters_total", 3, **BILLING)
    scrape_when(listener, "dead_letters_pending", 3, **BILLING)
    with Admin(broker.address) as admin:
        admin.redrive("orders", "billing", match=lambda letter: letter.offset == 1)
        scrape = scrape_when(listener, "dead_letters_pending", 2, **BILLING)
        assert scrape.label_values("group") == {"billing"}
        admin.delete_group("billing")
        scrape_when(listener, "dead_letters_pending", 2, **BILLING)
        admin.purge_dead_letters("orders", "billing")
    scrape_when(listener, "dead_letters_pending", 0, **BILLING)


def test_records_deleted_before_an_idle_group_read_them_count_as_lost(broker, listener):
    make_topic(broker.address, "orders", records=1)
    with member(broker) as consumer:
        consumer.ack(*read(consumer, 1))
    fill(broker.address, "orders", 5)
    with Admin(broker.address) as admin:
        admin.delete_records("orders", 0, 4)
    scrape = scrape_when(listener, "group_lost_records_total", 3, **BILLING)
    assert scrape("group_lag_records", **BILLING) == 2


@pytest.mark.parametrize("is_packed", [False, True])
def test_a_group_keeps_only_its_losses_after_seven_days(tmp_path, monkeypatch, is_packed):
    idle_before_ms = 0
    monkeypatch.setattr(GroupService, "_idle_before_ms", lambda _: idle_before_ms)
    if is_packed:
        monkeypatch.setattr("ringlog.broker.groups.expiry.EXPIRY_INTERVAL_MS", 10)
        monkeypatch.setattr("ringlog.broker.groups.coordinator.IN_USE_MS", 0)
    with (
        InProcessBroker(tmp_path, metrics_listen="127.0.0.1:0") as broker,
        Admin(broker.address) as admin,
    ):
        listener = broker.server.metrics_endpoint
        make_topic(broker.address, "orders", records=6)
        with member(broker) as consumer:
            read(consumer, 6)
            admin.delete_records("orders", 0, 1)
            scrape_when(listener, "group_lost_records_total", 1, **BILLING)
        idle_before_ms = 2**62
        for count in (1, 3, 5):
            admin.delete_records("orders", 0, count)
            scrape = scrape_when(listener, "group_lost_records_total", count, **BILLING)
            assert scrape("group_lag_records", **BILLING) is None


def test_series_limit_keeps_the_groups_with_most_lag(broker, listener, monkeypatch):
    monkeypatch.setattr(groups, "MAX_SERIES_PER_METRIC", 1)
    make_topic(broker.address, "orders", records=2)
    with member(broker, "audit") as consumer:
        consumer.ack(read(consumer, 2)[0])
    member(broker).close()
    scrape = scrape_when(listener, "group_lag_records", 2, **BILLING)
    assert scrape("group_lag_records", group="audit", topic="orders") is None
    assert scrape("group_series_omitted") > 0


def test_series_limit_keeps_a_live_group_before_abandoned_ones(broker, listener, monkeypatch):
    monkeypatch.setattr(groups, "MAX_SERIES_PER_METRIC", 1)
    make_topic(broker.address, "orders", records=2)
    member(broker, "audit").close()
    with member(broker) as consumer:
        consumer.ack(read(consumer, 2)[0])
        scrape = scrape_when(listener, "group_lag_records", 1, **BILLING)
    assert scrape("group_lag_records", group="audit", topic="orders") is None


def test_looking_for_new_partitions_is_no_error(broker, listener, monkeypatch):
    monkeypatch.setattr("ringlog.client.network.routing.partition_watch.INTERVAL_MS", 20)
    make_topic(broker.address, "orders")
    with BatchProducer(broker.address) as producer:
        producer.send("orders", b"x").result(WAIT_TIMEOUT_S)
        until(
            lambda: (Scrape(listener)("requests_total", api="list_offsets", error="none") or 0) > 2
        )
    assert Scrape(listener).label_values("error") == {"none"}
