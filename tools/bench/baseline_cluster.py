"""Minimal replicated log (a "raw loop") that is the baseline of `ringlog bench cluster`.

A leader and its followers run as separate processes on loopback TCP. Each checks the CRC of its
pending batches and stores them with one write and one fdatasync. A batch is acknowledged once a
majority has flushed it. The client is `baseline_write.produce`.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import zmq

from ringlog.storage.records.batch import assign, check_batch
from ringlog.storage.types import LeaderEpoch, Offset
from ringlog.tools.bench.baseline_process import serving

HOST = "tcp://127.0.0.1"
Socket = zmq.Socket[bytes]


def serve(up: str, downs: list[str], path: str) -> None:
    """Store batches from address `up` and replicate them to the followers at `downs`, forever."""
    router: Socket = zmq.Context.instance().socket(zmq.ROUTER)
    router.connect(up)
    followers: list[Socket] = [zmq.Context.instance().socket(zmq.DEALER) for _ in downs]
    for follower, address in zip(followers, downs, strict=True):
        follower.bind(address)
    file = os.open(path, os.O_CREAT | os.O_WRONLY | os.O_APPEND, 0o600)
    waiting: list[tuple[int, bytes]] = []  # (exclusive end offset, identity of the sender)
    flushed = [0] * (1 + len(followers))  # flushed end offsets, this process first
    end = 0
    while True:
        ready = zmq.select([router, *followers], [], [])[0]
        for index, follower in enumerate(followers, 1):
            while follower in ready and follower.poll(0):
                flushed[index] = int.from_bytes(follower.recv(), "big")
        parts: list[bytes | memoryview] = []
        while router in ready and len(parts) < 2 * 16 and router.poll(0):
            identity, frame = router.recv_multipart(copy=False)
            for follower in followers:
                follower.send(frame, copy=False)
            header = check_batch(frame.buffer, max_bytes=1 << 26)
            parts += (assign(Offset(end), LeaderEpoch(1), len(frame)), frame.buffer[16:])
            end += header.record_count
            waiting.append((end, identity.bytes))
        if parts:
            os.writev(file, parts)
            os.fdatasync(file)
            flushed[0] = end
        while waiting and waiting[0][0] <= sorted(flushed)[len(followers) // 2]:
            offset, peer = waiting.pop(0)
            router.send_multipart((peer, offset.to_bytes(8, "big")))


@contextmanager
def running(folder: Path, *, replicas: int) -> Iterator[Socket]:
    """Start one process per replica, and yield a socket connected to the leader."""
    dealer: Socket
    with zmq.Context.instance().socket(zmq.DEALER) as dealer:
        dealer.setsockopt(zmq.RCVTIMEO, 60_000)  # do not hang if a server process dies
        dealer.setsockopt(zmq.SNDTIMEO, 60_000)
        dealer.setsockopt(zmq.LINGER, 0)
        up, *downs = (f"{HOST}:{dealer.bind_to_random_port(HOST)}" for _ in range(replicas))
        for address in downs:
            dealer.unbind(address)  # free the port for the leader to bind
        arguments = [(up, downs, f"{folder}/raw-leader.log")]
        arguments += [(each, [], f"{folder}/raw-{index}.log") for index, each in enumerate(downs)]
        with serving(serve, *arguments):
            yield dealer
