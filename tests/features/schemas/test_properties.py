"""Values arrive equal or are reported, and a compatible change keeps old records readable."""

import io
from datetime import UTC, date, datetime
from random import Random
from typing import Annotated, Literal

import fastavro
import pydantic
import pytest

from ringlog.client import JsonSerializer, Record
from ringlog.client.errors import SerializationFailed
from ringlog.client.values.typed_values import typed_deserializer
from ringlog.envelope import Envelope
from ringlog.pubsub import SchemaError
from ringlog.pubsub.codec import Codec
from ringlog.schemas import AvroDeserializer, AvroSerializer, SchemaRefused
from tests.features.schemas.generated import REQUIRED, LocalRegistry, Types, make_class
from tests.fixtures.schema_registry import record
from tests.fixtures.seeds import seeds

pytestmark = pytest.mark.timeout(600)
EXAMPLES = 300


def run_seeds(check, block):
    results = []
    for seed in range(block * EXAMPLES, (block + 1) * EXAMPLES):
        try:
            results.append(check(Random(seed)))
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
    return results


def formats(cls, registry, **options):
    """Return the encoder and the decoder of each format."""
    return {
        "json": (JsonSerializer(**options), typed_deserializer(cls, None)),
        "envelope": (
            lambda one: Envelope(source="a", type="b", payload=one).to_message(**options),
            lambda message: Envelope.from_record(Record(**message), cls).payload,
        ),
        "pub/sub": (Codec(cls, **options).encode, Codec(cls).decode),
        "avro": (AvroSerializer(registry, "s", cls, **options), AvroDeserializer(registry, cls)),
    }


@pytest.mark.parametrize("name", ["json", "envelope", "pub/sub", "avro"])
def test_a_serializer_that_rounds_gets_one_warning(name, caplog):
    class Scored(pydantic.BaseModel):
        score: Annotated[float, pydantic.PlainSerializer(lambda score: round(score, 2))]

    encode, decode = formats(Scored, LocalRegistry())[name]
    assert [decode(encode(Scored(score=n / 3))).score for n in (1, 2)] == [0.33, 0.67]
    (warning,) = caplog.messages
    assert "would arrive changed - at `$.score`" in warning
    encode, _ = formats(Scored, LocalRegistry(), check_every_value=True)[name]
    assert decode(encode(Scored(score=0.5))).score == 0.5
    with pytest.raises((ValueError, SerializationFailed, SchemaError), match=r"\$\.score"):
        encode(Scored(score=1 / 3))


def test_avro_rounds_as_fastavro_does():
    hints = {"at": (datetime, REQUIRED), "celsius": (float, REQUIRED)}
    cls = make_class("dataclass", "Reading", hints)
    schema = record(
        "Reading", at={"type": "long", "logicalType": "timestamp-millis"}, celsius="float"
    )
    registry = LocalRegistry()
    registry.register("s", schema)
    encode = AvroSerializer(registry, "s", cls)
    for year in (1960, 2026):
        fields = {"at": datetime(year, 1, 2, 3, 4, 5, 678901, UTC), "celsius": 21.3}
        fastavro.schemaless_writer(body := io.BytesIO(), schema, fields)
        assert encode(cls(**fields))[5:] == body.getvalue()
    with pytest.raises(ValueError, match=r"too large.*celsius"):
        encode(cls(at=fields["at"], celsius=1e300))


def test_avro_refuses_text_that_readers_could_not_take_for_a_uuid():
    cls = make_class("dataclass", "Order", {"id": (str, REQUIRED)})
    registry = LocalRegistry()
    registry.register("s", record("Order", id={"type": "string", "logicalType": "uuid"}))
    encode = AvroSerializer(registry, "s", cls)
    good = cls(id="00000000-0000-0000-0000-000000000001")
    assert AvroDeserializer(registry, cls)(encode(good)) == good
    with pytest.raises(ValueError, match=r"UUID.*\$\.id"):
        encode(cls(id=""))


def send_and_receive(random):
    types = Types(random)
    cls, make = types.record(random.choice(["dataclass", "struct", "model", "validated"]), 2)
    value = make()
    registry = LocalRegistry()
    defaults = formats(cls, registry)
    for name, (encode, decode) in formats(cls, registry, check_every_value=True).items():
        try:
            data = encode(value)
        except ValueError, SerializationFailed, SchemaError:
            if not types.is_risky:
                raise
        else:
            assert decode(data) == value, name
            encode_by_default, _ = defaults[name]
            for _ in range(2):  # the second value takes the fast path
                assert decode(encode_by_default(value)) == value, name
    AvroSerializer(registry, "s", cls)
    assert len(registry.texts) == 1  # a type fits its own schema
    return types.is_risky


@seeds(0)
def test_a_checked_value_arrives_equal_or_is_refused(seed):
    assert sum(run_seeds(send_and_receive, seed)) < EXAMPLES / 2


def enum(*symbols, **more):
    return {"type": "enum", "name": "Colour", "symbols": list(symbols), **more}


Paid = make_class("struct", "Paid", {"cents": (int, REQUIRED)}, tag=True)
Owed = make_class("struct", "Owed", {"cents": (int, REQUIRED)}, tag=True)
PAID = record("Paid", cents="long")
DATE = {"type": "int", "logicalType": "date"}
BIG = 2**62 + 1
CHANGES = [  # the old type and a value, the new type in Avro and in Python, and what must be read
    ("int", 7, "long", int, 7),
    ("int", 7, "double", float, 7.0),
    ("long", BIG, "double", float, float(BIG)),
    ("long", BIG, "int", int, None),
    ("float", 0.5, "double", float, 0.5),
    ("string", "abcd", "bytes", bytes, b"abcd"),
    ("bytes", "é".encode(), "string", str, "é"),
    ("string", "a", ["null", "string"], str | None, "a"),
    (["null", "string"], None, "string", str, None),
    (["null", "bytes"], b"a", ["string", "null"], str | None, "a"),
    (["double", "long"], ("long", BIG), ["double", "long"], float | int, BIG),
    (DATE, 1, ["null", DATE], date | None, date(1970, 1, 2)),
    (DATE, 1, "long", int, 1),
]
NAMED_CHANGES = [
    (enum("a", "b"), "b", enum("c", "b", "a"), Literal["a", "b", "c"], "b"),
    (enum("a", "b"), "b", enum("a", "c", default="c"), Literal["a", "c"], "c"),
    (enum("a", "b"), "b", enum("a", "c"), Literal["a", "c"], None),
]
UNION_CHANGES = [
    (PAID, {"cents": 1}, [record("Owed", cents="long"), PAID], Owed | Paid, Paid(cents=1)),
    (
        [PAID, record("Due", cents="int")],
        ("Due", {"cents": 2}),
        [PAID, record("Owed", cents="long") | {"aliases": ["Due"]}],
        Paid | Owed,
        Owed(cents=2),
    ),
]
ADDED = [  # the Avro type and default, and both in Python
    ("long", 5, int, 5),
    (["null", "string"], None, str | None, None),
    ("bytes", "ab", bytes, b"ab"),
    (DATE, 1, date, date(1970, 1, 2)),
    ({"type": "array", "items": "long"}, [1], list[int], [1]),
]


def changed_record(random, style, depth):
    """Return a change like those in `CHANGES`, with renamed, moved, added and dropped fields."""
    changes = random.choices(CHANGES, k=random.randint(1, 2))
    if depth:
        changes.append(changed_record(random, style, depth - 1))
    else:
        changes.append(random.choice(NAMED_CHANGES + UNION_CHANGES * (style != "model")))
    old = record(f"Old{depth}", dropped="int")
    datum = {"dropped": 1}
    new = record(random.choice([f"Old{depth}", f"New{depth}"]))
    if new["name"] != old["name"]:
        new["aliases"] = [old["name"]]
    fields = {}
    expected = {}
    for number, change in enumerate(changes):
        before, value, after, hint, read = in_array(*change) if random.random() < 0.2 else change
        first = f"field_{number}"
        name = random.choice([first, f"renamed_{number}"])
        old["fields"].append({"name": first, "type": before})
        new["fields"].append({"name": name, "type": after, "aliases": [first] * (name != first)})
        datum[first] = value
        fields[name] = (hint, hint() if hint in (int, str, float) else REQUIRED)
        expected[name] = read
    after, default, hint, expected["added"] = random.choice(ADDED)
    defaults = {"default": default} if random.random() < 0.9 else {}
    new["fields"].append({"name": "added", "type": after, **defaults})
    fields["added"] = (hint, random.choice([REQUIRED, expected["added"]]))
    random.shuffle(new["fields"])
    options = {"struct": {"forbid_unknown_fields": True}, "model": {"extra": "forbid"}}
    cls = make_class(style, f"Class{depth}", fields, **options.get(style, {}))
    return old, datum, new, cls, getattr(cls, "model_construct", cls)(**expected)


def in_array(before, value, after, hint, read):
    arrays = [{"type": "array", "items": one} for one in (before, after)]
    return arrays[0], [value], arrays[1], list[hint], [read]


def change_and_read(random):
    style = random.choice(["dataclass", "struct", "model"])
    old, datum, new, cls, expected = changed_record(random, style, random.randrange(2))
    namespace = random.choice([{}, {"namespace": "shop"}] if "Due" not in str(old) else [{}])
    registry = LocalRegistry()
    registry.register("s", old | namespace)
    fastavro.schemaless_writer(body := io.BytesIO(), old, datum)
    try:
        registry.register("s", new | namespace)
    except SchemaRefused:
        return False
    decode = AvroDeserializer(registry, cls)
    assert decode(b"\0\0\0\0\1" + body.getvalue()) == expected
    assert decode(AvroSerializer(registry, "s", cls)(expected)) == expected
    assert len(registry.texts) == 2  # the class fits the hand-written schema
    return True


@seeds(0)
def test_what_the_registry_accepts_is_read_correctly(seed):
    assert EXAMPLES / 3 < sum(run_seeds(change_and_read, seed)) < EXAMPLES
