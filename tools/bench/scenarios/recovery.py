"""`ringlog bench recovery`: measure how a restart after `kill -9` grows with the stored batches.

Batches of one record are the most expensive to scan. Each size gets a new broker, which is killed
right after its last acknowledgement, so that no earlier restart or idle time has helped it.
"""

import logging
import time
from pathlib import Path

import msgspec

from ringlog.client import Admin
from ringlog.client.network.connections.connection import HANDSHAKE_ID
from ringlog.client.protocol.framing import decode_body, decode_response, encode_request
from ringlog.client.protocol.messages import (
    ACKS_ALL,
    APIS,
    ApiKey,
    ProducePartition,
    ProduceRequest,
    ProduceResponse,
)
from ringlog.storage.records.codec import encode_batch
from ringlog.tools.bench.cluster_processes import broker_of, watched_broker
from ringlog.tools.bench.outcome import Grid
from ringlog.tools.bench.peers.driver import invalid
from ringlog.tools.bench.process_usage import usage_of
from ringlog.tools.bench.scenarios import ingest
from ringlog.tools.bench.scenarios.produce import TOPIC
from ringlog.tools.bench.workdir import working_directory

PARTITIONS = 10
"""With several partitions, the larger size still lies in active segments."""
BATCHES_PER_REQUEST = 200
VALUE_BYTES = 100
START_TIMEOUT_S = 600

_log = logging.getLogger(__name__)
_results = msgspec.msgpack.Decoder(ProduceResponse)


def measure(folder: Path | None, *, batches: int, program: Path | None) -> dict[str, Grid]:
    """Measure with `batches` batches, and with ten times as many."""
    rows = {f"{n:,} batches": _recover(folder, n, program) for n in (batches, 10 * batches)}
    first_s = next(iter(rows.values()))["seconds"]
    for row in rows.values():
        row["ratio"] = row["seconds"] / first_s
    columns = {"seconds": "Start, s", "cpu_s": "CPU time, s", "ratio": "This / first row"}
    return {"recovery": Grid("Recovery after kill -9", columns, rows)}


def _recover(folder: Path | None, batches: int, program: Path | None) -> dict[str, float]:
    with working_directory(folder, batches * VALUE_BYTES) as workdir:
        broker = broker_of(program, workdir, {})
        try:
            broker.start()
            with watched_broker(broker):
                _fill(broker.address, batches)
            broker.kill()
            began_s = time.monotonic()
            broker.start(START_TIMEOUT_S)
            with Admin(broker.address) as admin:
                stored = sum(row.high_watermark for row in admin.describe_topic(TOPIC).partitions)
                seconds = time.monotonic() - began_s
            if stored != batches:
                raise invalid(f"the broker recovered {stored:,} records instead of {batches:,}")
            return {"seconds": seconds, "cpu_s": usage_of(broker.pid).cpu_s}
        finally:
            broker.kill()


def _fill(address: str, batches: int) -> None:
    _log.info("writing %s batches", f"{batches:,}")
    with Admin(address) as admin:
        admin.create_topic(TOPIC, PARTITIONS)
    version = APIS[ApiKey.PRODUCE].min_version
    with ingest.connected(address) as socket:
        for number, first in enumerate(range(0, batches, BATCHES_PER_REQUEST)):
            count = min(BATCHES_PER_REQUEST, batches - first)
            batch = encode_batch([bytes(VALUE_BYTES)], timestamps=time.time_ns() // 1_000_000)
            target = ProducePartition(TOPIC, b"", number % PARTITIONS)
            body = ProduceRequest(ACKS_ALL, ingest.TIMEOUT_MS, [target] * count)
            header = encode_request(ApiKey.PRODUCE, version, HANDSHAKE_ID + 1 + number, body)
            socket.send_multipart([header, *[batch] * count])
            response = decode_response(socket.recv())
            if response.error is not None:
                raise invalid(f"the broker refused a request: {response.error}")
            for result in decode_body(response.body, _results).results:
                if result.error is not None:
                    raise invalid(f"the broker refused a batch: {result.error}")
