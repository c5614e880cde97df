"""Those that a broker's listeners meet: processes, strangers, and what to wait for."""

import contextlib
import socket
import struct
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import zmq

from ringlog.broker.config.endpoint import Endpoint
from ringlog.broker.peers.messages import Hello, encode
from tests.cluster.mesh_node import CLUSTER_ID

ROOT = Path(__file__).resolve().parents[2]


def until(condition: Callable[[], bool]) -> None:
    """Wait for something that other threads or processes bring about."""
    tick = threading.Event()
    for _ in range(12_000):
        if condition():
            return
        tick.wait(0.005)
    raise AssertionError("it did not come about within 60 s")


@contextlib.contextmanager
def process(broker_id: int, directory: Path) -> Iterator["subprocess.Popen[bytes]"]:
    """A mesh node in a process of its own."""
    command = [sys.executable, "-m", "tests.cluster.mesh_node", str(broker_id), str(directory)]
    child = subprocess.Popen(command, cwd=ROOT)
    try:
        until((directory / str(broker_id)).exists)
        yield child
    finally:
        child.kill()
        child.wait(20)


@contextlib.contextmanager
def dealer(endpoint: Endpoint, **options: int) -> Iterator["zmq.Socket[bytes]"]:
    context = zmq.Context()
    made: zmq.Socket[bytes] = context.socket(zmq.DEALER)
    made.setsockopt(zmq.LINGER, 0)
    for name, value in options.items():
        made.setsockopt(getattr(zmq, name), value)
    made.connect(f"tcp://{endpoint}")
    try:
        yield made
    finally:
        context.destroy(linger=0)


def is_hung_up(stranger: socket.socket) -> bool:
    """Read until the other side ends it."""
    with contextlib.suppress(ConnectionResetError):
        while stranger.recv(4096):
            pass
    return True


def hello(broker_id: int, cluster_id: str = CLUSTER_ID) -> bytes:
    return encode(Hello(cluster_id, broker_id, "stranger", "stranger"))


GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x00" + b"NULL".ljust(20, b"\0") + bytes(32)
READY = b"\x05READY\x0bSocket-Type" + struct.pack(">I", 6) + b"DEALER"

PING = b"\x04\x07\x04PING\0\0"
RESET = struct.pack("ii", 1, 0)
"""SO_LINGER of a socket that says so when it is closed, and sends nothing more."""


def zmtp(frame: bytes, *, more: bool) -> bytes:
    """A frame of ZMTP 3.0."""
    return struct.pack(">BQ", 2 + more, len(frame)) + frame


@contextlib.contextmanager
def shaken_hands(endpoint: str) -> Iterator[socket.socket]:
    """A connection that ZeroMQ takes messages from, by hand."""
    host, _, port = endpoint.rpartition(":")
    with socket.create_connection((host, int(port)), timeout=20) as stranger:
        stranger.sendall(GREETING + b"\x04" + bytes([len(READY)]) + READY)
        # Its own READY is the last to come: before that, a message is a breach.
        received = b""
        while b"Identity" not in received:
            received += stranger.recv(4096)
        yield stranger
