"""A transactional producer and a group member that send single requests, in any order."""

import os
import time

from msgspec.structs import replace

from ringlog.broker.kafka.messages import core
from ringlog.broker.kafka.messages import transactions as txn
from ringlog.client.errors import BrokerError
from ringlog.client.network.requests import API_OF
from ringlog.client.protocol import groups as g
from ringlog.client.protocol import messages as m
from ringlog.client.protocol import transactions as tx
from ringlog.storage.records.batch import (
    HEADER_SIZE,
    TRANSACTIONAL_FLAG,
    iter_batches,
    pack_header,
    read_header,
)
from ringlog.storage.records.codec import encode_batch
from tests.features.kafka.members import await_coordinator
from tests.fixtures.waiting import until
from tests.fixtures.wire_client import records_in


def call(client, request, retry=True):
    """Return the response. With `retry`, repeat the request after a retriable error."""
    key, found = API_OF[type(request)], []

    def attempt():
        try:
            found.append(client.call(key, request, m.APIS[key].response)[0])
        except BrokerError as error:
            if not (retry and error.retriable):
                raise
        return found

    return until(attempt)[0]


def transactional_batch(values, producer, sequence=0, keys=None, headers=None):
    plain = encode_batch(
        values, keys=keys, headers=headers,
        timestamps=int(time.time() * 1000), base_sequence=sequence,
        producer_id=producer[0], producer_epoch=producer[1],
    )  # fmt: skip
    header, records = read_header(plain), plain[HEADER_SIZE:]
    return pack_header(replace(header, attributes=TRANSACTIONAL_FLAG), records) + records


class RawProducer:
    def __init__(self, client, name="id", timeout_ms=600_000):
        self.client, self.name, self.sequences = client, name, {}
        call(client, g.PrepareGroupRequest(name, [], "", 30_000))
        given = call(client, tx.InitTransactionsRequest(name, timeout_ms, os.urandom(16)))
        self.producer = given.producer_id, given.producer_epoch

    def send(self, value, key=b"k", topic="t"):
        batch = transactional_batch([value], self.producer, self.sequences.get(topic, 0), [key])
        offset = self.client.produce(topic, batch)
        self.sequences[topic] = self.sequences.get(topic, 0) + 1
        return offset

    def end(self, commit):
        """Return whether the transaction has committed, once its markers are written."""
        ended = call(self.client, tx.EndTransactionRequest(self.name, *self.producer, commit))
        self.producer, self.sequences = (ended.producer_id, ended.producer_epoch), {}
        until(lambda: self.describe().state not in tx.UNFINISHED)
        return ended.committed

    def run(self, *values, commit=True, **where):
        for value in values:
            self.send(value, **where)
        assert self.end(commit) == commit

    def describe(self):
        request = tx.ListTransactionsRequest(g.coordinator_partition(self.name), False, self.name)
        return call(self.client, request).transactions[0]


def read(client, topic="t", uncommitted=False, offset=0):
    """Return the end offset and the batches that a client that knows gaps is sent."""
    data = b""
    while True:
        target = m.FetchPartition(topic, b"", 0, offset, 1 << 20)
        request = m.FetchRequest(0, 1, 1 << 20, [target], True, uncommitted=uncommitted)
        response, frames = client.call(m.ApiKey.FETCH, request, m.FetchResponse)
        (result,) = response.results
        assert result.error is None, result.error
        if not frames:
            return result.high_watermark, data
        data += frames[0]
        offset = max(header.next_offset for _, header in iter_batches(frames[0]))


def values(client, topic="t", **options):
    return [record.value for record in records_in(read(client, topic, **options)[1])]


class WireProducer:
    """A producer that speaks Kafka's protocol."""

    def __init__(self, wire, timeout_ms=600_000, name="id"):
        self.name = name
        self.wire, self.timeout_ms, self.producer = wire, timeout_ms, (-1, -1)
        await_coordinator(wire)
        until(lambda: self.init() == 0)

    def init(self):
        request = core.InitProducerIdRequest(self.name, self.timeout_ms, *self.producer)
        response = self.wire.ask(request, core.InitProducerIdResponse)
        if not response.error_code:
            self.producer = response.producer_id, response.producer_epoch
        return response.error_code

    def add(self, *topics, partition=0):
        rows = [txn.AddPartitionsToTxnTopic(name, [partition]) for name in topics]
        request = txn.AddPartitionsToTxnRequest(self.name, *self.producer, rows)
        found = self.wire.ask(request, txn.AddPartitionsToTxnResponse).results_by_topic_v3_and_below
        return [one.results_by_partition[0].partition_error_code for one in found]

    def send(self):
        return self.wire.produce(transactional_batch([b"x"], self.producer)).error_code

    def send_offset(self, offset, *member):
        self.wire.ask(
            txn.AddOffsetsToTxnRequest(self.name, *self.producer, "g"), txn.AddOffsetsToTxnResponse
        )
        rows = [
            txn.TxnOffsetCommitRequestTopic("t", [txn.TxnOffsetCommitRequestPartition(0, offset)])
        ]
        request = txn.TxnOffsetCommitRequest(self.name, "g", *self.producer, *member, topics=rows)
        return (
            self.wire.ask(request, txn.TxnOffsetCommitResponse).topics[0].partitions[0].error_code
        )

    def end(self, commit, version=None):
        request = txn.EndTxnRequest(self.name, *self.producer, commit)
        return self.wire.ask(request, txn.EndTxnResponse, version).error_code

    def describe(self, name="id"):
        request = txn.DescribeTransactionsRequest([name])
        return self.wire.ask(request, txn.DescribeTransactionsResponse).transaction_states[0]


class RawMember:
    """A member of the group `g` that reads the only partition of the topic `in`."""

    def __init__(self, client, mode="ordered"):
        self.client, self.id, self.epoch = client, os.urandom(16).hex(), 0
        self.uuid, self.settings = client.describe_topic("in").topic_uuid, g.GroupSettings(mode)
        self.grants = []
        self.beat()

    def beat(self):
        """Send a heartbeat, and return the partitions that the member has."""
        request = g.GroupHeartbeatRequest("g", self.id, self.epoch, "", 60, ["in"], self.settings)
        response = call(self.client, request)
        self.epoch = response.member_epoch
        self.grants = self.grants if response.assignment is None else response.assignment
        self.health = response.health, response.why
        return self.grants

    def start(self):
        until(self.beat)
        first = [g.CommitPartition("in", self.uuid, 0, 0)]
        call(self.client, g.CommitOffsetsRequest("g", self.id, self.epoch, first, True))
        if self.settings.group_mode == "shared":
            until(self.acquire)
        return self

    def acquire(self):
        response = call(self.client, g.AcquireRequest("g", self.id, self.epoch, 10, 0))
        return [(one.start, one.end) for one in response.ranges]

    def hold(self, producer, start, end, attempt=1):
        rows = [tx.HeldRecords(self.uuid, 0, [(start, end, attempt)])]
        call(self.client, tx.HoldAcksRequest("g", self.id, self.epoch, *producer.producer, rows))

    def nack(self, offset):
        """Return the error, if any."""
        row = g.SettlePartition(self.uuid, 0, [], [g.Failure(offset, offset + 1, 0, 0, "", 1)], 0)
        return call(self.client, g.SettleRequest("g", self.id, self.epoch, [row])).results[0].error

    def leave(self):
        call(self.client, g.GroupHeartbeatRequest("g", self.id, g.LEAVING, "", 0))


def committed(client):
    return call(client, g.FetchCommittedRequest("g")).partitions[0].offset
