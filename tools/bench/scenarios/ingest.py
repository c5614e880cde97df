"""`ringlog bench ingest`: compare a broker with a minimal log writer on pre-encoded batches.

The client only sends one encoded batch repeatedly, with 16 requests in flight, so the result
reflects the server's cost. With `flush`, both servers flush before they acknowledge. Otherwise both
leave flushing to the kernel.

`ringlog bench metrics` uses the same client to compare a broker that is being scraped with one that
has no metrics listener. Metrics cost time per request, so small batches are their worst case.
"""

import http.client
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path

import msgspec
import zmq

from ringlog import __version__
from ringlog.client import Admin
from ringlog.client.network.connections.connection import HANDSHAKE_ID, Connection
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
from ringlog.tools.bench.scenarios.produce import TOPIC, cap_batch_records
from ringlog.tools.bench.workdir import working_directory
from ringlog.tools.launch.ports import HOST, free_port

TIMEOUT_MS = 60_000
ACKS_ALL = -1
SCRAPE_INTERVAL_S = 1.0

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


def measure_metrics(
    folder: Path | None, *, batches: int, batch_records: int, value_bytes: int, runs: int
) -> Comparison:
    """Measure a broker with metrics and one without alternately. Both flush."""
    values = [b"x" * value_bytes] * cap_batch_records(batch_records, value_bytes)
    batch = encode_batch(values, timestamps=time.time_ns() // 1_000_000)
    records, listener = batches * len(values), f"{HOST}:{free_port()}"
    with ExitStack() as stack:
        written_bytes = 2 * (runs + 1) * batches * len(batch)
        workdir = stack.enter_context(working_directory(folder, written_bytes))

        def start(name: str, *options: str) -> Callable[[], float]:
            address = stack.enter_context(running_broker(workdir / name, options))
            with Admin(address) as admin:
                admin.create_topic(TOPIC)
            feeder = stack.enter_context(connected(address))
            body = ProduceRequest(ACKS_ALL, TIMEOUT_MS, [ProducePartition(TOPIC, b"", 0)])
            return lambda: records / send_all(feeder, body, batch, batches)

        scraped = partial(_while_scraping, listener, start("on", "--metrics-listen", listener))
        return compare(
            f"one partition, ready batches of {len(values):,}, flushed, one scrape per second",
            [Side("with metrics", scraped), Side("without", start("off"))],
            runs=runs,
            records=records,
            value_bytes=value_bytes,
        )


def _while_scraping(listener: str, run: Callable[[], float]) -> float:
    """Return the result of `run`. Scrape when it starts, and then at every interval."""
    finished = threading.Event()

    def scrape() -> None:
        while True:
            with closing(http.client.HTTPConnection(listener, timeout=TIMEOUT_MS / 1000)) as link:
                link.request("GET", "/metrics")
                page = link.getresponse().read()
            assert b"ringlog_records_in_total" in page, page
            if finished.wait(SCRAPE_INTERVAL_S):
                return

    with ThreadPoolExecutor(1) as pool:
        scraping = pool.submit(scrape)
        try:
            return run()
        finally:
            finished.set()
            scraping.result()


def send_all(
    socket: baseline_write.Socket, body: ProduceRequest, batch: bytes, batches: int
) -> float:
    """Send `batch` `batches` times and return the seconds until all are acknowledged."""
    version = APIS[ApiKey.PRODUCE].max_version
    start = time.perf_counter()
    for number in range(batches):
        if number >= baseline_write.IN_FLIGHT:
            check_response(socket)
        header = encode_request(ApiKey.PRODUCE, version, HANDSHAKE_ID + 1 + number, body)
        socket.send_multipart((header, batch), copy=False)
    for _ in range(min(batches, baseline_write.IN_FLIGHT)):
        check_response(socket)
    return time.perf_counter() - start


def check_response(socket: baseline_write.Socket) -> None:
    """Receive the response to a produce request of one batch, and check that it succeeded."""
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
