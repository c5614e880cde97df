"""Both listeners answer a batch alike, and the Produce codec agrees with the general one."""

import random
import time

import pytest
from msgspec.structs import replace

from ringlog.broker.kafka import codec, produce_codec
from ringlog.broker.kafka.errors import Code, code_of
from ringlog.broker.kafka.messages import core
from ringlog.client.errors import ErrorCode
from ringlog.client.protocol import messages as m
from ringlog.storage.records.batch import HEADER_SIZE, pack_header, read_header
from ringlog.storage.records.codec import encode_batch
from tests.features.kafka.wire import KafkaBroker, batch, frame, produce_request
from tests.fixtures.seeds import seeds

HOUR_MS = 3_600_000
TOPICS = {
    "plain": {},
    "compacted": {"cleanup.policy": "compact"},
    "strict": {"max.message.bytes": "2000", "message.timestamp.before.max.ms": str(HOUR_MS)},
    "stamped": {"message.timestamp.type": "LogAppendTime"},
}


def damaged(rng, data):
    """Return the bytes with one changed, cut short or extended."""
    at = rng.randrange(len(data))
    byte = bytes([rng.choice([0, 1, 0x7F, 0x80, 0xFF, rng.randrange(256)])])
    return rng.choice([data[:at] + byte + data[at + 1 :]] * 3 + [data[:at], data + byte])


def mutated_batch(rng, now_ms):
    """Return a batch that is valid about half of the time."""
    count = rng.choice([1, 1, 2])
    data = encode_batch(
        [bytes(rng.choice([0, 10, 10, 100, 5_000, 150_000]))] * count,
        keys=[rng.choice([b"k", b"k", None])] * count,
        timestamps=now_ms + rng.choice([0] * 10 + [-5 * HOUR_MS, 5 * HOUR_MS]),
        compression=rng.choice([None, None, "gzip", "zstd"]),
    )
    header, records = read_header(data), bytes(data[HEADER_SIZE:])
    if rng.random() < 0.5:
        header = replace(
            header,
            producer_id=rng.randrange(3),
            producer_epoch=rng.choice([0, 0, 0, 1]),
            base_sequence=rng.randrange(4),
        )
    if rng.random() < 0.2:
        field = rng.choice(header.__struct_fields__)
        header = replace(header, **{field: rng.choice([-2, -1, 0, 1, 7, 8, 32, 64])})
    if rng.random() < 0.1:
        records = damaged(rng, records)
    data = pack_header(header, records) + records
    return damaged(rng, data) if rng.random() < 0.1 else data


def random_rows(rng, now_ms):
    """Return the topic, the partition and the batch of each row of a request."""
    topics = [*TOPICS] * 5 + ["missing", "__groups"]
    return [
        (rng.choice(topics), rng.choice([0] * 20 + [9]), mutated_batch(rng, now_ms))
        for _ in range(rng.choice([1, 1, 2, 4]))
    ]


def native_results(client, acks, rows):
    targets = [m.ProducePartition(topic, b"", partition) for topic, partition, _ in rows]
    request, frames = m.ProduceRequest(acks, 10_000, targets), [row[2] for row in rows]
    return client.call(m.ApiKey.PRODUCE, request, m.ProduceResponse, frames)[0].results


def kafka_results(wire, acks, rows, version):
    topics = [core.TopicProduceData(name, [core.PartitionProduceData(*row)]) for name, *row in rows]
    request = core.ProduceRequest(None, acks, 10_000, topics)
    response = wire.ask(request, core.ProduceResponse, version)
    return [topic.partition_responses[0] for topic in response.responses]


@seeds(150)
def test_both_listeners_answer_alike(tmp_path, seed):
    rng, now_ms, seen = random.Random(seed), int(time.time() * 1000), set()
    with KafkaBroker(tmp_path / "a") as a, KafkaBroker(tmp_path / "b") as b, a.client() as client:
        for name, config in TOPICS.items():
            a.create_topic(name, config=config)
            b.create_topic(name, config=config)
        for _ in range(150):
            acks, rows = rng.choice([-1, 1]), random_rows(rng, now_ms)
            with b.wire() as wire:  # a new one, because a connection remembers refused batches
                results = kafka_results(wire, acks, rows, rng.randint(3, 9))
            for native, kafka in zip(native_results(client, acks, rows), results, strict=True):
                seen.add(kafka.error_code)
                assert kafka.base_offset == native.base_offset
                if kafka.error_code == Code.CORRUPT_MESSAGE:
                    assert native.error.code == ErrorCode.CORRUPT_BATCH
                else:
                    assert kafka.error_code == code_of(native.error)
        for name in TOPICS.keys() - {"stamped"}:
            with a.wire() as first, b.wire() as second:
                assert first.fetch(topic=name) == second.fetch(topic=name)
    assert seed != 150 or len(seen) >= 9, "the gate's batches must meet every kind of check"


def test_no_request_overtakes_one_that_waits_for_a_worker(broker):
    slow = encode_batch([bytes(900_000)], compression="zstd")
    batches = [batch(), slow, batch(), slow, slow, batch()]
    with broker.wire() as wire:
        wire.socket.sendall(b"".join(frame(produce_request(one), 9) for one in batches))
        responses = [wire.receive(core.ProduceResponse, 9)[1] for _ in batches]
    offsets = [one.responses[0].partition_responses[0].base_offset for one in responses]
    assert offsets == list(range(len(batches)))


def random_request(rng):
    def partition():
        return core.PartitionProduceData(rng.randrange(9), rng.choice([None, b"ab", bytes(130)]))

    def topic():
        rows = [partition() for _ in range(rng.choice([0, 1, 1, 1, 2, 2, 3]))]
        return core.TopicProduceData(rng.choice(["", "t", "t", "é" * 70]), rows)

    topics = [topic() for _ in range(rng.randrange(3))]
    return core.ProduceRequest(rng.choice([None, "id"]), -1, 1000, topics)


@pytest.mark.parametrize("version", range(core.ProduceRequest.api.max_version + 1))
def test_requests_are_decoded_or_refused_as_by_the_general_codec(version):
    rng = random.Random(version)
    for _ in range(400):
        data = memoryview(damaged(rng, frame(random_request(rng), version)[4:]))
        try:
            rest = codec.decode_header(data)[1]
            expected = codec.decode_request(core.ProduceRequest, version, rest)
        except codec.Malformed:
            with pytest.raises(codec.Malformed):
                produce_codec.decode(data, version)
            continue
        found = produce_codec.decode(data, version)
        assert (found.acks, found.timeout_ms) == (expected.acks, expected.timeout_ms)
        assert [(one.topic, one.partition, one.data) for one in found.batches] == [
            (topic.name, row.index, row.records or b"")
            for topic in expected.topic_data
            for row in topic.partition_data
        ]


@pytest.mark.parametrize("version", range(3, core.ProduceRequest.api.max_version + 1))
def test_responses_are_encoded_as_by_the_general_codec(version):
    rng = random.Random(version)
    for _ in range(30):
        request = produce_codec.decode(memoryview(frame(random_request(rng), version))[4:], version)
        topics = []
        for topic in request.topics:
            rows = []
            for one in topic.batches:
                offset, time_ms, log_start = rng.sample(range(2**40), 3)
                one.result = m.StampedResult(offset, log_start, append_time_ms=time_ms)
                rows.append(
                    core.PartitionProduceResponse(one.partition, 0, offset, time_ms, log_start)
                )
            topics.append(core.TopicProduceResponse(topic.name, rows))
        expected = codec.encode_response(core.ProduceResponse(topics, 5), version, 77)
        assert produce_codec.encode_success(request, version, 77, 5) == b"".join(expected)
