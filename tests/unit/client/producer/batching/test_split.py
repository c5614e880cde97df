"""Tests for splitting batches."""

import pytest

from ringlog.client.errors import BatchTooLarge
from ringlog.client.producer.batching.batch import Batch
from ringlog.client.producer.batching.split import split_batch, split_invalid
from ringlog.storage.records.codec import (
    Record,
    decode_records,
    encode_body,
    encode_records,
    seal_batch,
)


def sealed(count: int) -> tuple[Batch, list[Record]]:
    records = [
        Record(number, 1000 + number, b"k%d" % number, b"v" * number, (("h", b"x"),))  # type: ignore[arg-type]  # offsets are numbers
        for number in range(count)
    ]
    batch = Batch("t", 3, count, 11)
    batch.deadline_ms = 99
    batch.payload = encode_records(records)
    return batch, records


@pytest.mark.parametrize("count", [2, 3, 8])
@pytest.mark.parametrize("compression", [None, "lz4"])
def test_the_halves_hold_the_same_records(count: int, compression: str | None) -> None:
    batch, records = sealed(count)
    parts = split_batch(batch, compression)
    assert [part.count for part in parts] == [count // 2, count - count // 2]
    found = []
    for part in parts:
        assert (part.topic, part.partition, part.deadline_ms, part.parent) == ("t", 3, 99, batch)
        found += decode_records(seal_batch(part.encoded()))
    fields = [(one.timestamp, one.key, one.value, one.headers) for one in records]
    assert [(one.timestamp, one.key, one.value, one.headers) for one in found] == fields
    assert [places[0] for places, _ in batch.parts] == [0, count // 2]


def test_single_record_batch_is_not_split() -> None:
    batch, _ = sealed(1)
    assert split_batch(batch, None) == ()
    assert batch.parts == ()
    assert batch.payload


def test_split_batch_releases_its_own_payload() -> None:
    batch, _ = sealed(4)
    batch.body = split_batch(sealed(8)[0], None)[0].body
    batch.timestamp = 1000
    assert [part.timestamp for part in split_batch(batch, None)] == [1000, 1000]
    assert (batch.payload, batch.body) == (b"", None)


@pytest.mark.parametrize(("compression", "at_fault"), [(None, [1, 2]), ("lz4", [1])])
def test_record_is_oversized_only_if_its_own_batch_would_be(
    compression: str | None, at_fault: list[int]
) -> None:
    fits = bytes(range(200))
    batch = Batch("t", 0, 3, 0)
    batch.body = encode_body([fits, fits + b"!", bytes(1_000)])
    batch.seal(seal_batch(batch.body))
    split_invalid(batch, BatchTooLarge("no"), encode_body([fits]).batch_size_bytes, compression)
    assert batch.parts[-1][0] == at_fault
