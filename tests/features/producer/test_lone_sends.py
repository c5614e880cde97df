"""A thread that waits for each record sends it itself, with the same guarantees as always."""

import contextlib
import itertools
import os
import threading

import pytest

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.client.errors import BatchTooLarge, ClientForked, DeadlineExceeded, DeliveryUnknown
from ringlog.client.network.connections import direct_connection
from ringlog.client.producer.sending import lone_sender
from ringlog.storage.types import Quota
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.cutting_proxy import TO_CLIENT, CuttingProxy
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until
from tests.unit.client.interruptions import interrupt_everywhere


class Service:
    """A producer behind a proxy, with the records that the topic must hold in the end."""

    def __init__(self, broker, proxy, producer, direct, key):
        self.broker, self.proxy, self.producer, self.direct = broker, proxy, producer, direct
        self.key = key
        self.values = []

    def send(self, value=None, **options):
        self.values.append(value or b"%d" % len(self.values))
        return self.producer.send("t", self.values[-1], **options)

    def store(self, value=None, timeout=WAIT_TIMEOUT_S, **options):
        self.values.append(value or b"%d" % len(self.values))
        return self.producer.send_and_wait("t", self.values[-1], timeout=timeout, **options)

    def warm_up(self):
        """Send until a record has taken the short path."""
        before = len(self.direct)
        until(lambda: self.store() and len(self.direct) > before)

    def directly(self, attempt):
        """Repeat `attempt` until it has used the short path, which the I/O thread can prevent."""

        def is_direct():
            self.warm_up()
            before = len(self.direct)
            attempt()
            return len(self.direct) > before

        until(is_direct)

    def stored(self):
        self.producer.send("t", b"end").result()
        address, found = self.broker.address, []
        with Consumer(
            "t", bootstrap_servers=address, credentials=self.key, auto_offset_reset="earliest"
        ) as consumer:
            until(lambda: found.extend(consumer.poll(1)) or (found and found[-1].value == b"end"))
        return found[:-1]

    def check(self):
        assert [record.value for record in self.stored()] == self.values
        until(lambda: self.producer.metrics().buffer_used_bytes == 0)


plain_only = pytest.mark.parametrize("service", ["plain"], indirect=True)


@pytest.fixture(params=["plain", "keys"])
def service(request, tmp_path, monkeypatch):
    """Has just taken the short path, and keeps to it however slow the machine is."""
    monkeypatch.setattr(lone_sender, "TIMEOUT_MS", 20_000)
    monkeypatch.setattr(direct_connection, "PAUSE_MS", 0)
    direct, send = [], direct_connection.DirectConnection.request

    def spy(connection, *arguments):
        direct.append(connection)
        return send(connection, *arguments)

    monkeypatch.setattr(direct_connection.DirectConnection, "request", spy)
    with (SecuredBroker if request.param == "keys" else InProcessBroker)(tmp_path) as broker:
        key = getattr(broker, "admin_key", None)
        with Admin(broker.address, credentials=key) as admin:
            admin.create_topic("t", config={"max.message.bytes": "8192"})
        with (
            CuttingProxy(broker.address) as proxy,
            BatchProducer(proxy.address, credentials=key) as producer,
        ):
            made = Service(broker, proxy, producer, direct, key)
            made.warm_up()
            yield made


def test_records_keep_their_content_order_and_metadata(service, monkeypatch):
    # An I/O thread that sleeps on cannot be first at the batch.
    with monkeypatch.context() as patch:
        patch.setattr(service.producer._client, "_wake", lambda: None)
        results = [service.store(), service.send().result()]
        results.append(service.send(key=b"k", headers={"h": b"v"}, timestamp_ms=1 << 40).result())
    service.producer._client._wake()
    assert len(service.direct) > 2
    assert service.producer.metrics().records_sent == len(service.values)
    records = service.stored()
    assert [record.value for record in records] == service.values
    assert all(records[one.offset].timestamp == one.timestamp for one in results)
    last = records[results[-1].offset]
    assert (last.key, list(last.headers), last.timestamp) == (b"k", [("h", b"v")], 1 << 40)


@plain_only
def test_a_record_that_nobody_waits_for_is_sent_and_calls_back_on_the_io_thread(service):
    threads = []
    service.proxy.pause()
    service.send().add_done_callback(lambda _: threads.append(threading.current_thread().name))
    service.proxy.restore()
    assert until(lambda: threads)[0].startswith("ringlog-client")
    service.check()


def test_a_short_timeout_is_kept(service):
    service.proxy.pause()
    with pytest.raises(DeliveryUnknown):
        service.store(timeout=0.05)
    with pytest.raises(DeadlineExceeded):
        service.send().result(0.01)
    service.proxy.restore()
    service.check()


@pytest.mark.parametrize("loss", ["lose_reply", "lose_request"])
def test_a_lost_message_is_repeated_and_stored_once(service, loss):
    def attempt():
        lost = getattr(service.proxy, loss)(lambda chunk: len(chunk) > 1000)
        assert service.store(bytes(1000)).offset == len(service.values) - 1
        assert lost.is_set()

    service.directly(attempt)
    service.check()


@plain_only
def test_a_damaged_response_is_not_believed(service):
    flipped = service.proxy.flip(b"\x91", TO_CLIENT)
    assert service.store().offset == len(service.values) - 1
    assert flipped.is_set()
    service.check()


def test_a_connection_that_closed_during_a_pause_is_replaced(service):
    service.proxy.cut()
    until(lambda: service.store() and service.direct[-1] is not service.direct[0])
    service.check()


@pytest.mark.long
def test_the_connection_outlasts_the_brokers_limit_on_silence(service):
    threading.Event().wait(28)
    service.store()
    assert service.direct == [service.direct[0]] * 2


def test_a_refusal_is_not_an_unknown_outcome(service):
    def attempt():
        with pytest.raises(BatchTooLarge):
            service.producer.send_and_wait("t", bytes(9000), timeout=WAIT_TIMEOUT_S)

    service.directly(attempt)
    service.warm_up()
    service.check()


@plain_only
def test_a_record_sent_during_the_request_gets_the_next_sequence_number(service, monkeypatch):
    request = direct_connection.DirectConnection.request

    def request_and_send(connection, *arguments):
        response = yield from request(connection, *arguments)
        service.send().result(WAIT_TIMEOUT_S)
        return response

    with monkeypatch.context() as patch:
        patch.setattr(direct_connection.DirectConnection, "request", request_and_send)
        service.warm_up()
    service.check()


def test_another_thread_can_send_while_one_waits(service):
    def other():
        for _ in range(20):
            service.producer.send("t", b"other").result(WAIT_TIMEOUT_S)

    thread = threading.Thread(target=other)
    thread.start()
    while thread.is_alive():
        service.store()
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


def test_the_connection_is_closed_when_it_is_unused(service):
    assert service.proxy.connections == 2
    service.direct[-1].expires_ms = 0
    service.send()
    until(lambda: service.proxy.connections == 1)


def test_the_connection_makes_room_for_another_client(service):
    reactor = service.broker.server._reactor
    until(lambda: len(reactor.connections) == 2)
    reactor.limit_connections(2)
    with Admin(service.broker.address, credentials=service.key) as admin:
        for _ in range(20):
            assert "t" in admin.list_topics()
            service.store()
    reactor.limit_connections(10)
    service.check()


@pytest.mark.parametrize("service", ["keys"], indirect=True)
def test_the_connection_makes_room_under_a_quota_that_is_set_later(service):
    key = service.broker.add_user("shop", topic="t")
    with BatchProducer(service.broker.address, credentials=key) as service.producer:
        service.warm_up()
        with service.broker.admin() as admin:
            admin.alter_user("shop", quota=Quota(connections=2))
        with Admin(service.broker.address, credentials=key) as other:
            for _ in range(20):
                assert "t" in other.list_topics()
                service.store()
        service.check()


def test_a_signal_handler_can_close_the_producer_during_the_request(service, monkeypatch):
    connection = service.direct[-1]
    receive = connection._receive
    monkeypatch.setattr(connection, "_receive", lambda ms: service.producer.close() or receive(ms))
    assert service.store().offset == len(service.values) - 1
    until(lambda: not service.proxy.connections and not service.producer._client.has_thread)


@pytest.mark.parametrize("handler", ["raises", "sends"])
def test_a_signal_handler_may_run_anywhere(service, handler):
    numbers = itertools.count()
    acknowledged = {}

    def begin():
        service.producer.flush(WAIT_TIMEOUT_S)
        service.warm_up()

    def handle():
        if handler == "raises":
            raise KeyboardInterrupt
        service.store()

    def send():
        value = b"interrupted %d" % next(numbers)
        acknowledged[value] = service.producer.send_and_wait("t", value, timeout=WAIT_TIMEOUT_S)

    assert interrupt_everywhere(send, handle, begin=begin) > 100
    values = [record.value for record in service.stored()]
    assert len(values) == len(set(values))
    assert all(values[stored.offset] == value for value, stored in acknowledged.items())
    assert [value for value in values if value.isdigit()] == service.values
    until(lambda: service.producer.metrics().buffer_used_bytes == 0)
