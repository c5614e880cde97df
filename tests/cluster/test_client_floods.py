"""Floods at the clients' port of a real broker: it lives, and who keeps to the limits is served."""

import contextlib
import os
import re
import signal
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

from ringlog.client import Admin, BatchProducer
from ringlog.client.producer.config import MAX_IN_FLIGHT
from tests.fixtures.processes import CliBroker
from tests.fixtures.raw_sockets import PING, RESET, shaken_hands, zmtp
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


def test_a_reset_behind_a_full_queue_and_a_ping_does_not_end_the_process(tmp_path: Path) -> None:
    # libzmq 4.3.5 aborts then, if its receive queue was full.
    tick = threading.Event()
    with serving(tmp_path) as broker:
        for number in range(50):
            with shaken_hands(broker.address) as stranger:
                stranger.sendall(SMALL * 500 + PING + SMALL * 5)
                # It has to be read before the reset, and not yet by the reactor: luck, so often.
                tick.wait(number / 20_000)
                stranger.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
        send_one(broker)


def flood(broker: CliBroker, text: bytes, flooders: int) -> None:
    """Send again and again, until the other side has had enough of it."""
    with contextlib.suppress(ConnectionError), shaken_hands(broker.address) as stranger:
        stranger.settimeout(0.2)
        sent_bytes = 0
        # A sender that finds no room when the other side closes may wait for room for ever.
        while ended(broker) < flooders:
            with contextlib.suppress(TimeoutError):
                while True:
                    sent_bytes += stranger.send(text[sent_bytes % len(text) :])


def flooders_of(broker: CliBroker, text: bytes, count: int) -> list[threading.Thread]:
    threads = [
        threading.Thread(target=flood, args=(broker, text, count), daemon=True)
        for _ in range(count)
    ]
    for thread in threads:
        thread.start()
    return threads


def ended(broker: CliBroker) -> int:
    """Connections of which too much waited, as far as the log says."""
    return len(re.findall("closed a connection: [0-9]+ bytes .* wait to be read", broker.log()))


def test_who_sends_a_message_without_end_is_cut_and_another_goes_on(tmp_path: Path) -> None:
    with serving(tmp_path) as broker:
        for thread in flooders_of(broker, zmtp(bytes(MIB), more=True), 4):
            while thread.is_alive():
                send_one(broker)
                thread.join(0.05)
        until(lambda: ended(broker) == 4)
        assert "raise max_session_bytes" in broker.log()
        assert memory_bytes(broker) < 1 << 30


def test_who_sends_more_small_messages_than_are_read_is_cut_and_another_goes_on(
    tmp_path: Path,
) -> None:
    with serving(tmp_path, RINGLOG_MAX_SESSION_BYTES=str(12 * MIB)) as broker:
        for thread in flooders_of(broker, SMALL * 20_000, 2):
            while thread.is_alive():
                send_one(broker)
                thread.join(0.05)
        until(lambda: ended(broker) == 2)


def test_a_producer_with_much_under_way_outlives_a_broker_that_was_stopped(tmp_path: Path) -> None:
    partitions = 4
    value = os.urandom(MIB - 1000)  # a batch each
    with (
        serving(tmp_path, partitions) as broker,
        BatchProducer(broker.address, linger_ms=0, delivery_timeout_ms=60_000) as producer,
    ):
        os.kill(broker.pid, signal.SIGSTOP)
        stopped = threading.Timer(PAUSE_S, os.kill, (broker.pid, signal.SIGCONT))
        stopped.start()
        # buffer_memory is all under way: `send` waits for room behind 64 of them.
        sent = [
            producer.send("t", value, partition=number % partitions)
            for number in range(2 * partitions * MAX_IN_FLIGHT)
        ]
        for delivery in sent:
            delivery.result(60)
        stopped.join()
        assert ended(broker) == 0
