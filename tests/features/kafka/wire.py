"""A broker with a Kafka listener, and a bare connection for what Kafka clients hide."""

import contextlib
import itertools
import socket
import ssl
import struct
import time

import msgspec

from ringlog.broker.config.endpoint import parse_endpoint
from ringlog.broker.kafka import codec
from ringlog.broker.kafka.messages import core
from ringlog.broker.kafka.schema import NO_UUID
from ringlog.client import Admin
from ringlog.storage.records.batch import HEADER_SIZE, pack_header, read_header
from ringlog.storage.records.codec import encode_batch
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.waiting import WAIT_TIMEOUT_S

FETCH_BY_NAME = 12
FETCH_BY_ID = 13


class KafkaBroker(InProcessBroker):
    """An in-process broker that also listens for Kafka clients."""

    def __init__(self, folder, **settings):
        super().__init__(folder, **({"kafka_listen": "127.0.0.1:0"} | settings))

    @property
    def kafka(self):
        """The address for `bootstrap.servers`."""
        return str(self.server.kafka_endpoint)

    def create_topic(self, name, partitions=1, **options):
        with Admin(self.address) as admin:
            admin.create_topic(name, partitions=partitions, **options)

    def wire(self):
        return contextlib.closing(Wire(self.kafka, self.config.kafka_tls_certificate))


def frame(request, version, correlation_id=0):
    """Return a request with its size prefix and header."""
    header = struct.pack(">hhih4s", request.api.key, version, correlation_id, 4, b"test")
    body = header + b"\0" * request.api.is_flexible(version) + codec.encode(request, version)
    return struct.pack(">i", len(body)) + body


class Wire:
    """A connection that sends and receives single Kafka messages."""

    def __init__(self, address, trusted=None):
        """With `trusted`, the path of a certificate, the connection uses TLS."""
        self.socket = socket.create_connection(parse_endpoint(address, listener=False))
        self.socket.settimeout(WAIT_TIMEOUT_S)
        if trusted:
            context = ssl.create_default_context(cafile=trusted)
            self.socket = context.wrap_socket(self.socket, server_hostname="127.0.0.1")
        self._stream = self.socket.makefile("rb")
        self._numbers = itertools.count(1)

    def close(self):
        self._stream.close()
        self.socket.close()

    def send(self, request, version):
        """Send a request and return its correlation id."""
        self.socket.sendall(frame(request, version, number := next(self._numbers)))
        return number

    def receive(self, kind, version):
        """Return the correlation id and the body of the next response."""
        size, number = struct.unpack(">ii", self._stream.read(8))
        has_tags = kind.api.is_flexible(version) and kind is not core.ApiVersionsResponse
        return number, codec.decode(kind, version, self._stream.read(size - 4)[has_tags:])

    def ask(self, request, kind, version=None):
        """Send a request, by default in its newest version, and return the response.

        The default for a fetch is the newest version that names topics by name.
        """
        if version is None:
            is_fetch = isinstance(request, core.FetchRequest)
            version = FETCH_BY_NAME if is_fetch else request.api.max_version
        sent = self.send(request, version)
        number, response = self.receive(kind, version)
        assert number == sent
        return response

    def produce(self, data, version=9, **options):
        """Produce one batch and return its result."""
        response = self.ask(produce_request(data, **options), core.ProduceResponse, version)
        return response.responses[0].partition_responses[0]

    def fetch(self, **options):
        """Fetch from one partition and return its result."""
        return self.ask(fetch_request(**options), core.FetchResponse).responses[0].partitions[0]

    def exchange(self, key, version, body):
        """Send the bytes of a request without tagged fields, and return those of its response."""
        data = struct.pack(">hhih", key, version, 0, -1) + body
        self.socket.sendall(struct.pack(">i", len(data)) + data)
        size, _ = struct.unpack(">ii", self._stream.read(8))
        return self._stream.read(size - 4)

    def topic_id(self, name):
        """Return a topic's id, which is zero if the topic does not exist."""
        request = core.MetadataRequest([core.MetadataRequestTopic(name=name)], False)
        return self.ask(request, core.MetadataResponse).topics[0].topic_id

    def is_closed_by_broker(self):
        """Wait for the next byte, and return True if the connection ends instead."""
        try:
            return self._stream.read(1) == b""
        except ConnectionResetError, ssl.SSLError:
            return True


def batch(value=b"x", **fields):
    """Return a batch with one record. `fields` replace those of its header."""
    data = encode_batch([value], timestamps=int(time.time() * 1000))
    records = bytes(data[HEADER_SIZE:])
    return pack_header(msgspec.structs.replace(read_header(data), **fields), records) + records


def produce_request(data, *, topic="t", partition=0, acks=-1):
    rows = [core.TopicProduceData(topic, [core.PartitionProduceData(partition, data)])]
    return core.ProduceRequest(None, acks, 10_000, rows)


def fetch_request(*, topic="t", topic_id=NO_UUID, offset=0, wait_ms=0, epoch=-1):
    row = core.FetchPartition(0, epoch, offset, partition_max_bytes=1 << 24)
    return core.FetchRequest(-1, wait_ms, 1, topics=[core.FetchTopic(topic, topic_id, [row])])
