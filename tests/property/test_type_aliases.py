"""An alias, `Annotated` or `NewType` behaves exactly as the type that it stands for."""

import dataclasses
import json
from datetime import date
from typing import Annotated, Any, Literal, NewType, TypeAliasType

import msgspec
import pydantic
from hypothesis import given
from hypothesis import strategies as st

from ringlog.client import InvalidArgument, JsonSerializer, Record
from ringlog.client.values.annotations import resolve
from ringlog.client.values.typed_values import typed_deserializer
from ringlog.envelope import Envelope
from ringlog.pubsub.codec import Codec
from ringlog.pubsub.errors import SchemaError
from ringlog.schemas.derivation import avro_schema
from ringlog.tools.cli.worker.function import load
from ringlog.tools.cli.worker.values import value_settings


@dataclasses.dataclass
class Deposit:
    kind: Literal["deposit"]
    cents: int


@dataclasses.dataclass
class Withdrawal:
    kind: Literal["withdrawal"]
    cents: int


class Charge(pydantic.BaseModel):
    cents: int


class Refund(pydantic.BaseModel):
    cents: int


type Noted[T] = Annotated[T, "a note"]
type ListOf[T] = list[T]
type ByName[T] = dict[str, Noted[T]]
type Either[A, B] = A | B
type Change[T] = Record[T]

EXAMPLES = {
    int: 3,
    str: "text",
    bytes: b"text",
    date: date(2026, 1, 31),
    Any: 3,
    Annotated[int, msgspec.Meta(gt=5)]: 3,
    Annotated[str, msgspec.Meta(max_length=4)]: "text",
    Deposit: Deposit("deposit", 1),
    Withdrawal: Withdrawal("withdrawal", 2),
    Charge: Charge(cents=3),
    Refund: Refund(cents=4),
}
DISGUISES = (
    lambda kind: kind,
    lambda kind: TypeAliasType("Alias", kind),
    lambda kind: NewType("New", kind),
    lambda kind: Annotated[kind, "a note"],
    lambda kind: Noted[kind],
)
INVALID = (None, b"", b"null", b"longer text", b"[]", b"{}", b'{"kind": 1, "cents": "x"}')
REFUSALS = (InvalidArgument, SchemaError, TypeError, ValueError)


@st.composite
def disguised(draw, kind):
    for disguise in draw(st.lists(st.sampled_from(DISGUISES), max_size=2)):
        kind = disguise(kind)
    return kind


@st.composite
def types(draw, depth=2):
    """Draw a type, the same type under other names, and a value of it."""
    shape = draw(st.sampled_from(["one", "union", "list", "dict", "optional"][: 5 if depth else 2]))
    is_generic = draw(st.booleans())
    if shape == "one":
        plain = other = draw(st.sampled_from(list(EXAMPLES)))
        value = EXAMPLES[plain]
    elif shape == "union":
        first, second = draw(st.sampled_from([(Deposit, Withdrawal), (Charge, Refund), (int, str)]))
        one, two = draw(disguised(first)), draw(disguised(second))
        plain, other = first | second, Either[one, two] if is_generic else one | two
        value = EXAMPLES[draw(st.sampled_from([first, second]))]
    else:
        plain, other, value = draw(types(depth - 1))
        if shape == "list":
            plain, other, value = list[plain], (ListOf if is_generic else list)[other], [value]
        elif shape == "dict":
            other = ByName[other] if is_generic else dict[str, other]
            plain, value = dict[str, plain], {"name": value}
        else:
            plain, other, value = plain | None, other | None, draw(st.sampled_from([value, None]))
    return plain, draw(disguised(other)), value


def outcome(call, *arguments):
    """Return the result as text, because each side has its own class for a field's holder."""
    try:
        return repr(call(*arguments))
    except REFUSALS as error:
        return type(error)


def encoded(value):
    return msgspec.json.encode(value, enc_hook=pydantic.BaseModel.model_dump)


def behaviour(kind, value):
    """Return what each entry that takes a type makes of the value, and of some invalid data."""

    def through_pubsub():
        body = Codec(kind).encode(value)
        return body, Codec(kind).decode(body)

    def consume(data, deserializer):
        return typed_deserializer(kind, deserializer)(data)

    return {
        "consumer": [outcome(consume, data, None) for data in (encoded(value), *INVALID)],
        "own deserializer": outcome(consume, encoded(value), json.loads),
        "pub/sub": outcome(through_pubsub),
        "Avro": outcome(avro_schema, kind),
    }


@given(types())
def test_as_the_type_of_a_value(drawn):
    plain, other, value = drawn
    assert behaviour(other, value) == behaviour(plain, value)


@given(types(), st.booleans())
def test_as_the_type_of_a_field(drawn, is_model):
    def with_field(kind):
        if is_model:
            holder = pydantic.create_model("Holder", field=(kind, ...))
        else:
            holder = dataclasses.make_dataclass("Holder", [("field", kind)])
        value = holder(field=drawn[2])
        serializer = JsonSerializer()
        # Without a union, only the first object of a class is read back.
        return behaviour(holder, value), [outcome(serializer, value) for _ in range(2)]

    assert with_field(drawn[1]) == with_field(drawn[0])


@given(st.data(), types(depth=1), st.sampled_from([None, "json", "text"]), st.booleans())
def test_as_the_annotation_of_a_worker(data, drawn, value_format, has_batches):
    plain, other, value = drawn
    wrappers = [
        (plain, other),
        (Record[plain], Record[other]),
        (Record[plain], Change[other]),
        (Record, Record),
        (Envelope, Envelope),
    ]
    plain, other = data.draw(st.sampled_from(wrappers))
    other = data.draw(disguised(other))
    if data.draw(st.booleans()):
        plain, other = list[plain], data.draw(disguised(ListOf[other]))

    def start(kind):
        def handle(argument: kind): ...

        function = load(handle)
        if has_batches:
            function = function.for_batches()
        else:
            function.check_takes_one(is_json=value_format == "json")
        settings = value_settings(function, value_format, None)
        kind, deserializer = settings["value_type"], settings.get("value_deserializer")
        read = kind and outcome(typed_deserializer(kind, deserializer), encoded(value))
        return function.parameter_class, read

    assert outcome(start, other) == outcome(start, plain)


def test_arguments_go_by_the_declared_order_and_defaults():
    type Inverse[K, V = str] = dict[V, K]
    type Second[A, B] = B
    assert resolve(Inverse[int]) == resolve(Second[bytes, Inverse[int, str]]) == dict[str, int]
