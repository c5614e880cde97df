"""A broker survives floods on its client port, and keeps serving well-behaved clients."""

import contextlib
import os
import re
import signal
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from ringlog.client import Admin, BatchProducer
from ringlog.client.producer.config import MAX_IN_FLIGHT
from tests.fixtures.processes import CliBroker
from tests.fixtures.raw_sockets import PING, RESET, zmtp, zmtp_connection
from tests.fixtures.waiting import until

MIB = 1 << 20
SMALL = b"\x00\x01x"
PAUSE_S = 2


def send_one(broker: CliBroker) -> None:
    with BatchProducer(broker.address) as producer:
        producer.send("t", b"x").result(60)


def memory_bytes(broker: CliBroker) -> int:
    pages = int(Path(f"/proc/{broker.pid}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE")


@contextlib.contextmanager
def serving(folder: Path, partitions: int = 1, **settings: str) -> Iterator[CliBroker]:
    with CliBroker(folder, **settings) as broker:
        with Admin(broker.address) as admin:
            admin.create_topic("t", partitions)
        yield broker


def test_connection_reset_after_burst_and_ping_does_not_crash_broker(tmp_path: Path) -> None:
    # libzmq 4.3.5 aborts on this sequence if its receive queue is full.
    tick = threading.Event()
    with serving(tmp_path) as broker:
        for number in range(50):
            with zmtp_connection(broker.address) as raw_socket:
                raw_socket.sendall(SMALL * 500 + PING + SMALL * 5)
                # libzmq must read the data before the reset, but the reactor must not have consumed
                # it yet. That is a race, so try a range of delays.
                tick.wait(number / 20_000)
                raw_socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
        send_one(broker)


def flood(broker: CliBroker, text: bytes, flooders: int) -> None:
    """Send `text` repeatedly until the broker closes the connection."""
    with contextlib.suppress(ConnectionError), zmtp_connection(broker.address) as raw_socket:
        raw_socket.settimeout(0.2)
        sent_bytes = 0
        # A send that is blocked when the peer closes may block forever, so check the log too.
        while closed_for_flooding(broker) < flooders:
            with contextlib.suppress(TimeoutError):
                while True:
                    sent_bytes += raw_socket.send(text[sent_bytes % len(text) :])


def flooders_of(broker: CliBroker, text: bytes, count: int) -> list[threading.Thread]:
    threads = [
        threading.Thread(target=flood, args=(broker, text, count), daemon=True)
        for _ in range(count)
    ]
    for thread in threads:
        thread.start()
    return threads


def closed_for_flooding(broker: CliBroker) -> int:
    """Return the number of connections that the broker logged as closed for flooding."""
    return len(
        re.findall("closed a connection with a backlog of [0-9]+ unread bytes", broker.log())
    )


def test_sender_of_endless_message_is_disconnected_and_others_are_served(tmp_path: Path) -> None:
    with serving(tmp_path) as broker:
        for thread in flooders_of(broker, zmtp(bytes(MIB), more=True), 4):
            while thread.is_alive():
                send_one(broker)
                thread.join(0.05)
        until(lambda: closed_for_flooding(broker) == 4)
        assert "raise max_session_bytes" in broker.log()
        assert memory_bytes(broker) < 1 << 30


def test_flood_of_small_messages_is_disconnected_and_others_are_served(
    tmp_path: Path,
) -> None:
    with serving(tmp_path, RINGLOG_MAX_SESSION_BYTES=str(12 * MIB)) as broker:
        for thread in flooders_of(broker, SMALL * 20_000, 2):
            while thread.is_alive():
                send_one(broker)
                thread.join(0.05)
        until(lambda: closed_for_flooding(broker) == 2)


@pytest.mark.parametrize("is_endless", [True, False])
def test_flood_beside_idle_connections_is_disconnected(tmp_path, is_endless):
    # The reactor sees nothing of an endless message, so only ZeroMQ's CPU time reveals it.
    text = zmtp(bytes(MIB), more=True) if is_endless else SMALL * 20_000
    settings = {
        "RINGLOG_MAX_SESSION_BYTES": str(12 * MIB),
        "RINGLOG_HEARTBEAT_INTERVAL_MS": "60000",
    }
    with serving(tmp_path, **settings) as broker, contextlib.ExitStack() as idle:
        for _ in range(300):  # more than one check examines
            idle.enter_context(zmtp_connection(broker.address))
        flood(broker, text, 1)
        until(lambda: closed_for_flooding(broker) == 1)
        peak = re.search(r"VmHWM:\s+(\d+) kB", Path(f"/proc/{broker.pid}/status").read_text())
        assert int(peak[1]) << 10 < 1 << 30
        send_one(broker)


def test_producer_with_full_buffer_in_flight_survives_broker_pause(tmp_path: Path) -> None:
    partitions = 4
    value = os.urandom(MIB - 1000)  # each record fills a batch
    with (
        serving(tmp_path, partitions) as broker,
        BatchProducer(broker.address, linger_ms=0, delivery_timeout_ms=60_000) as producer,
    ):
        os.kill(broker.pid, signal.SIGSTOP)
        stopped = threading.Timer(PAUSE_S, os.kill, (broker.pid, signal.SIGCONT))
        stopped.start()
        # After 64 records, all of buffer_memory is in flight and `send` blocks.
        sent = [
            producer.send("t", value, partition=number % partitions)
            for number in range(2 * partitions * MAX_IN_FLIGHT)
        ]
        for delivery in sent:
            delivery.result(60)
        stopped.join()
        assert closed_for_flooding(broker) == 0
