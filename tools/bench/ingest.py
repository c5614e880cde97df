"""`ringlog bench ingest`: compare a broker with a minimal log writer on pre-encoded batches.

The client only sends one encoded batch repeatedly, with 16 requests in flight, so the result
reflects the server's cost. With `flush`, both servers flush before they acknowledge. Otherwise both
leave flushing to the kernel.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec
import zmq

from ringlog import __version__
from ringlog.client import Admin
from ringlog.client.network.connection import HANDSHAKE_ID, Connection
from ringlog.client.protocol.framing import decode_body, decode_response, encode_request
from ringlog.client.protocol.messages import (
    APIS,
    ApiKey,
    ProducePartition,
    ProduceRequest,
    ProduceResponse,
)
from ringlog.storage.records.codec import encode_batch
from ringlog.tools.bench import baseline_write
from ringlog.tools.bench.cluster_processes import running_broker
from ringlog.tools.bench.comparison import Comparison, Side, compare
from ringlog.tools.bench.produce import TOPIC
from ringlog.tools.bench.workdir import working_directory

TIMEOUT_MS = 60_000
ACKS_ALL = -1

_results = msgspec.msgpack.Decoder(ProduceResponse)


def measure(
    folder: Path | None, *, batches: int, batch_bytes: int, value_bytes: int, runs: int, flush: bool
) -> Comparison:
    """Measure the broker and the baseline alternately, with batches of about `batch_bytes`."""
    values = [b"x" * value_bytes] * max(1, batch_bytes // (value_bytes + 8))
    batch = encode_batch(values, timestamps=time.time_ns() // 1_000_000)
    records = batches * len(values)
    with (
        working_directory(folder, 2 * (runs + 1) * batches * len(batch)) as workdir,
        running_broker(workdir) as address,
        baseline_write.running(workdir, flush=flush) as socket,
    ):
        with Admin(address) as admin:
            admin.create_topic(TOPIC, config={} if flush else {"flush.policy": "os"})
            uuid = admin.describe_topic(TOPIC).topic_uuid
        with connected(address) as feeder:
            body = ProduceRequest(ACKS_ALL, TIMEOUT_MS, [ProducePartition(TOPIC, uuid, 0)])
            return compare(
                f"one partition, ready batches of {len(batch):,} bytes, "
                + ("flushed before they are acknowledged" if flush else "not flushed"),
                [
                    Side("broker", lambda: records / send_all(feeder, body, batch, batches)),
                    Side(
                        "raw loop", lambda: records / baseline_write.produce(socket, batch, batches)
                    ),
                ],
                runs=runs,
                records=records,
                value_bytes=value_bytes,
            )


def send_all(
    socket: baseline_write.Socket, body: ProduceRequest, batch: bytes, batches: int
) -> float:
    """Send `batch` `batches` times and return the seconds until all are acknowledged."""
    version = APIS[ApiKey.PRODUCE].max_version
    start = time.perf_counter()
    for number in range(batches):
        if number >= baseline_write.IN_FLIGHT:
            _check_response(socket)
        header = encode_request(ApiKey.PRODUCE, version, HANDSHAKE_ID + 1 + number, body)
        socket.send_multipart((header, batch), copy=False)
    for _ in range(min(batches, baseline_write.IN_FLIGHT)):
        _check_response(socket)
    return time.perf_counter() - start


def _check_response(socket: baseline_write.Socket) -> None:
    response = decode_response(socket.recv())
    assert response.error is None, response.error
    (result,) = decode_body(response.body, _results).results
    assert result.error is None, result.error


@contextmanager
def connected(address: str) -> Iterator[baseline_write.Socket]:
    """Connect to a broker, perform the protocol handshake, and yield the socket."""
    socket: baseline_write.Socket = zmq.Context.instance().socket(zmq.DEALER)
    try:
        socket.setsockopt(zmq.RCVTIMEO, TIMEOUT_MS)
        socket.setsockopt(zmq.SNDTIMEO, TIMEOUT_MS)
        socket.connect(f"tcp://{address}")
        socket.send(Connection(address).handshake_request("ringlog-bench", __version__))
        assert decode_response(socket.recv()).error is None, "the broker rejected the handshake"
        yield socket
    finally:
        socket.close(0)
