"""With keys, the traffic listed in docs/reference/security.md does not exhaust a broker.

Each test has a broker process of its own, whose peak memory is checked at the end.
"""

import contextlib
import socket
import struct

import pytest
import zmq
from zmq.utils.monitor import recv_monitor_message

from ringlog.broker.config.endpoint import parse_endpoint
from ringlog.client import Admin, BatchProducer, Credentials
from ringlog.tools.bench.process_usage import peak_rss_bytes
from ringlog.tools.cli.security.keys import create_keys
from ringlog.tools.launch.local_cluster import LocalCluster
from ringlog.tools.launch.ports import free_port
from tests.fixtures.raw_sockets import GREETING, READY, is_closed_by_peer
from tests.fixtures.waiting import until

MIB = 1 << 20
ALLOWED_GROWTH_BYTES = 150 * MIB
MAX_CONNECTIONS = 60
CURVE_GREETING = GREETING.replace(b"NULL\0", b"CURVE")
TINY_FRAMES = b"\x01\x00" * (MIB // 2)
"""Empty frames that each announce another. ZeroMQ would need 32 MiB to hold them."""


def command(body):
    return b"\x04" + bytes([len(body)]) + body


OPENINGS = {
    "no key": GREETING + command(READY),
    "no key, taken routing id": GREETING + command(READY + b"\x08Identity\0\0\0\x04same"),
    "ZMTP 1.0": b"\x01\x00",
    "ZMTP 2.0": b"\xff" + bytes(8) + b"\x7f\x01\x05\x00\x00",
    "CURVE without a handshake": CURVE_GREETING,
    "CURVE with a large handshake": CURVE_GREETING + struct.pack(">BQ", 6, 9 * MIB),
    "large Kafka request": struct.pack(">i", 9 * MIB),
}


@pytest.fixture(scope="module")
def key_files(tmp_path_factory):
    return create_keys(tmp_path_factory.mktemp("keys"))


@pytest.fixture
def broker(tmp_path, zookeeper, key_files):
    """A broker whose peak memory must stay low, and which must still serve a client afterwards."""
    settings = {"BROKER_KEY": key_files[0], "MAX_CONNECTIONS": MAX_CONNECTIONS}
    environment = {f"RINGLOG_{name}": str(value) for name, value in settings.items()}
    with LocalCluster(
        tmp_path, zookeeper.hosts, brokers=1, settings=environment, kafka_port=free_port()
    ) as cluster:
        (running,) = cluster.brokers
        with Admin(running.address, credentials=key_files[1]) as admin:
            admin.create_topic("orders")
        with BatchProducer(running.address, credentials=key_files[1]) as producer:
            assert producer.send("orders", b"before").result(60).offset == 0
            before_bytes = peak_rss_bytes(running.pid)
            yield running
            assert producer.send("orders", b"after").result(60).offset == 1
        assert peak_rss_bytes(running.pid) - before_bytes < ALLOWED_GROWTH_BYTES


def addresses_of(broker):
    place = broker.place
    listeners = place.address, place.peer_address, place.kafka_address
    return [parse_endpoint(address, listener=False) for address in listeners]


def send(endpoint, data):
    """Return a new connection that has sent as much of `data` as the broker takes."""
    link = socket.create_connection(endpoint, 60)
    link.settimeout(1)  # a send can stay blocked after the other side has closed
    with contextlib.suppress(ConnectionError, TimeoutError):
        link.sendall(data)
    link.settimeout(60)
    return link


def test_endless_frames_and_unfinished_handshakes_are_cut_off_on_every_port(broker):
    for endpoint in addresses_of(broker):
        for opening in OPENINGS.values():
            with contextlib.ExitStack() as stack:
                data = opening + TINY_FRAMES * 8
                links = [stack.enter_context(send(endpoint, data)) for _ in range(25)]
                assert all(map(is_closed_by_peer, links))


def test_unknown_keys_with_a_taken_routing_id_leave_nothing_behind(broker, key_files):
    owner = Credentials.load(key_files[0])
    stranger = Credentials.generate("eve", owner.broker_keys)
    data = bytes(8 * MIB)

    def connect(endpoint, credentials):
        link = context.socket(zmq.DEALER)
        options = [(zmq.LINGER, 0), (zmq.ROUTING_ID, b"same"), (zmq.RECONNECT_IVL, -1)]
        for option, value in (*options, *credentials.client_options(owner.broker_keys[0])):
            link.setsockopt(option, value)
        events = zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED
        monitor = link.get_monitor_socket(events)
        link.connect(f"tcp://{endpoint}")
        stack.callback(link.close)
        stack.callback(monitor.close)
        stack.callback(link.disable_monitor)
        return link, monitor

    def outcome(monitor):
        assert monitor.poll(60_000)
        return recv_monitor_message(monitor)["event"]

    with zmq.Context() as context, contextlib.ExitStack() as stack:
        for endpoint in addresses_of(broker)[:2]:
            assert outcome(connect(endpoint, owner)[1]) == zmq.EVENT_HANDSHAKE_SUCCEEDED
            for _ in range(50):
                link, monitor = connect(endpoint, stranger)
                with contextlib.suppress(zmq.Again):
                    link.send(data, zmq.NOBLOCK, copy=False)
                assert outcome(monitor) == zmq.EVENT_DISCONNECTED


def test_idle_connections_do_not_lock_out_a_client_with_a_key(broker, key_files):
    with contextlib.ExitStack() as stack:
        for endpoint in addresses_of(broker):
            for _ in range(200):
                stack.enter_context(socket.create_connection(endpoint, 60))
        with Admin(broker.address, credentials=key_files[1]) as admin:
            assert admin.list_topics() == ["orders"]
    until(lambda: "its slot was needed" in broker.log(), broker.log)
