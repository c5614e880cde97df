"""A thread that waits for each record sends it itself, with the same guarantees as always."""

import contextlib
import itertools
import os
import sys
import threading

import pytest

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.client.errors import ClientForked, DeadlineExceeded, InvalidTimestamp
from ringlog.client.network import direct_connection
from ringlog.client.producer import lone_sender
from tests.fixtures.cutting_proxy import CuttingProxy, contains
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until
from tests.unit.client.interruptions import interrupt_everywhere


class Service:
    """A producer behind a proxy, with the records that the topic must hold in the end."""

    def __init__(self, broker, proxy, producer, direct):
        self.broker, self.proxy, self.producer, self.direct = broker, proxy, producer, direct
        self.values = []

    def send(self, value=None, **options):
        self.values.append(value or b"%d" % len(self.values))
        return self.producer.send("t", self.values[-1], **options)

    def warm_up(self):
        """Send until a record has taken the short path."""
        before = len(self.direct)
        until(lambda: self.send().result() and len(self.direct) > before)

    def directly(self, attempt):
        """Repeat `attempt` until it has used the short path, which a timer can prevent."""

        def is_direct():
            self.warm_up()
            before = len(self.direct)
            attempt()
            return len(self.direct) > before

        until(is_direct)

    def stored(self):
        self.producer.send("t", b"end").result()
        address, found = self.broker.address, []
        with Consumer("t", bootstrap_servers=address, auto_offset_reset="earliest") as consumer:
            until(lambda: found.extend(consumer.poll(1)) or (found and found[-1].value == b"end"))
        return found[:-1]

    def check(self):
        assert [record.value for record in self.stored()] == self.values
        until(lambda: self.producer.metrics().buffer_used_bytes == 0)


@pytest.fixture
def service(broker, monkeypatch):
    """Takes the short path after one record, however slow the machine is."""
    for name, value in {"STREAK": 1, "PAUSE_MS": 0, "GAP_MS": 60_000, "IDLE_MS": 60_000}.items():
        monkeypatch.setattr(lone_sender, name, value)
    for module in (lone_sender, direct_connection):
        monkeypatch.setattr(module, "TIMEOUT_MS", 20_000)
    direct, request = [], direct_connection.DirectConnection.request

    def spy(connection, frames):
        direct.append(frames)
        return request(connection, frames)

    monkeypatch.setattr(direct_connection.DirectConnection, "request", spy)
    with Admin(broker.address) as admin:
        admin.create_topic("t")
    with CuttingProxy(broker.address) as proxy, BatchProducer(proxy.address) as producer:
        made = Service(broker, proxy, producer, direct)
        made.warm_up()
        yield made


def test_records_keep_their_content_order_and_metadata(service):
    results = []
    for options in ({}, {"key": b"k", "headers": {"h": b"v"}, "timestamp_ms": 1 << 40}):
        service.directly(lambda given=options: results.append(service.send(**given).result()))
    assert service.producer.metrics().records_sent == len(service.values)
    records = service.stored()
    assert [record.value for record in records] == service.values
    assert all(records[one.offset].timestamp == one.timestamp for one in results)
    last = records[results[-1].offset]
    assert (last.key, list(last.headers), last.timestamp) == (b"k", [("h", b"v")], 1 << 40)


def test_a_record_costs_few_calls(service):
    calls = []

    def count():
        calls.clear()
        sys.setprofile(lambda _frame, event, _: event.endswith("call") and calls.append(event))
        try:
            service.producer.send("t", b"value", b"key").result()
        finally:
            sys.setprofile(None)

    service.directly(count)
    assert len(calls) < 300


def test_a_record_that_nobody_waits_for_is_sent_and_calls_back_on_the_io_thread(service):
    threads = []
    service.proxy.pause()
    service.send().add_done_callback(lambda _: threads.append(threading.current_thread().name))
    service.proxy.restore()
    assert until(lambda: threads)[0].startswith("ringlog-client")
    service.check()


def test_a_short_timeout_is_kept(service):
    service.proxy.pause()
    delivery = service.send()
    with pytest.raises(DeadlineExceeded):
        delivery.result(0.01)
    service.proxy.restore()
    service.check()


@pytest.mark.parametrize("loss", ["lose_reply", "lose_request"])
def test_a_lost_message_is_repeated_and_stored_once(service, loss):
    def attempt():
        lost = getattr(service.proxy, loss)(contains(b"unlucky"))
        assert service.send(b"unlucky").result().offset == len(service.values) - 1
        assert lost.is_set()

    service.directly(attempt)
    service.check()


def test_a_silent_connection_is_left_to_the_io_thread(service, monkeypatch):
    monkeypatch.setattr(direct_connection, "TIMEOUT_MS", 50)

    def attempt():
        service.proxy.pause()
        timer = threading.Timer(0.2, service.proxy.restore)
        timer.start()
        assert service.send().result().offset == len(service.values) - 1
        timer.join()

    service.proxy.cut()  # the next connection gets the short timeout
    service.directly(attempt)
    service.check()


def test_a_refusal_is_not_an_unknown_outcome(service):
    def attempt():
        with pytest.raises(InvalidTimestamp):
            service.producer.send("t", b"late", timestamp_ms=1 << 45).result()

    service.directly(attempt)
    service.warm_up()
    service.check()


def test_another_thread_can_send_while_one_waits(service):
    def other():
        for _ in range(20):
            service.producer.send("t", b"other").result(WAIT_TIMEOUT_S)

    thread = threading.Thread(target=other)
    thread.start()
    while thread.is_alive():
        service.send().result()
    values = [record.value for record in service.stored()]
    assert [value for value in values if value != b"other"] == service.values
    assert values.count(b"other") == 20


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_does_not_send_the_parents_record(service):
    service.proxy.pause()
    delivery = service.send()
    if (child := os.fork()) == 0:
        with contextlib.suppress(ClientForked):
            delivery.result(1)
            os._exit(1)
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
    service.proxy.restore()
    service.check()


def test_the_connection_is_closed_when_it_is_unused(service, monkeypatch):
    assert service.proxy.connections == 2
    monkeypatch.setattr(lone_sender, "IDLE_MS", 0)
    until(lambda: service.proxy.connections == 1)


@pytest.mark.full
@pytest.mark.parametrize("handler", ["raises", "sends"])
def test_a_signal_handler_may_run_anywhere_in_the_wait(service, monkeypatch, handler):
    monkeypatch.setattr(lone_sender, "CHECK_MS", 200)
    deliveries = []

    def begin():
        service.producer.flush(WAIT_TIMEOUT_S)
        service.warm_up()
        deliveries.append(service.send())

    def handle():
        if handler == "raises":
            raise KeyboardInterrupt
        service.send().result(WAIT_TIMEOUT_S)

    def wait():
        deliveries[-1].result()

    assert interrupt_everywhere(wait, handle, begin=begin) > 10
    offsets = [delivery.result().offset for delivery in deliveries]
    assert all(first < second for first, second in itertools.pairwise(offsets))
    service.check()
