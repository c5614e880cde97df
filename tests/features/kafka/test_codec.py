"""The generated codec against kio, an independent implementation, and against damaged input."""

import contextlib
import io
import random
import struct
import typing

import pytest
from hypothesis import given
from hypothesis import strategies as st
from kio.index import load_entity_schema
from kio.serial import entity_reader, entity_writer
from kio.static.constants import EntityType

from ringlog.broker.kafka import codec
from ringlog.broker.kafka.messages import access, admin, core, groups, replicas
from ringlog.broker.kafka.schema import Message, Records, Row

KINDS = [
    kind
    for module in (core, groups, admin, access, replicas)
    for kind in vars(module).values()
    if isinstance(kind, type) and issubclass(kind, Message) and kind is not Message
]
FIRST_IN_KAFKA_4 = {0: 3, 2: 1, 8: 2, 19: 2, 20: 1, 23: 2, 29: 1, 30: 1, 31: 1, 32: 1, 34: 1, 35: 1}
"""The oldest version that Kafka 4 has kept, by API key."""


def versions_of(kind):
    return range(kind.api.min_version, kind.api.max_version + 1)


def example(kind, version, rng, name=""):
    """Return a random value of a field's type. Integers are small, since kio validates some."""
    if isinstance(kind, type) and issubclass(kind, Row):
        fields = codec.fields_of(kind, version)
        return kind(
            **{
                field.name: None
                if field.nullable and rng.random() < 0.3
                else example(field.kind, version, rng, field.name)
                for field in fields
            }
        )
    if kind is str:
        return rng.choice(["", "orders", "\u00fc" * 100])
    if kind is bytes or kind == Records:
        return rng.randbytes(rng.choice([0, 5, 5000]))
    if typing.get_origin(kind) is typing.Annotated:
        code = kind.__metadata__[0].code
        return {"?": rng.random() < 0.5, "16s": rng.randbytes(16)}.get(code, rng.randrange(1, 100))
    return [example(typing.get_args(kind)[0], version, rng) for _ in range(rng.randrange(3))]


def assert_same(ours, theirs, version):
    """Compare one of our values with kio's, which has richer types for some fields."""
    if isinstance(ours, Row):
        for field in codec.fields_of(type(ours), version):
            names = (field.name, field.name.removesuffix("_ms"), f"{field.name}_")
            name = next(name for name in names if hasattr(theirs, name))
            assert_same(getattr(ours, field.name), getattr(theirs, name), version)
    elif isinstance(ours, list):
        for one, other in zip(ours, theirs, strict=True):
            assert_same(one, other, version)
    elif hasattr(theirs, "total_seconds"):
        assert ours == round(theirs.total_seconds() * 1000)
    elif hasattr(theirs, "timestamp"):
        assert ours == round(theirs.timestamp() * 1000)
    else:
        assert ours == getattr(theirs, "bytes", theirs)


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.__name__)
def test_every_version_agrees_with_kio(kind):
    words = "".join(f"_{c.lower()}" if c.isupper() else c for c in kind.__name__)[1:]
    name, _, side = words.rpartition("_") if kind.api.key >= 0 else (words, "", "data")
    for version in versions_of(kind):
        if version < FIRST_IN_KAFKA_4.get(kind.api.key, 0):
            continue  # kio dropped them too, so test_old_versions.py spells out their bytes
        schema = load_entity_schema(name, version, EntityType[side])
        for seed in range(4):
            message = example(kind, version, random.Random(seed))
            data = codec.encode(message, version)
            theirs, size = entity_reader(schema)(data, 0)
            assert size == len(data)
            assert_same(message, theirs, version)
            entity_writer(schema)(written := io.BytesIO(), theirs)
            assert codec.decode(kind, version, written.getvalue()) == message


@given(st.sampled_from(KINDS), st.integers(0, 2**32), st.binary(max_size=6))
def test_damaged_messages_raise_only_malformed(kind, seed, junk):
    rng = random.Random(seed)
    version = rng.choice(versions_of(kind))
    data = codec.encode(example(kind, version, rng), version)
    for patch in (junk, b"\xff" * 5, b"\x7f\xff\xff\xff", b"\x80\0\0\0", b"\xff\xff\xff\xff\x0f"):
        for _ in range(4):
            at = rng.randrange(min(len(data), 60) + 1)
            with contextlib.suppress(codec.Malformed):
                damaged = data[:at] + patch + data[at + len(patch) :]
                assert isinstance(codec.decode(kind, version, damaged), kind)
    if data:
        with pytest.raises(codec.Malformed):
            codec.decode(kind, version, data[: rng.randrange(len(data))])


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (struct.pack(">i", 2**31 - 1), "items, but 0 bytes are left"),
        (struct.pack(">i", -2), "the length -2"),
        (struct.pack(">ih", 1, -1), "the length -1"),
        (struct.pack(">ih", 1, 9) + b"short", "9 bytes, but 5 are left"),
        (struct.pack(">ih", 1, 1) + b"\xff", "not UTF-8"),
        (struct.pack(">i", 60_000) + bytes(120_000), "more than 50000 array items"),
    ],
    ids=["count", "negative", "null", "string", "text", "many"],
)
def test_lengths_that_lie_are_refused(data, cause):
    with pytest.raises(codec.Malformed, match=cause):
        codec.decode(core.MetadataRequest, 1, data)


def test_unknown_tagged_fields_are_skipped():
    request = codec.decode(core.ApiVersionsRequest, 3, b"\x02a\x021\x02\x07\x03abc\x09\x00")
    assert request == core.ApiVersionsRequest("a", "1")


def test_records_are_not_copied():
    records = bytes(100_000)
    topic = core.FetchableTopicResponse("t", partitions=[core.PartitionData(records=records)])
    response = core.FetchResponse(responses=[topic])
    assert any(buffer is records for buffer in codec.encode_response(response, 12, 1))
    data = codec.encode(response, 12)
    assert codec.decode(core.FetchResponse, 12, data).responses[0].partitions[0].records.obj is data
