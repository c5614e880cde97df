"""A value that JSON writes as text is refused where it would arrive as a `str`."""

from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import StrEnum
from typing import Any, Literal
from uuid import UUID

import msgspec
import pydantic
import pytest

from ringlog.client import JsonSerializer, SerializationFailed
from ringlog.client.values.typed_values import typed_deserializer
from ringlog.envelope import Envelope
from ringlog.pubsub import SchemaError, get_pubsub

PRICE = Decimal("9.50")
REFUSAL = r"would arrive as str - at `\$.*Literal.* \| str` in that order"


class Offer(pydantic.BaseModel):
    price: str | Decimal


@dataclass
class Mail:
    offer: Offer


@dataclass
class Line:
    price: str | Decimal


class Parcel(msgspec.Struct):
    offer: Offer


class Size(StrEnum):
    SMALL = "small"


@pytest.mark.parametrize(
    ("hint", "text", "value"),
    [
        (str | Decimal, "on request", PRICE),
        (str | Decimal | None, None, PRICE),
        (list[str | Decimal], [], ["free", PRICE]),
        (set[str | Decimal], {"free"}, {"free", PRICE}),
        (dict[str, str | Decimal], {}, {"net": PRICE}),
        (Offer, Offer(price="free"), Offer(price=PRICE)),
        (Line, Line("free"), Line(PRICE)),
        (pydantic.RootModel[str | Decimal], "free", PRICE),
        (str | datetime, "never", datetime(2026, 1, 31, tzinfo=UTC)),
        (str | pydantic.AwareDatetime, "never", datetime(2026, 1, 31, tzinfo=UTC)),
        (str | pydantic.PastDate, "never", date(2020, 1, 31)),
        (dict[str, str | int | datetime], {"at": 1}, {"at": datetime(2026, 1, 31, tzinfo=UTC)}),
        (list[Offer], [Offer(price="free")], [Offer(price="free"), Offer(price=PRICE)]),
        (str | date, "never", date(2026, 1, 31)),
        (date | str | Decimal, "never", PRICE),
    ],
)
def test_every_such_value_is_refused(hint, text, value):
    model = pydantic.create_model("Model", x=(hint, ...))
    to_json = JsonSerializer()
    for _ in range(2):
        assert typed_deserializer(model, None)(to_json(model(x=text))) == model(x=text)
        for sent in (model(x=value), [model(x=value)], {"model": model(x=value)}):
            with pytest.raises(ValueError, match=REFUSAL):
                to_json(sent)


@pytest.mark.parametrize("wrap", [lambda offer: offer, Mail, Parcel])
def test_envelopes_and_pubsub_refuse_it_too(wrap, tmp_path):
    text = wrap(Offer(price="on request"))
    amount = wrap(Offer(price=PRICE))
    Envelope(source="shop", type="offer", payload=text).to_message()
    with pytest.raises(SerializationFailed, match=REFUSAL):
        Envelope(source="shop", type="offer", payload=amount).to_message()
    with get_pubsub(pubsub_backend="memory", pubsub_state_dir=tmp_path) as pubsub:
        producer = pubsub.create_producer("offers", type(text))
        producer.send(text)
        with pytest.raises(SchemaError, match=REFUSAL):
            producer.send(amount)


def test_an_earlier_field_that_changes_does_not_hide_it():
    class Counted(pydantic.BaseModel):
        reads: int
        price: str | Decimal

        def model_post_init(self, _context):
            self.reads += 1

    assert JsonSerializer()(Counted(reads=0, price="free")) == b'{"reads":1,"price":"free"}'
    with pytest.raises(ValueError, match=REFUSAL):
        JsonSerializer()(Counted(reads=0, price=PRICE))


@pytest.mark.parametrize(
    ("hint", "value", "received"),
    [
        (Decimal | Literal["on request"], PRICE, PRICE),
        (Decimal | None, PRICE, PRICE),
        (Decimal | str, PRICE, PRICE),
        (str | UUID, UUID(int=7), UUID(int=7)),
        (str | Decimal, "9.50", "9.50"),
        (str | Decimal | int, 9, 9),
        (str | Size, Size.SMALL, "small"),
        (Any, PRICE, "9.50"),
        (dict[str, Any], {"net": PRICE}, {"net": "9.50"}),
    ],
)
def test_similar_values_are_sent(hint, value, received):
    model = pydantic.create_model("Model", x=(hint, ...), note=(str | Decimal, ""))
    to_json = JsonSerializer()
    for _ in range(2):
        assert typed_deserializer(model, None)(to_json(model(x=value))).x == received


@pytest.mark.parametrize(
    "value", [PRICE, date(2026, 1, 31), datetime(2026, 1, 31, tzinfo=UTC), time(9), timedelta(1)]
)
def test_only_the_first_value_is_read_back_if_str_comes_last(value):
    reads = []

    class Model(pydantic.BaseModel):
        x: type(value) | str

        def model_post_init(self, _context):
            reads.append(self.x)

    model = Model(x=value)
    to_json = JsonSerializer()
    for _ in range(3):
        to_json(model)
    assert reads == [value, value]  # its creation, and one read


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (str | datetime, "never"),
        (str | Decimal | float, 9.5),
        (date | str | Decimal, date(2026, 1, 31)),
        (pydantic.AwareDatetime | str, datetime(2026, 1, 31, tzinfo=UTC)),
        (dict[str, str | int | datetime], {"seen": "never"}),
        (list[Offer], [Offer(price="free")]),
    ],
)
def test_a_value_that_cannot_become_text_is_not_read_back_again(hint, value):
    reads = []

    class Model(pydantic.BaseModel):
        x: hint
        total: Decimal = PRICE

        def model_post_init(self, _context):
            reads.append(self.x)

    model = Model(x=value)
    to_json = JsonSerializer()
    for sent in (model, model, [model], {"model": model}):
        to_json(sent)
    assert reads == [value, value]  # its creation, and one read


def test_a_field_with_its_own_serializer_is_meant_to_change():
    class Label(pydantic.BaseModel):
        price: str | Decimal
        note: str | Decimal = ""

        @pydantic.field_serializer("price")
        def with_currency(self, price):
            return f"{price} EUR"

    assert JsonSerializer()(Label(price=PRICE)) == b'{"price":"9.50 EUR","note":""}'


def test_a_dataclass_that_no_consumer_can_have_is_sent():
    assert JsonSerializer()(Line(PRICE)) == b'{"price":"9.50"}'
