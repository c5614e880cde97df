"""How dataclass messages are encoded, decoded and checked."""

import json
from dataclasses import dataclass, field

import pytest

from ringlog.pubsub import SchemaError


@dataclass
class Part:
    code: str
    note: str | None
    inner: Part | None = None


@dataclass
class Order:
    number: int
    paid: bool = False
    price: float = 0.0
    text: str | None = None
    blob: bytes | None = None
    tags: list[str] = field(default_factory=list)
    parts: list[Part] | None = None
    by_name: dict[str, Part] = field(default_factory=dict)


@pytest.fixture
def transfer(memory, topic):
    def send_and_receive(message, send_as, receive_as):
        consumer = memory.create_consumer(topic, "reader", receive_as, temporary=True)
        memory.create_producer(topic, send_as).send(message)
        return consumer.receive(0).value()

    return send_and_receive


def test_all_field_types_round_trip(transfer):
    part = Part("a", None, Part("b", "inner"))
    order = Order(1, True, 2.5, "Zoë", b"\xff\x00", ["x"], [part], {"main": part})
    assert transfer(order, Order, Order) == order


def test_none_is_omitted_and_empty_values_are_kept(transfer):
    order = Order(0, text="", parts=[Part("", None)])
    assert json.loads(transfer(order, Order, bytes)) == {
        "number": 0,
        "paid": False,
        "price": 0.0,
        "text": "",
        "tags": [],
        "parts": [{"code": ""}],
        "by_name": {},
    }


@pytest.mark.parametrize(
    "body", [b'{"number": 1}', b'{"number": 1, "added": [2]}', b'{"number": 1, "tags": null}']
)
def test_missing_null_and_unknown_fields(transfer, body):
    assert transfer(body, bytes, Order) == Order(1)


@pytest.mark.parametrize(
    ("message", "named"),
    [
        (Order("1"), r"\$\.number"),
        (Order(None), "number"),
        (Order(1, blob="text"), r"\$\.blob"),
        (Order(1, text=b"bytes"), r"\$\.text"),
        (Order(1, parts=[Part(7, None)]), r"\$\.parts\[0\]\.code"),
        (Order(1, price=float("nan")), r"\$\.price"),
        (Order(1, tags=[object()]), r"\$\.tags\[0\]"),
        ("an order", "Order"),
    ],
)
def test_wrong_value_is_refused_with_the_name_of_the_field(memory, topic, message, named):
    consumer = memory.create_consumer(topic, "reader", bytes)
    with pytest.raises(SchemaError, match=named):
        memory.create_producer(topic, Order).send(message)
    with pytest.raises(TimeoutError):
        consumer.receive(0)


def test_convert_text_accepts_str_for_bytes_and_the_reverse(memory, topic):
    consumer = memory.create_consumer(topic, "reader", Order)
    producer = memory.create_producer(topic, Order, convert_text=True)
    producer.send(Order(1, blob="é", parts=[Part("é".encode(), None)]))
    assert consumer.receive().value() == Order(1, blob="é".encode(), parts=[Part("é", None)])


def test_unusable_schema_is_refused_before_the_topic_is_created(memory, topic):
    @dataclass
    class Ambiguous:
        value: str | bytes

    with pytest.raises(TypeError, match="Ambiguous cannot be used as a schema"):
        memory.create_producer(topic, Ambiguous)
    assert not memory.topic_exists(topic)
