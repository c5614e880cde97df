"""A worker's annotations in current Python: aliases, and names that only type checkers have."""

import multiprocessing
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Literal, NewType, TypedDict

import msgspec
import pydantic
import pytest

from ringlog.client import Consumer, InvalidArgument, JsonSerializer, Record
from ringlog.client.values.typed_values import typed_deserializer
from ringlog.envelope import Envelope
from ringlog.pubsub import get_pubsub
from ringlog.schemas import AvroDeserializer, avro_schema
from ringlog.testing import run_worker

if TYPE_CHECKING:
    from collections.abc import Iterator
    from decimal import Decimal

NOWHERE = "127.0.0.1:1"


@dataclass
class Customer:
    plan: str


class Charge(pydantic.BaseModel):
    cents: int


class Refund(pydantic.BaseModel):
    cents: int


class Page[T](pydantic.BaseModel):
    items: list[T]


class Unfinished(pydantic.BaseModel):
    total: Decimal


@pydantic.dataclasses.dataclass
class UnfinishedDataclass:
    total: Decimal


class InModel(pydantic.BaseModel):
    orders: list[Unfinished]


@dataclass
class InDataclass:
    order: Unfinished | None


@dataclass
class Event[T]:
    payload: T


class Audit(pydantic.BaseModel):
    event: Event[Customer]


@dataclass
class Signed[T]:
    payload: T
    signature: bytes


type Change[T] = Record[T | None]
type Quoted = list["Customer"]
type Pages[Item] = list[Page[Item]]
type Actions = Charge | Refund | list[Actions]
type Numbers = int | list[Numbers]
type Prices = list[Decimal]


def test_records_arrive_whole_through_an_alias():
    def apply(change: Annotated[Change[Customer], "a note"]):
        seen.append((change.key, change.value))

    seen = []
    run_worker(apply, [Record(key=b"ann", value={"plan": "basic"})])
    assert seen == [(b"ann", Customer("basic"))]


def test_only_the_annotation_of_the_value_is_evaluated():
    @dataclass
    class Order:
        id: int

    # The last annotation is valid only for type checkers, and raises TypeError.
    def lines(order: Order, tax: Decimal = 0, out: multiprocessing.Queue[int] = ...) -> Iterator:
        yield order.id

    def lifespan() -> Iterator[None]:
        yield

    assert run_worker(lines, [{"id": 7}], output="lines", lifespan=lifespan).outputs == [7]


def test_an_undefined_name_in_the_annotation_is_refused():
    def book(prices: Record[list[Decimal]]): ...

    with pytest.raises(InvalidArgument, match=r"(?s)book.*'Decimal' is not defined.*TYPE_CHECKING"):
        run_worker(book, [])


@pytest.mark.parametrize(
    "kind",
    [Unfinished, UnfinishedDataclass, InModel, InDataclass, Prices, Unfinished | None],
    ids=["model", "pydantic dataclass", "in a model", "in a dataclass", "alias", "optional"],
)
def test_an_undefined_name_inside_the_type_is_refused(kind, tmp_path):
    def book(order: kind): ...

    undefined = "'Decimal' is not defined"
    with pytest.raises(InvalidArgument, match=f"(?s){undefined}.*TYPE_CHECKING"):
        run_worker(book, [])
    with pytest.raises(InvalidArgument, match=undefined):
        Consumer("t", bootstrap_servers=NOWHERE, value_type=kind, value_deserializer=bytes)
    with pytest.raises(NameError, match=undefined):
        AvroDeserializer(f"http://{NOWHERE}", kind)
    with (
        get_pubsub(pubsub_backend="memory", pubsub_state_dir=str(tmp_path)) as pubsub,
        pytest.raises(TypeError, match=undefined),
    ):
        pubsub.create_consumer("flow:tg:orders", "billing", kind)


def test_a_record_is_never_parsed_from_a_value():
    def apply(change: Record[Customer] | None): ...

    with pytest.raises(InvalidArgument, match="a Record holds the value"):
        run_worker(apply, [])
    with pytest.raises(InvalidArgument, match="a Record holds the value"):
        Consumer("t", bootstrap_servers=NOWHERE, value_type=Change[Customer])


@pytest.mark.parametrize(
    ("kind", "data", "value"),
    [
        (Quoted, b'[{"plan": "a"}]', [Customer("a")]),
        (Pages[Charge], b'[{"items": [{"cents": 1}]}]', [Page[Charge](items=[Charge(cents=1)])]),
        (Actions, b'[[{"cents": 1}]]', [[Charge(cents=1)]]),
        (NewType("Sku", str), b"tea", "tea"),
    ],
    ids=["quoted", "generic model", "recursive", "text"],
)
def test_a_value_is_read_through_an_alias(kind, data, value):
    assert typed_deserializer(kind, None)(data) == value


def test_an_alias_keeps_its_constraints():
    type Sku = Annotated[str, msgspec.Meta(max_length=3)]
    type Charges = Annotated[list[Charge], pydantic.Field(min_length=1)]
    for kind, data in ((Sku, b"coffee"), (Charges, b"[]")):
        with pytest.raises(ValueError, match=r"length|at least"):
            typed_deserializer(kind, None)(data)


def test_an_alias_that_msgspec_would_misread_in_a_field_is_refused():
    type Inverse[K, V] = dict[V, K]

    @dataclass
    class Stock:
        counts: Inverse[int, str]

    with pytest.raises(InvalidArgument, match="Stock has the alias Inverse"):
        typed_deserializer(Stock, None)


def test_a_recursive_alias_without_pydantic_is_refused():
    with pytest.raises(InvalidArgument, match="contains itself"):
        typed_deserializer(Numbers, None)


def test_a_recursive_alias_hides_no_union():
    class Payment(pydantic.BaseModel):
        action: Actions

    serializer = JsonSerializer()
    serializer(Payment(action=Charge(cents=1)))
    with pytest.raises(ValueError, match="Refund would arrive as Charge"):
        serializer(Payment(action=[Refund(cents=1)]))


def test_a_recursive_alias_without_classes_is_any_json_in_avro():
    def schema(kind):
        return avro_schema(pydantic.create_model("Event", data=(kind, ...)))

    assert schema(pydantic.JsonValue) == schema(Numbers) == schema(object)


def test_an_envelope_takes_an_alias_of_a_union():
    @dataclass
    class Closed:
        kind: Literal["closed"]

    type Event = Customer | Closed

    def read(record: Record):
        seen.append(Envelope.from_record(record, Event).payload)

    seen = []
    message = Envelope(payload=Closed("closed"), type="closed", source="shop").to_message()
    run_worker(read, [Record(value=message["value"], headers=message["headers"])])
    assert seen == [Closed("closed")]


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Event[Charge], Event(Charge(cents=1))),
        (Audit, Audit(event=Event(Customer("basic")))),
        (Event[Event[int | None]], Event(Event(None))),
    ],
    ids=["of a model", "in a model", "of None"],
)
def test_a_generic_dataclass_arrives_whole(kind, value, tmp_path):
    assert typed_deserializer(kind, None)(JsonSerializer()(value)) == value
    with get_pubsub(pubsub_backend="memory", pubsub_state_dir=str(tmp_path)) as pubsub:
        consumer = pubsub.create_consumer("flow:tg:events", "audit", kind)
        pubsub.create_producer("flow:tg:events", kind).send(value)
        assert consumer.receive(timeout_millis=30_000).value() == value


def test_a_generic_class_of_a_model_is_a_record_in_avro():
    class Reply[T](TypedDict):
        payload: T

    for kind in (Event[Charge], Reply[Charge]):
        assert avro_schema(kind)["fields"] == [{"name": "payload", "type": avro_schema(Charge)}]


@pytest.mark.parametrize("kind", [Signed[Charge], Signed[Charge | Refund], Signed[int] | Charge])
def test_bytes_that_pydantic_would_leave_in_base64_are_refused(kind):
    with pytest.raises(InvalidArgument, match="misread the bytes in Signed"):
        typed_deserializer(kind, None)
