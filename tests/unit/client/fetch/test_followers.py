"""A fetcher with a rack takes records from a follower, and every decision from the leader."""

import random

import pytest

from ringlog.client import errors
from ringlog.client.consumer.config import MIB, ConsumerConfig
from ringlog.client.fetch.followers import HELD_BACK_MS, MAX_AVOIDED_MS
from ringlog.client.network.requests import Response
from ringlog.client.network.routing.metadata import MetadataCache
from ringlog.client.protocol import messages as m
from ringlog.client.runtime.config import ClientConfig
from ringlog.storage.types import TopicPartition

LEADER, FOLLOWER = 1, 2


class Reader:
    """Is at offset 10 of one partition."""

    def __init__(self, client_rack="b", **settings):
        config = ConsumerConfig(client_rack=client_rack, **settings)
        self.fetcher = config.fetcher(ClientConfig(("a:1",)), random.Random(0))
        self.state = self.fetcher.add(TopicPartition("t", 0), b"")
        self.fetcher.seek(self.state, 10)
        brokers = [m.BrokerEndpoint(LEADER, "a:1", "a"), m.BrokerEndpoint(FOLLOWER, "b:1", "b")]
        topic = m.TopicMetadata("t", b"u" * 16, [m.PartitionMetadata(0, LEADER, 1, [1, 2])])
        self.metadata = MetadataCache()
        self.metadata.apply(m.MetadataResponse("cluster", 1, brokers, [topic]))
        self.now_ms = 0

    def asks(self, after_ms=0):
        """Return the broker that gets a request, or None."""
        self.now_ms += after_ms
        if requests := self.fetcher.build_requests(self.now_ms, self.metadata):
            (self.request,) = requests
            return self.request.broker_id
        return None

    def answer(self, end=10, start=0, **fields):
        session_id = self.request.body.session_id
        rows = [] if session_id else [m.FetchResult(end, start, -1, **fields)]
        response = Response(m.FetchResponse(rows, session_id))
        self.fetcher.on_response(self.request, response, self.now_ms)


@pytest.mark.parametrize(
    "kind", ["NotLeader", "OffsetOutOfRange", "LogDiverged", "PartitionDamaged", "UnknownTopic"]
)
def test_error_of_a_follower_only_leads_to_the_leader(kind):
    reader = Reader()
    assert reader.asks() == FOLLOWER
    reader.answer(90, 50, error=getattr(errors, kind)("no").info())
    assert reader.asks() == LEADER
    (row,) = reader.request.body.partitions
    assert (row.offset, row.allows_follower) == (10, False)
    assert (reader.fetcher.lost, reader.fetcher.take_error()) == ([], None)
    reader.answer(20)
    assert reader.asks(MAX_AVOIDED_MS) == FOLLOWER


@pytest.mark.parametrize("error", [errors.DeadlineExceeded("no"), errors.InvalidRequest("no")])
def test_failed_request_to_a_follower_goes_to_the_leader(error):
    reader = Reader()
    assert reader.asks() == FOLLOWER
    reader.fetcher.on_response(reader.request, Response(None, error=error), reader.now_ms)
    assert reader.asks() == LEADER
    assert reader.fetcher.take_error() is None


def test_reader_that_is_ahead_of_the_follower_waits_at_its_position():
    reader = Reader()
    assert reader.asks() == FOLLOWER
    reader.answer(end=7)
    assert reader.asks() == FOLLOWER
    assert reader.request.body.partitions[0].offset == 10
    assert (reader.fetcher.lost, reader.state.has_backlog) == ([], False)


def test_offsets_are_looked_up_at_the_leader():
    reader = Reader()
    reader.fetcher.seek_to_target(reader.state, m.LATEST)
    assert reader.asks() == LEADER


def test_silent_follower_is_left_but_a_slow_one_is_not():
    reader = Reader(fetch_max_wait_ms=60_000)
    assert reader.asks() == FOLLOWER
    reader.request.set_arriving(is_arriving=True)
    assert reader.asks(2_000) is None
    reader.request.set_arriving(is_arriving=False)
    assert reader.asks(1_000) == LEADER


def test_long_transaction_is_awaited_at_the_leader():
    reader = Reader()
    for _ in range(3):
        assert reader.asks(500) == FOLLOWER
        reader.answer(held_back=3)
    assert reader.asks(HELD_BACK_MS) == LEADER


def test_unknown_rack_gets_a_warning(caplog):
    assert Reader("typo").asks() == LEADER
    assert "'typo', so records are read from the leaders" in caplog.text


@pytest.mark.parametrize(
    ("round_trip_ms", "settings", "size_bytes"),
    [
        (2, {}, MIB),
        (20, {}, 4 * MIB),
        (500, {}, 8 * MIB),
        (500, {"max_partition_fetch_bytes": MIB}, MIB),
        (500, {"buffer_memory": 4 * MIB}, 2 * MIB),
    ],
)
def test_default_fetch_size_grows_with_the_distance(round_trip_ms, settings, size_bytes):
    reader = Reader("", **settings)
    reader.fetcher.on_round_trip(round_trip_ms)
    assert reader.asks() == LEADER
    assert reader.request.body.partitions[0].max_bytes == size_bytes
