"""Minimal log writer (a "raw loop") that is the baseline of the produce benchmarks.

The client encodes batches and sends them over a ZeroMQ DEALER socket. The server checks their CRC,
writes them and calls fdatasync before it acknowledges them. As in the broker, pending batches share
one write and one fdatasync. Comparing ringlog with this program shows the cost of everything else
that ringlog does.
"""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import zmq

from ringlog.storage.records.batch import assign, check_batch
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.types import LeaderEpoch, Offset
from ringlog.tools.bench.baseline_process import serving

Socket = zmq.Socket[bytes]
IN_FLIGHT = 16


def serve(address: str, path: str, flush: bool) -> None:  # noqa: FBT001  # a process target
    """Append the batches received from `address` to `path` and acknowledge them, forever."""
    router: Socket = zmq.Context.instance().socket(zmq.ROUTER)
    router.connect(address)
    offset, file = 0, os.open(path, os.O_CREAT | os.O_WRONLY | os.O_APPEND, 0o600)
    while True:
        group = [router.recv_multipart(copy=False)]
        while len(group) < IN_FLIGHT and router.poll(0):
            group.append(router.recv_multipart(copy=False))
        parts: list[bytes | memoryview] = []
        for message in group:
            payload = message[1].buffer
            header = check_batch(payload, max_bytes=1 << 26)
            parts += (assign(Offset(offset), LeaderEpoch(1), len(payload)), payload[16:])
            offset += header.record_count
        os.writev(file, parts)
        if flush:
            os.fdatasync(file)
        for message in group:
            router.send_multipart((message[0], offset.to_bytes(8, "big")))


@contextmanager
def running(folder: Path, *, flush: bool = True) -> Iterator[Socket]:
    """Start the server process, and yield a socket connected to it."""
    dealer: Socket
    with zmq.Context.instance().socket(zmq.DEALER) as dealer:
        dealer.setsockopt(zmq.RCVTIMEO, 60_000)  # do not hang if the server process dies
        dealer.setsockopt(zmq.SNDTIMEO, 60_000)
        dealer.setsockopt(zmq.LINGER, 0)
        address = f"tcp://127.0.0.1:{dealer.bind_to_random_port('tcp://127.0.0.1')}"
        with serving(serve, (address, f"{folder}/raw.log", flush)):
            yield dealer


def produce(dealer: Socket, values: list[bytes] | bytes, batches: int) -> float:
    """Send `batches` batches and return the seconds until all are acknowledged.

    `values` is either a list of values to encode for each batch, or an already encoded batch.
    """
    waiting, start = 0, time.perf_counter()
    for _ in range(batches):
        if waiting == IN_FLIGHT:
            dealer.recv()
            waiting -= 1
        now = time.time_ns() // 1_000_000
        batch = values if isinstance(values, bytes) else encode_batch(values, timestamps=now)
        dealer.send(batch, copy=False)
        waiting += 1
    for _ in range(waiting):
        dealer.recv()
    return time.perf_counter() - start
