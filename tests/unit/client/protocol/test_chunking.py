"""Splitting of request entries into chunks."""

import dataclasses

from ringlog.broker.config.broker import BrokerConfig
from ringlog.client.protocol.chunking import CHUNK_BYTES, chunk_slices, size_of
from ringlog.client.protocol.framing import CHECKSUM_FIELD_BYTES, encode_request
from ringlog.client.protocol.groups import CommitOffsetsRequest, CommitPartition
from ringlog.client.protocol.messages import ApiKey

FAR = 2**62


def rows_of(*sizes: int) -> list[CommitPartition]:
    return [CommitPartition("t", b"u" * 16, 0, 0, metadata="m" * size) for size in sizes]


def test_chunks_keep_order_and_are_as_full_as_possible() -> None:
    few = rows_of(*[10] * 5)
    assert [few[part] for part in chunk_slices(few)] == [few]
    assert list(chunk_slices([])) == []
    half = (
        CHUNK_BYTES // 2 - size_of(rows_of(0)[0]) - 2
    )  # a longer string has a longer length prefix
    halves = rows_of(half, half, half, 2 * half, 1)
    assert [(one.start, one.stop) for one in chunk_slices(halves)] == [(0, 2), (2, 3), (3, 5)]


def test_full_chunk_fits_the_lowest_broker_limit() -> None:
    (lowest,) = [
        one.metadata["limits"][0]
        for one in dataclasses.fields(BrokerConfig)
        if one.name == "max_message_bytes"
    ]
    rows = [CommitPartition("t" * 249, b"u" * 16, FAR, FAR, FAR)] * 500
    for part in chunk_slices(rows):
        body = CommitOffsetsRequest("g" * 249, "m" * 32, FAR, rows[part])
        frame = encode_request(ApiKey.COMMIT_OFFSETS, 1, FAR, body)
        assert len(frame) + CHECKSUM_FIELD_BYTES <= lowest
