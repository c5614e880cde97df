"""Minimal log reader (a "raw loop") that is the baseline of `bench consume` and `bench replay`.

It reads whole batches from segment files, checks their CRC and decodes them. The files are read
either in this process or by a server process over loopback TCP.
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
QUEUED_CHUNKS = 16
"""Maximum number of chunks queued on each socket."""


def chunks(files: list[Path]) -> Iterator[bytes]:
    """Yield the contents of `files` in chunks of whole batches, about 1 MiB each."""
    for path in files:
        file, position = os.open(path, os.O_RDONLY), 0
        while data := os.pread(file, CHUNK_BYTES, position):
            size = sum(header.size_bytes for _, header in iter_batches(data))
            position += size
            yield data[:size]
        os.close(file)


def decoded(data: bytes) -> Iterator[list[Record]]:
    """Check the CRC of each batch in a chunk, and yield its records."""
    for position, _ in iter_batches(data):
        header = check_batch(data, position, max_bytes=1 << 26)
        yield decode_records(data, position, header)


def read(files: list[Path]) -> int:
    """Read and decode `files` in this process. Return the number of records."""
    return sum(len(records) for data in chunks(files) for records in decoded(data))


def serve(address: str, files: list[Path]) -> None:
    """Answer each request with all chunks of `files` and then an empty frame, forever."""
    socket: Socket = zmq.Context.instance().socket(zmq.DEALER)
    socket.setsockopt(zmq.SNDHWM, QUEUED_CHUNKS)
    socket.connect(address)
    while True:
        socket.recv()
        for data in chunks(files):
            socket.send(data, copy=False)
        socket.send(b"")


@contextmanager
def running(files: list[Path]) -> Iterator[Socket]:
    """Start the server process, and yield a socket connected to it."""
    dealer: Socket
    with zmq.Context.instance().socket(zmq.DEALER) as dealer:
        dealer.setsockopt(zmq.RCVTIMEO, 60_000)  # do not hang if the server process dies
        dealer.setsockopt(zmq.SNDTIMEO, 60_000)
        dealer.setsockopt(zmq.RCVHWM, QUEUED_CHUNKS)
        dealer.setsockopt(zmq.LINGER, 0)
        address = f"tcp://127.0.0.1:{dealer.bind_to_random_port('tcp://127.0.0.1')}"
        with serving(serve, (address, files)):
            yield dealer


def fetch(dealer: Socket) -> int:
    """Request the files from the server and decode them. Return the number of records."""
    dealer.send(b"all")
    count = 0
    while data := dealer.recv():
        count += sum(map(len, decoded(data)))
    return count
