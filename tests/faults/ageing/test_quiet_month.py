"""Clients of each kind come back to a real broker after a month."""

import time
from dataclasses import dataclass

import kombu
import pytest

import ringlog.celery  # noqa: F401  registers the transport
from ringlog.broker.groups import expiry
from ringlog.client import Admin, BatchProducer
from ringlog.pubsub import get_pubsub
from tests.faults.ageing.moved_clock import Calendar
from tests.faults.ageing.shop import DAY_MS, read_all
from tests.features.kafka.members import ConsumerMember, await_coordinator, commit, offsets
from tests.features.kafka.wire import KafkaBroker
from tests.fixtures.clients import consumer_of, fill, read
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until


@pytest.fixture
def calendar(tmp_path, monkeypatch):
    """Moves the clocks of this process, and so those of its broker and its clients."""
    calendar = Calendar(tmp_path / "days")
    for name in ("time_ns", "monotonic_ns"):
        monkeypatch.setattr(time, name, calendar.moved(getattr(time, name)))
    monkeypatch.setattr("ringlog.broker.network.reactor.monotonic_ns", time.monotonic_ns)
    return calendar


@pytest.fixture
def broker(calendar, tmp_path):
    with KafkaBroker(tmp_path) as broker:
        with Admin(broker.address) as admin:
            admin.create_topic("t", config={"retention.ms": 365 * DAY_MS})
        fill(broker.address, "t", 3)
        yield broker


def is_idle(broker):
    with Admin(broker.address) as admin:
        (group,) = admin.list_groups()
    return group.is_idle


@pytest.mark.parametrize("start", ["earliest", "latest"])
def test_a_monthly_job_neither_repeats_nor_skips(broker, calendar, start):
    assert len(read_all(broker.address, "t", "g")) == 3
    fill(broker.address, "t", 2)
    calendar.go_to(30)
    assert is_idle(broker)
    with consumer_of(broker.address, "t", group_id="g", auto_offset_reset=start) as consumer:
        assert [record.offset for record in read(consumer, 2)] == [3, 4]


def test_a_reset_ends_the_idle_time(broker, calendar):
    read_all(broker.address, "t", "g")
    calendar.go_to(30)
    with Admin(broker.address) as admin:
        admin.reset_group("g", "t", to="earliest")
    assert not is_idle(broker)


def test_a_kafka_consumer_continues_an_idle_group_of_any_mode(broker, calendar):
    with broker.wire() as wire, Admin(broker.address) as admin:
        await_coordinator(wire)
        assert commit(wire, 2) == 0
        admin.alter_group("g", group_mode="shared")
    calendar.go_to(30)
    assert is_idle(broker)
    with broker.wire() as wire:
        assert ConsumerMember(wire, "a").join().error_code == 0
        assert offsets(wire) == {0: 2}


@dataclass
class Order:
    number: int


def test_a_subscription_that_lost_messages_gets_the_others(broker, calendar, monkeypatch):
    """A new subscription would start at the end, so it must not go with the throwaway groups."""
    monkeypatch.setattr(expiry, "MAX_OVERTAKEN", 0)
    with get_pubsub(ringlog_bootstrap_servers=broker.address) as pubsub:
        name = pubsub.map_topic("orders")
        pubsub.create_consumer("orders", "billing", Order).close()
        producer = pubsub.create_producer("orders", Order)
        producer.send(Order(0))
        read_all(broker.address, name, "throwaway")
        producer.send(Order(1))
        producer.send(Order(2))
    with Admin(broker.address) as admin:
        admin.alter_topic(name, {"retention.ms": 365 * DAY_MS})
        admin.delete_records(name, 0, 2)
    calendar.go_to(30)
    with Admin(broker.address) as admin:
        until(lambda: "throwaway" not in {group.group_id for group in admin.list_groups()})
    assert is_idle(broker)
    with get_pubsub(ringlog_bootstrap_servers=broker.address) as pubsub:
        consumer = pubsub.create_consumer("orders", "billing", Order)
        assert consumer.receive(timeout_millis=int(WAIT_TIMEOUT_S * 1000)).value() == Order(2)


@pytest.mark.own_process
def test_a_celery_queue_repeats_no_finished_task(broker, calendar):
    url = f"ringlog://{broker.address}"
    with kombu.Connection(url) as connection, connection.SimpleQueue("jobs") as queue:
        queue.put("unfinished")
        queue.put("finished")
        queue.get(timeout=WAIT_TIMEOUT_S)
        queue.get(timeout=WAIT_TIMEOUT_S).ack()
    calendar.go_to(30)
    assert is_idle(broker)
    with kombu.Connection(url) as connection, connection.SimpleQueue("jobs") as queue:
        queue.put("new")
        tasks = {queue.get(timeout=WAIT_TIMEOUT_S).payload for _ in range(2)}
    assert tasks == {"unfinished", "new"}


def test_a_running_transactional_producer_commits(broker, calendar):
    with BatchProducer(broker.address, transactional_id="refunds") as producer:
        for day in (0, 30):
            calendar.go_to(day)
            with producer.transaction() as tx:
                tx.send("t", b"%d" % day)
    assert [record.value for record in read_all(broker.address, "t")[3:]] == [b"0", b"30"]
