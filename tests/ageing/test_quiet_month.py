"""Clients of each kind come back to a real broker after a month."""

import time

import pytest

from ringlog.client import Admin, BatchProducer
from tests.ageing.moved_clock import Calendar
from tests.ageing.shop import DAY_MS, read_all
from tests.fixtures.clients import consumer_of, fill, read
from tests.kafka.members import ConsumerMember, await_coordinator, commit, offsets
from tests.kafka.wire import KafkaBroker


@pytest.fixture
def calendar(tmp_path, monkeypatch):
    """Moves the clocks of this process, and so those of its broker and its clients."""
    calendar = Calendar(tmp_path / "days")
    for name in ("time_ns", "monotonic_ns"):
        monkeypatch.setattr(time, name, calendar.moved(getattr(time, name)))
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


def test_a_running_transactional_producer_commits(broker, calendar):
    with BatchProducer(broker.address, transactional_id="refunds") as producer:
        for day in (0, 30):
            calendar.go_to(day)
            with producer.transaction() as tx:
                tx.send("t", b"%d" % day)
    assert [record.value for record in read_all(broker.address, "t")[3:]] == [b"0", b"30"]
