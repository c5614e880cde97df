"""The raw loop: what this machine can do with the same records and nothing else.

Owns the yardstick of `ringlog bench`: encode, ROUTER/DEALER, CRC, write and fdatasync before
each ack. Imports the record codec, at most 80 lines. The ratio to it prices what it leaves out.

Invariants:
    RL1  A batch is acknowledged only after the fdatasync that covers it.
    RL2  Batches that wait together share one write and one fdatasync, as in the broker.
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
    """Answer batches from `address`, until it is killed; write them to `path`."""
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
    """Start the server in a process of its own; yield a loopback TCP socket to it."""
    dealer: Socket
    with zmq.Context.instance().socket(zmq.DEALER) as dealer:
        dealer.setsockopt(zmq.RCVTIMEO, 60_000)  # a server that died must not hang the run
        dealer.setsockopt(zmq.SNDTIMEO, 60_000)
        dealer.setsockopt(zmq.LINGER, 0)
        address = f"tcp://127.0.0.1:{dealer.bind_to_random_port('tcp://127.0.0.1')}"
        with serving(serve, (address, f"{folder}/raw.log", flush)):
            yield dealer


def produce(dealer: Socket, values: list[bytes] | bytes, batches: int) -> float:
    """Send `values`, or a ready batch, so many times over, each acknowledged; return seconds."""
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
