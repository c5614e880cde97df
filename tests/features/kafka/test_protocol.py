"""Ordering, idempotence, leader epochs and bad input, on bare connections."""

import contextlib
import struct

import pytest

from ringlog.broker.config.broker import BrokerConfig, ConfigError
from ringlog.broker.config.endpoint import ListenFailed
from ringlog.broker.kafka import listener
from ringlog.broker.kafka.errors import Code
from ringlog.broker.kafka.messages import core
from ringlog.client import Admin
from ringlog.storage.records.batch import iter_batches
from tests.features.kafka.wire import KafkaBroker, batch, fetch_request, frame, produce_request
from tests.fixtures.waiting import until

VERSIONS = core.ApiVersionsRequest()
SMALL_LIMITS = dict.fromkeys(("max_message_bytes", "max_session_bytes"), 1 << 20)


def is_served(wire):
    return wire.ask(VERSIONS, core.ApiVersionsResponse).error_code == 0


def numbered(sequence, epoch=0):
    return batch(producer_id=7, producer_epoch=epoch, base_sequence=sequence)


def test_a_newer_api_versions_request_gets_the_offered_versions(broker):
    with broker.wire() as wire:
        wire.send(VERSIONS, 99)
        _, response = wire.receive(core.ApiVersionsResponse, 0)
        assert response.error_code == Code.UNSUPPORTED_VERSION
        assert core.ApiVersion(0, 0, 9) in response.api_keys
        share_groups = {76, 78, 79}
        assert share_groups <= {row.api_key for row in response.api_keys}
        assert is_served(wire)


def test_responses_keep_the_order_of_requests(broker):
    requests = [
        (fetch_request(wait_ms=100), core.FetchResponse),
        (VERSIONS, core.ApiVersionsResponse),
        (produce_request(batch(), acks=0), None),
        *[(produce_request(batch()), core.ProduceResponse)] * 40,
        (fetch_request(), core.FetchResponse),
    ]
    with broker.wire() as wire:
        wire.socket.sendall(b"".join(frame(one, 4, n) for n, (one, _) in enumerate(requests)))
        responses = dict(wire.receive(kind, 4) for _, kind in requests if kind)
    assert list(responses) == [0, 1, *range(3, 44)]
    assert responses[43].responses[0].partitions[0].high_watermark == 41


def test_a_request_may_arrive_byte_by_byte(broker):
    with broker.wire() as wire, broker.wire() as other:
        for byte in frame(VERSIONS, 0, 5):
            wire.socket.sendall(bytes([byte]))
            assert is_served(other)
        assert wire.receive(core.ApiVersionsResponse, 0)[0] == 5


def test_duplicates_gaps_and_old_epochs(broker):
    with broker.wire() as wire:
        sent = [numbered(0), numbered(1), numbered(0), numbered(5), numbered(0, 1), numbered(2)]
        results = [(row.error_code, row.base_offset) for row in map(wire.produce, sent)]
    assert results == [(0, 0), (0, 1), (0, 0), (45, -1), (0, 2), (47, -1)]


def test_a_later_batch_cannot_overtake_a_refused_first_batch(broker):
    with broker.wire() as wire:
        assert wire.produce(numbered(0), topic="late").error_code == 3
        broker.create_topic("late")
        results = [wire.produce(numbered(sequence), topic="late") for sequence in (1, 0, 1)]
    assert [(row.error_code, row.base_offset) for row in results] == [(3, -1), (0, 0), (0, 1)]


def test_a_producer_that_is_faster_than_the_disk_is_slowed_down(tmp_path):
    with KafkaBroker(tmp_path, max_unflushed_bytes=1 << 20) as broker, broker.wire() as wire:
        broker.create_topic("t")
        wire.socket.sendall(frame(produce_request(batch(bytes(600_000)), acks=0), 9) * 20)
        result = wire.produce(batch())
    assert (result.error_code, result.base_offset) == (0, 20)


def test_a_missing_max_timestamp_is_filled_in(broker):
    with broker.wire() as wire:
        wire.send(produce_request(batch(b"first", max_timestamp=-1)), 9)
        wire.send(produce_request(batch(b"second")), 9)
        results = [wire.receive(core.ProduceResponse, 9)[1].responses[0] for _ in range(2)]
        assert [row.partition_responses[0].base_offset for row in results] == [0, 1]
        (_, header), _ = iter_batches(wire.fetch().records)
        assert header.max_timestamp == header.base_timestamp > 0
        damaged = batch(max_timestamp=-1)[:-2] + b"y\0"
        assert wire.produce(damaged).error_code == Code.CORRUPT_MESSAGE


@pytest.mark.parametrize(
    ("data", "options", "code"),
    [
        (batch()[:-1], {}, Code.INVALID_RECORD),
        (None, {}, Code.INVALID_RECORD),
        (batch(attributes=0x10), {}, Code.INVALID_RECORD),
        (batch(max_timestamp=2**60), {}, Code.INVALID_TIMESTAMP),
        (batch(), {"partition": 2}, Code.UNKNOWN_TOPIC_OR_PARTITION),
        (batch(), {"topic": "__groups"}, Code.INVALID_TOPIC_EXCEPTION),
        (batch(), {"acks": 2}, Code.INVALID_REQUIRED_ACKS),
        (batch(), {"version": 2}, Code.UNSUPPORTED_VERSION),
    ],
    ids=["cut", "null", "transactional", "future", "partition", "internal", "acks", "version"],
)
def test_a_refused_batch_has_its_code_and_no_offset(broker, data, options, code):
    with broker.wire() as wire:
        result = wire.produce(data, **options)
        assert (result.error_code, result.base_offset) == (code, -1)
        assert wire.fetch().high_watermark == 0


def test_a_transaction_timeout_above_15_minutes_is_refused(broker):
    with broker.wire() as wire:
        response = wire.ask(core.InitProducerIdRequest("tx", 900_001), core.InitProducerIdResponse)
    assert (response.error_code, response.producer_id) == (50, -1)


def test_a_waiting_fetch_wakes_for_a_record(broker):
    with broker.wire() as reader, broker.wire() as writer:
        reader.send(fetch_request(wait_ms=600_000), 12)
        writer.produce(batch(b"wake up"))
        _, response = reader.receive(core.FetchResponse, 12)
    assert b"wake up" in bytes(response.responses[0].partitions[0].records)


def test_leader_epochs_across_a_restart(tmp_path):
    def epoch_of(wire):
        response = wire.ask(core.MetadataRequest(None), core.MetadataResponse)
        return response.topics[0].partitions[0].leader_epoch

    def end_of(wire, epoch):
        topics = [core.OffsetForLeaderTopic("t", [core.OffsetForLeaderPartition(0, -1, epoch)])]
        request = core.OffsetForLeaderEpochRequest(topics=topics)
        row = wire.ask(request, core.OffsetForLeaderEpochResponse).topics[0].partitions[0]
        return row.leader_epoch, row.end_offset

    with KafkaBroker(tmp_path) as broker, broker.wire() as wire:
        broker.create_topic("t")
        wire.produce(batch())
        old = epoch_of(wire)
    with KafkaBroker(tmp_path) as broker, broker.wire() as wire:
        until(lambda: wire.produce(batch()).error_code == 0)
        new = epoch_of(wire)
        assert [end_of(wire, old), end_of(wire, new)] == [(old, 1), (new, 2)]
        assert [wire.fetch(epoch=one).error_code for one in (old, new, new + 1)] == [74, 0, 75]
        beyond = wire.fetch(offset=3)
        assert (beyond.error_code, beyond.high_watermark, beyond.records) == (1, -1, b"")


def test_a_fetch_of_very_many_partitions_reads_them_in_turns(broker):
    rows = [core.FetchPartition(0, partition_max_bytes=100)] * 5000
    request = core.FetchRequest(topics=[core.FetchTopic("t", partitions=rows)])
    with broker.wire() as wire:
        answers = [wire.ask(request, core.FetchResponse).responses[0].partitions for _ in range(2)]
    assert all(0 in {a.high_watermark, b.high_watermark} for a, b in zip(*answers, strict=True))


def test_bad_requests_close_only_their_connection(broker, caplog):
    bad = [
        struct.pack(">i", 2**31 - 1),
        struct.pack(">i", -1),
        b"GET / HTTP/1.1\r\n\r\n",
        struct.pack(">ihhih", 10, 999, 0, 1, -1),
        struct.pack(">ihhih", 10, 3, 0, 1, 500),
        struct.pack(">ihhihi", 14, 3, 1, 1, -1, 2**31 - 1),
        frame(fetch_request(), 3),
        frame(fetch_request(), 14),
        frame(produce_request(batch(), topic="unknown", acks=0), 9),
    ]
    with broker.wire() as good:
        for data in bad:
            with broker.wire() as wire:
                wire.socket.sendall(data)
                assert wire.is_closed_by_broker(), data
            assert is_served(good)
    assert "the Kafka API with key 999 is not supported" in caplog.text
    assert "bug of the broker" not in caplog.text


def test_announced_requests_do_not_lock_out_others(tmp_path, monkeypatch):
    monkeypatch.setattr(listener, "RECEIVE_MS", 200)
    limits = {**SMALL_LIMITS, "max_request_bytes": 2 << 20, "heartbeat_interval_ms": 100}
    with KafkaBroker(tmp_path, **limits) as broker, contextlib.ExitStack() as stack:
        silent = [stack.enter_context(broker.wire()) for _ in range(3)]
        for wire in silent:
            wire.socket.sendall(struct.pack(">i", 1 << 20))
        broker.create_topic("t", config={"max.message.bytes": "1000000"})
        wire = stack.enter_context(broker.wire())
        assert is_served(wire)
        assert wire.produce(batch(bytes(50_000))).error_code == 0
        assert all(one.is_closed_by_broker() for one in silent)


def test_a_client_that_does_not_read_is_closed_when_memory_is_short(tmp_path, caplog):
    with KafkaBroker(tmp_path, max_outbound_bytes=1 << 20, heartbeat_interval_ms=100) as broker:
        broker.create_topic("t")
        with broker.wire() as wire, broker.wire() as stalled:
            assert wire.produce(batch(bytes(9 << 20))).error_code == 0
            stalled.socket.sendall(frame(fetch_request(), 12) * 100)
            until(lambda: "does not read its responses" in caplog.text)
        with broker.wire() as wire:
            assert len(wire.fetch().records) > 9 << 20


def test_both_listeners_share_max_connections(tmp_path):
    with KafkaBroker(tmp_path, max_connections=2) as broker:
        with broker.wire() as first, broker.wire() as second, broker.wire() as third:
            assert is_served(first)
            assert is_served(second)
            assert third.is_closed_by_broker()
        with Admin(broker.address) as admin:
            assert not admin.list_topics()


def test_metadata_names_the_advertised_address(tmp_path):
    with KafkaBroker(tmp_path, kafka_advertise="kafka.example:9") as broker, broker.wire() as wire:
        (node,) = wire.ask(core.MetadataRequest([]), core.MetadataResponse).brokers
    assert (node.host, node.port) == ("kafka.example", 9)


@pytest.mark.parametrize(
    ("setting", "allowed", "code"), [(True, True, 0), (True, False, 3), (False, True, 3)]
)
def test_auto_creation_needs_both_sides(tmp_path, setting, allowed, code):
    rows = [core.MetadataRequestTopic(name=name) for name in ("new", "bad name")]
    rows.append(core.MetadataRequestTopic(b"u" * 16))
    with KafkaBroker(tmp_path, auto_create_topics=setting) as broker, broker.wire() as wire:
        response = wire.ask(core.MetadataRequest(rows, allowed), core.MetadataResponse)
    assert [topic.error_code for topic in response.topics] == [code, 17, 100]


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ({"kafka_listen": "9092"}, "kafka_listen: '9092' is not HOST:PORT"),
        ({"kafka_listen": "0.0.0.0:9092"}, "can be reached by other machines"),
        ({"kafka_listen": "0.0.0.0:9092", "insecure": True}, "--kafka-advertise HOST:9092"),
        ({"kafka_advertise": "host:9092"}, "kafka_listen is not"),
    ],
)
def test_invalid_addresses_are_explained(settings, cause):
    with pytest.raises(ConfigError, match=cause):
        BrokerConfig(**settings)


def test_a_port_in_use_is_explained(broker, tmp_path):
    with pytest.raises(ListenFailed, match="--kafka-listen"):
        KafkaBroker(tmp_path / "other", kafka_listen=broker.kafka).server.start()


def test_a_shutdown_answers_a_waiting_fetch(tmp_path):
    with contextlib.ExitStack() as stack:
        with KafkaBroker(tmp_path) as broker, broker.wire() as other:
            broker.create_topic("t")
            wire = stack.enter_context(broker.wire())
            assert is_served(wire)
            wire.send(fetch_request(wait_ms=600_000), 12)
            # The broker has read the fetch by the time it has answered two later requests.
            assert is_served(other)
            assert is_served(other)
        _, response = wire.receive(core.FetchResponse, 12)
        assert response.responses[0].partitions[0].error_code == Code.NOT_LEADER_OR_FOLLOWER
