"""`ringlog bench requests`: measure how many single-record produce requests a broker handles.

Each producer is a connection with its own producer id and one request in flight. One loop serves
all connections, so the result reflects the broker's cost and not that of many client threads.
"""

import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import msgspec
import zmq

from ringlog.client import Admin
from ringlog.client.network.connections.connection import HANDSHAKE_ID
from ringlog.client.protocol.framing import decode_body, decode_response, encode_request
from ringlog.client.protocol.messages import (
    APIS,
    ApiKey,
    InitProducerIdRequest,
    InitProducerIdResponse,
    ProducePartition,
    ProduceRequest,
)
from ringlog.storage.records.codec import encode_batch
from ringlog.tools.bench.baseline_write import Socket
from ringlog.tools.bench.cluster_processes import broker_of, running_process
from ringlog.tools.bench.comparison import Comparison, Side, compare
from ringlog.tools.bench.peers import records as samples
from ringlog.tools.bench.peers.driver import PARTITIONS, invalid
from ringlog.tools.bench.scenarios import ingest
from ringlog.tools.bench.scenarios.produce import TOPIC
from ringlog.tools.bench.workdir import working_directory
from ringlog.tools.launch.broker_process import BrokerProcess

_identities = msgspec.msgpack.Decoder(InitProducerIdResponse)


class _Producer:
    """An idempotent producer that writes to one partition."""

    def __init__(self, socket: Socket, target: ProducePartition) -> None:
        self.socket = socket
        self._body = ProduceRequest(ingest.ACKS_ALL, ingest.TIMEOUT_MS, [target])
        self._sequence = 0
        key = ApiKey.INIT_PRODUCER_ID
        socket.send(
            encode_request(key, APIS[key].min_version, HANDSHAKE_ID + 1, InitProducerIdRequest())
        )
        self._identity = decode_body(decode_response(socket.recv()).body, _identities)

    def send(self, row: samples.Row) -> None:
        value, key, headers = row
        batch = encode_batch(
            [value],
            keys=[key],
            headers=[[(name, text.encode()) for name, text in (headers or {}).items()]],
            timestamps=time.time_ns() // 1_000_000,
            producer_id=self._identity.producer_id,
            producer_epoch=self._identity.producer_epoch,
            base_sequence=self._sequence,
        )
        version, number = APIS[ApiKey.PRODUCE].min_version, HANDSHAKE_ID + 2 + self._sequence
        self.socket.send_multipart(
            (encode_request(ApiKey.PRODUCE, version, number, self._body), batch)
        )
        self._sequence += 1


def measure(
    folder: Path | None, *, records: int, producers: int, runs: int, against: Path | None
) -> Comparison:
    """Measure this broker, in alternation with that of the `ringlog` program `against`, if any."""
    rows = samples.real(records)
    value_bytes = samples.total_value_bytes(rows)
    with ExitStack() as stack:
        workdir = stack.enter_context(working_directory(folder, (runs + 1) * value_bytes))
        brokers = {"ringlog": BrokerProcess(workdir)}
        if against is not None:
            brokers[str(against)] = broker_of(against, workdir, {})
        sides = []
        for name, broker in brokers.items():
            stack.enter_context(running_process(broker))
            with Admin(broker.address) as admin:
                admin.create_topic(TOPIC, PARTITIONS)
                uuid = admin.describe_topic(TOPIC).topic_uuid
            senders = [
                _Producer(
                    stack.enter_context(ingest.connected(broker.address)),
                    ProducePartition(TOPIC, uuid, number % PARTITIONS),
                )
                for number in range(producers)
            ]
            sides.append(Side(name, partial(_send_all, senders, rows)))
        return compare(
            f"one per request, from {producers} producers to {PARTITIONS} partitions, flushed",
            sides,
            runs=runs,
            records=records,
            value_bytes=round(value_bytes / records),
        )


def _send_all(producers: list[_Producer], rows: list[samples.Row]) -> float:
    """Send each row as soon as a producer is idle. Return requests per second."""
    poller, by_socket = zmq.Poller(), {producer.socket: producer for producer in producers}
    for socket in by_socket:
        poller.register(socket, zmq.POLLIN)
    unsent, answered, began_s = iter(rows), 0, time.perf_counter()
    for producer, first in zip(producers, unsent, strict=False):
        producer.send(first)
    while answered < len(rows):
        if not (ready := poller.poll(ingest.TIMEOUT_MS)):
            raise invalid("the broker stopped answering")
        for socket, _ in ready:
            ingest.check_response(socket)
            if (row := next(unsent, None)) is not None:
                by_socket[socket].send(row)
        answered += len(ready)
    return len(rows) / (time.perf_counter() - began_s)
