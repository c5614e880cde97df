"""The "json" serializer and deserializer agree with the `json` module, and take NumPy's values."""

import json
import math
import random
from dataclasses import dataclass
from typing import Any
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest

from ringlog.client import BatchProducer, Consumer, JsonSerializer, SerializationFailed
from ringlog.envelope import Envelope
from ringlog.pubsub import SchemaError
from ringlog.pubsub.codec import Codec
from tests.fixtures.clients import make_topic
from tests.unit.speedups.json_values import random_value


@dataclass
class Holder:
    item: Any


class Struct(msgspec.Struct):
    item: float | None


class Model(pydantic.BaseModel):
    item: float | None


def stored(broker, **options):
    with Consumer(bootstrap_servers=broker.address, **options) as consumer:
        return list(consumer.replay("t"))


def test_values_mean_what_the_json_module_writes(broker):
    make_topic(broker.address, "t")
    rng = random.Random(1)
    expected = []
    with BatchProducer(broker.address, value_serializer="json") as producer:
        for value in (random_value(rng) for _ in range(3000)):
            try:
                expected.append(repr(json.loads(json.dumps(value, allow_nan=False))))
            except ValueError:
                with pytest.raises(SerializationFailed, match="JSON cannot represent"):
                    producer.send("t", value)
            else:
                producer.send("t", value)
    assert [repr(one.value and json.loads(one.value)) for one in stored(broker)] == expected
    assert [repr(one.value) for one in stored(broker, value_deserializer="json")] == expected


@pytest.mark.parametrize("serializer", ["json", JsonSerializer(nan_as_null=True)])
def test_keys_keep_the_bytes_of_earlier_releases(broker, serializer):
    make_topic(broker.address, "t")
    with BatchProducer(broker.address, key_serializer=serializer) as producer:
        for key in [{"é": [1e22, None]}, Holder("é"), Model(item=1), {UUID(int=1): 2}, None] * 2:
            producer.send("t", b"", key=key)
    assert [record.key for record in stored(broker)] == [
        b'{"\\u00e9": [1e+22, null]}',
        b'{"item": "\\u00e9"}',
        b'{"item": 1.0}',
        b'{"00000000-0000-0000-0000-000000000001": 2}',
        None,
    ] * 2


def test_what_only_the_json_module_reads_is_still_read(broker):
    make_topic(broker.address, "t")
    valid = [b"1", b"NaN", b"1e999", b"\xef\xbb\xbf{}", '"é"'.encode("utf-16"), b'"\\ud800"']
    with BatchProducer(broker.address) as producer:
        for data in (*valid, b"{", b"", None):
            producer.send("t", data)
    records = stored(broker, value_deserializer="json", deserialization_errors="skip")
    assert repr([record.value for record in records]) == repr([*map(json.loads, valid), None])


def test_application_code_runs_once_for_each_record(broker):
    written = []
    read = []

    class Sent(pydantic.BaseModel):
        item: Any

        @pydantic.field_serializer("item")
        def note(self, item):
            written.append(item)
            return item

    @dataclass
    class Received:
        item: int

        def __post_init__(self):
            read.append(self.item)

    make_topic(broker.address, "t")
    with BatchProducer(broker.address, value_serializer="json") as producer:
        for item in (1, 2, "x" * 100_000, 3):
            producer.send("t", Sent(item=item))
    stored(broker, value_type=Received, deserialization_errors="skip")
    assert (len(written), read) == (4, [1, 2, 3])


@pytest.mark.parametrize("cls", [dict, Holder, Struct, Model])
def test_nan_is_refused_in_every_value_unless_it_stands_for_null(cls):
    refusing = JsonSerializer()
    lenient = JsonSerializer(nan_as_null=True)
    for _ in range(2):
        assert refusing(cls(item=None)) == lenient(cls(item=math.nan)) == b'{"item":null}'
        with pytest.raises(ValueError, match=r"nan - at `\$\.item`.*nan_as_null"):
            refusing(cls(item=math.nan))
        with pytest.raises(ValueError, match="represent inf"):
            lenient(cls(item=math.inf))


def test_a_deep_value_is_sent_and_a_circular_one_is_refused():
    deep = "[" * 600 + "]" * 600
    assert JsonSerializer()(json.loads(deep)) == deep.encode()
    loop = []
    loop.append(loop)
    with pytest.raises(RecursionError):
        JsonSerializer()(loop)


def test_numpy_and_pandas_values():
    import numpy as np  # slow to import
    import pandas as pd

    missing = (pd.NA, pd.NaT, np.datetime64("NaT", "s"), np.float64("nan"), np.ma.masked)
    cases = [
        *((one, None) for one in missing),
        (np.uint64(2**64 - 1), 2**64 - 1),
        (np.float32(0.5), 0.5),
        (np.True_, True),
        (np.str_("a"), "a"),
        ({np.int64(1): 2}, {"1": 2}),
        (np.array([[1, np.nan], [2, 3]]), [[1.0, None], [2.0, 3.0]]),
        (np.array(["2026-01-31T08:00"], "datetime64[ns]"), ["2026-01-31T08:00:00"]),
        (np.datetime64("2026-01-31"), "2026-01-31"),
        (np.datetime64(1, "ns"), "1970-01-01T00:00:00.000000001"),
        (pd.Timestamp("2026-01-31 08:00", tz="Europe/Berlin"), "2026-01-31T08:00:00+01:00"),
        (pd.Timestamp(1, tz="UTC"), "1970-01-01T00:00:00.000000001Z"),
        (pd.Timedelta(minutes=2), "PT120S"),
        (pd.Timedelta(-1), "-PT0.000000001S"),
        (pd.Period("2026Q1"), "2026Q1"),
    ]
    for serializer in (JsonSerializer(), JsonSerializer(check_every_value=True)):
        for value, expected in cases:
            for cls in (dict, Holder):
                assert repr(json.loads(serializer(cls(item=value)))["item"]) == repr(expected)
    for value in (np.complex64(1), np.float32("inf"), np.timedelta64(1, "M"), pd.DataFrame()):
        with pytest.raises((TypeError, ValueError), match="JSON"):
            JsonSerializer()([value])


ENCODERS = pytest.mark.parametrize(
    "encoder_for",
    [lambda _: JsonSerializer(), lambda cls: Codec(cls).encode],
    ids=["json", "pubsub"],
)


@ENCODERS
def test_value_of_another_type_warns_only_once(encoder_for, caplog, recwarn):
    class Event(pydantic.BaseModel):
        id: str = pydantic.Field(default_factory=uuid4)

    encode = encoder_for(Event)
    for event in (Event(), Event(), Event()):
        assert json.loads(encode(event)) == {"id": str(event.id)}
    assert caplog.text.count("$.id") == 1
    assert [one for one in recwarn if one.category is UserWarning] == []


@ENCODERS
@pytest.mark.parametrize("spelling", ["null", "strings"])
def test_model_chooses_how_infinity_is_written(encoder_for, spelling):
    class Limit(Model, ser_json_inf_nan=spelling):
        pass

    encode = encoder_for(Limit)
    for limit in (Limit(item=math.inf), Limit(item=1), Limit(item=math.nan)):
        assert encode(limit).decode() == limit.model_dump_json()


@ENCODERS
def test_override_of_model_dump_is_honoured(encoder_for):
    for cls in (Hiding, Hiding, HidingInJson, HidingInJson):
        assert json.loads(encoder_for(cls)(cls(name="a", password="b"))) == {"name": "a"}


class Login(pydantic.BaseModel):
    name: str
    password: str = ""


class Hiding(Login):
    def model_dump(self, **options):
        return super().model_dump(exclude={"password"}, **options)


class HidingInJson(Login):
    def model_dump_json(self, **options):
        return super().model_dump_json(exclude={"password"}, **options)


class Disagreeing(Hiding):
    def model_dump_json(self, **options):
        return super().model_dump_json(indent=2, **options)


class Renaming(Hiding):
    name: str = pydantic.Field(serialization_alias="Name")


class WithoutOptions(Login):
    def model_dump(self):
        return {"name": self.name}


class Team(pydantic.BaseModel):
    members: list[Login]


def test_override_that_cannot_be_honoured_is_refused():
    encode = JsonSerializer()
    hiding = Hiding(name="a", password="b")
    assert encode({"user": [hiding]}) == b'{"user":[{"name":"a"}]}'
    encode(Team(members=[Login(name="a")]))  # later values of this class take the quick path
    for value in (
        Team(members=[hiding]),
        *(cls(name="a", password="b") for cls in (Disagreeing, Renaming, WithoutOptions)),
    ):
        with pytest.raises(ValueError, match=r"Field\(exclude=True\)"):
            encode(value)


class Loose(pydantic.BaseModel, extra="allow"):
    item: Any = pydantic.Field(None, serialization_alias="Item")
    table: dict = {}
    hidden: Any = pydantic.Field(None, exclude=True)


@pytest.mark.parametrize("number", [math.inf, -math.inf, math.nan])
@pytest.mark.parametrize(
    "encode",
    [
        JsonSerializer(),
        lambda value: JsonSerializer()([Holder(value)]),
        lambda value: Envelope(source="s", type="t", payload=value).to_message(),
        Codec(Loose).encode,
        lambda value: Codec(Holder).encode(Holder(value)),
    ],
)
def test_infinity_in_an_untyped_field_is_refused(encode, number):
    encode(Loose(item=1.0, hidden=number))
    items = [number, (None, [number]), {1, number}, Holder(number), Loose(item=number)]
    values = [Loose(item=item) for item in items]
    for value in (*values, Loose(table={1: number}), Loose(extra=number)):
        with pytest.raises(
            (ValueError, SchemaError, SerializationFailed), match="JSON cannot represent"
        ):
            encode(value)


def test_null_for_nan_can_still_be_chosen(caplog):
    class Cleaned(Model):
        @pydantic.field_serializer("item", when_used="json")
        def without_nan(self, item):
            return None if math.isnan(item) else item

    assert JsonSerializer(nan_as_null=True)(Loose(item=math.nan)) == b'{"Item":null,"table":{}}'
    assert JsonSerializer()(Cleaned(item=math.nan)) == b'{"item":null}'
    assert "can arrive as null" in caplog.text


def test_a_model_may_send_its_parent_as_an_id():
    class Node(pydantic.BaseModel):
        id: int
        parent: Any = None
        children: list[Any] = []

        @pydantic.field_serializer("parent")
        def as_id(self, parent):
            return parent.id if parent else 0

    root = Node(id=1)
    root.children.append(Node(id=2, parent=root))
    child = {"id": 2, "parent": 1, "children": []}
    assert json.loads(JsonSerializer()(root)) == {"id": 1, "parent": 0, "children": [child]}
