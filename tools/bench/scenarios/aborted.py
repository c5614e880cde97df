"""Measure what a partition's aborted transactions cost in each fetch, and in the broker's memory.

Many connections each send one record and abort it, with raw requests so that the client is cheap.
"""

import logging
import random
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from itertools import count
from pathlib import Path

import msgspec
import zmq

from ringlog.client import Admin
from ringlog.client.network.connections.connection import HANDSHAKE_ID
from ringlog.client.network.io_thread import Client
from ringlog.client.network.requests import AT_CONTROLLER, AtLeader
from ringlog.client.protocol import messages as m
from ringlog.client.protocol import transactions as tx
from ringlog.client.protocol.framing import decode_body, decode_response, encode_request
from ringlog.client.protocol.groups import (
    GROUPS_TOPIC,
    PrepareGroupRequest,
    PrepareGroupResponse,
    coordinator_partition,
)
from ringlog.client.runtime.config import ClientConfig
from ringlog.storage.records.batch import (
    HEADER_SIZE,
    TRANSACTIONAL_FLAG,
    iter_batches,
    pack_header,
    read_header,
)
from ringlog.storage.records.codec import encode_batch
from ringlog.tools.bench.baseline_write import Socket
from ringlog.tools.bench.cluster_processes import running_process
from ringlog.tools.bench.outcome import Grid
from ringlog.tools.bench.peers.driver import invalid
from ringlog.tools.bench.peers.records import Row
from ringlog.tools.bench.process_usage import usage_of
from ringlog.tools.bench.scenarios.ingest import ACKS_ALL, TIMEOUT_MS, check_response, connected
from ringlog.tools.bench.workdir import working_directory
from ringlog.tools.launch.broker_process import BrokerProcess

TOPIC = "bench"
PRODUCERS = 128
FETCHES = 1_000
FETCH_BYTES = 16 << 10
_COLUMNS = {"fetch_us": "Broker CPU for a fetch, µs", "rss_mib": "Broker memory, MiB"}

_log = logging.getLogger(__name__)
_ended = msgspec.msgpack.Decoder(tx.EndTransactionResponse)


def measure(folder: Path | None, *, rows: list[Row], aborted: int) -> Grid:
    """Measure after a tenth of the transactions, and after all of them."""
    with ExitStack() as stack:
        workdir = stack.enter_context(working_directory(folder, 1_000 * aborted))
        broker = stack.enter_context(running_process(BrokerProcess(workdir)))
        with Admin(broker.address) as admin:
            admin.create_topic(TOPIC)
        client = stack.enter_context(closing(Client(ClientConfig((broker.address,)))))
        request = PrepareGroupRequest("bench", [], "", TIMEOUT_MS)
        client.call(AT_CONTROLLER, request, timeout_ms=TIMEOUT_MS).expect(PrepareGroupResponse)
        producers = {}
        for number in range(min(PRODUCERS, aborted // 10)):
            socket = stack.enter_context(connected(broker.address))
            producers[socket] = _aborting(
                client, socket, f"bench-{number}", rows[number % len(rows)]
            )
        figures, done = {}, 0
        for total in (aborted // 10, aborted):
            _log.info("aborting %d transactions", total - done)
            _run(producers, total - done)
            fetch_us, done = _fetch_us(client, broker.pid, 2 * total), total
            rss_mib = usage_of(broker.pid).rss_bytes / 2**20
            figures[f"{total:,}"] = {"fetch_us": fetch_us, "rss_mib": rss_mib}
    return Grid("Aborted transactions", _COLUMNS, figures)


def _aborting(client: Client, socket: Socket, name: str, row: Row) -> Iterator[bool]:
    """Yield False after sending a request, and True after each transaction has ended."""
    init = tx.InitTransactionsRequest(name, tx.MAX_TIMEOUT_MS, b"bench")
    route = AtLeader(GROUPS_TOPIC, coordinator_partition(name))
    first = client.call(route, init, timeout_ms=TIMEOUT_MS).expect(tx.InitTransactionsResponse)
    producer_id, epoch = first.producer_id, first.producer_epoch
    batch = encode_batch([row[0]], keys=[row[1]], timestamps=time.time_ns() // 1_000_000)
    header = msgspec.structs.replace(
        read_header(batch), attributes=TRANSACTIONAL_FLAG, base_sequence=0
    )
    produce = m.ProduceRequest(ACKS_ALL, TIMEOUT_MS, [m.ProducePartition(TOPIC, b"", 0)])
    numbers, records = count(HANDSHAKE_ID + 1), batch[HEADER_SIZE:]

    def send(key: m.ApiKey, body: m.Message, *frames: bytes) -> None:
        request = encode_request(key, m.APIS[key].min_version, next(numbers), body)
        socket.send_multipart((request, *frames))

    while True:
        header = msgspec.structs.replace(header, producer_id=producer_id, producer_epoch=epoch)
        send(m.ApiKey.PRODUCE, produce, pack_header(header, records) + records)
        yield False
        check_response(socket)
        send(
            m.ApiKey.END_TRANSACTION,
            tx.EndTransactionRequest(name, producer_id, epoch, commit=False),
        )
        yield False
        if (response := decode_response(socket.recv())).error is not None:
            raise invalid(f"an abort failed: {response.error.cause}")
        ended = decode_body(response.body, _ended)
        producer_id, epoch = ended.producer_id, ended.producer_epoch
        yield True


def _run(producers: dict[Socket, Iterator[bool]], transactions: int) -> None:
    poller, unbegun, ended = zmq.Poller(), transactions - len(producers), 0
    for socket, steps in producers.items():
        poller.register(socket, zmq.POLLIN)
        next(steps)
    while ended < transactions:
        if not (ready := poller.poll(TIMEOUT_MS)):
            raise invalid("the broker stopped answering")
        for socket, _ in ready:
            if next(producers[socket]):
                ended += 1
                if unbegun:
                    unbegun -= 1
                    next(producers[socket])


def _fetch_us(client: Client, pid: int, end: int) -> float:
    """Return the broker's CPU time for a fetch at a random offset below `end`."""
    rng, before_s = random.Random(0), usage_of(pid).cpu_s  # noqa: S311 not for cryptography
    for _ in range(FETCHES):
        where = m.FetchPartition(TOPIC, b"", 0, rng.randrange(end), FETCH_BYTES)
        request = m.FetchRequest(TIMEOUT_MS // 2, 1, FETCH_BYTES, [where], reads_gaps=True)
        response = client.call(AtLeader(TOPIC, 0), request, timeout_ms=TIMEOUT_MS)
        response.expect(m.FetchResponse)
        if not response.frames or any(h.record_count for _, h in iter_batches(response.frames[0])):
            raise invalid("a fetch failed or returned an aborted record")
    return (usage_of(pid).cpu_s - before_s) * 1e6 / FETCHES
