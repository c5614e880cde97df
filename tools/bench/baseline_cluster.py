"""The raw loop of several processes: what this machine can do with the same records on a majority.

Owns the yardstick of `ringlog bench cluster`: leader and followers over loopback TCP, each with
CRC, write and fdatasync; the client is `raw_loop`'s. Imports the record codec; at most 80 lines.

Invariants:
    RC1  A batch is acknowledged only after an fdatasync that covers it on a majority.
    RC2  Batches that wait together share one write and one fdatasync, in each process.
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
    """Store what comes from `up`, until it is killed; lead whoever connects to `downs`."""
    router: Socket = zmq.Context.instance().socket(zmq.ROUTER)
    router.connect(up)
    followers: list[Socket] = [zmq.Context.instance().socket(zmq.DEALER) for _ in downs]
    for follower, address in zip(followers, downs, strict=True):
        follower.bind(address)
    file = os.open(path, os.O_CREAT | os.O_WRONLY | os.O_APPEND, 0o600)
    waiting: list[tuple[int, bytes]] = []  # end offset, exclusive, and who is told
    flushed = [0] * (1 + len(followers))  # end offset of each process, its own first
    end = 0
    while True:
        ready = zmq.select([router, *followers], [], [])[0]
        for place, follower in enumerate(followers, 1):
            while follower in ready and follower.poll(0):
                flushed[place] = int.from_bytes(follower.recv(), "big")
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
    """Start a process for each replica; yield a loopback TCP socket to the leader."""
    dealer: Socket
    with zmq.Context.instance().socket(zmq.DEALER) as dealer:
        dealer.setsockopt(zmq.RCVTIMEO, 60_000)  # a process that died must not hang the run
        dealer.setsockopt(zmq.SNDTIMEO, 60_000)
        dealer.setsockopt(zmq.LINGER, 0)
        up, *downs = (f"{HOST}:{dealer.bind_to_random_port(HOST)}" for _ in range(replicas))
        for address in downs:
            dealer.unbind(address)  # the leader takes it
        places = [(up, downs, f"{folder}/raw-leader.log")]
        places += [(each, [], f"{folder}/raw-{place}.log") for place, each in enumerate(downs)]
        with serving(serve, *places):
            yield dealer
