"""The raw loop of readers: the same files, read, checked and decoded, and nothing else.

Owns the yardstick of `ringlog bench consume` and `replay`: whole batches out of segment files,
in this process or from another over loopback TCP. Imports the record codec; at most 80 lines.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import zmq

from ringlog.storage.records.batch import check_batch, iter_batches
from ringlog.storage.records.codec import Record, decode_records
from ringlog.tools.bench.baseline_process import serving

CHUNK_BYTES = 1 << 20
Socket = zmq.Socket[bytes]
AHEAD = 16
"""Most chunks on their way."""


def chunks(files: list[Path]) -> Iterator[bytes]:
    """Whole batches of `files`, about a mebibyte at a time."""
    for path in files:
        file, position = os.open(path, os.O_RDONLY), 0
        while data := os.pread(file, CHUNK_BYTES, position):
            size = sum(header.size_bytes for _, header in iter_batches(data))
            position += size
            yield data[:size]
        os.close(file)


def decoded(data: bytes) -> Iterator[list[Record]]:
    """The records of each batch of a chunk, its CRC checked."""
    for position, _ in iter_batches(data):
        header = check_batch(data, position, max_bytes=1 << 26)
        yield decode_records(data, position, header)


def read(files: list[Path]) -> int:
    """Read and decode `files` here; gives how many records there were."""
    return sum(len(records) for data in chunks(files) for records in decoded(data))


def serve(address: str, files: list[Path]) -> None:
    """Send all chunks, then an empty one, for each frame that comes, until it is killed."""
    socket: Socket = zmq.Context.instance().socket(zmq.DEALER)
    socket.setsockopt(zmq.SNDHWM, AHEAD)
    socket.connect(address)
    while True:
        socket.recv()
        for data in chunks(files):
            socket.send(data, copy=False)
        socket.send(b"")


@contextmanager
def running(files: list[Path]) -> Iterator[Socket]:
    """Start the server in a process of its own; yield a loopback TCP socket to it."""
    dealer: Socket
    with zmq.Context.instance().socket(zmq.DEALER) as dealer:
        dealer.setsockopt(zmq.RCVTIMEO, 60_000)  # a server that died must not hang the run
        dealer.setsockopt(zmq.SNDTIMEO, 60_000)
        dealer.setsockopt(zmq.RCVHWM, AHEAD)
        dealer.setsockopt(zmq.LINGER, 0)
        address = f"tcp://127.0.0.1:{dealer.bind_to_random_port('tcp://127.0.0.1')}"
        with serving(serve, (address, files)):
            yield dealer


def fetch(dealer: Socket) -> int:
    """Have the files sent, and decode them; gives how many records there were."""
    dealer.send(b"all")
    count = 0
    while data := dealer.recv():
        count += sum(map(len, decoded(data)))
    return count
