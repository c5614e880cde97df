"""Unions of classes as typed values, and pydantic base classes that set options."""

import json
from dataclasses import dataclass
from typing import Literal

import pydantic
import pytest

from ringlog.client import InvalidArgument, JsonSerializer
from ringlog.client.values.typed_values import typed_deserializer


@dataclass
class Deposit:
    cents: int


@dataclass
class Withdrawal:
    cents: int
    machine: int


@dataclass
class Fee:
    cents: int
    kind: Literal["fee"] = "fee"


@dataclass
class Refund:
    cents: int


@pytest.mark.parametrize("deserializer", [None, json.loads])
def test_union_of_dataclasses_is_decoded_by_keys_and_tags(deserializer):
    decode = typed_deserializer(Deposit | Withdrawal | Fee | None, deserializer)
    for value in (Deposit(1), Withdrawal(2, 7), Fee(3)):
        assert decode(JsonSerializer()(value)) == value
    assert decode(b"null") is None
    assert decode(b'{"cents":1,"added_later":2}') == Deposit(1)
    with pytest.raises(ValueError, match="machine"):  # it would be a valid Deposit
        decode(b'{"cents":1,"machine":"x"}')
    with pytest.raises(ValueError, match="Expected `object`"):
        decode(b"[]")


def test_union_that_cannot_be_decoded_is_refused_at_once():
    with pytest.raises(InvalidArgument, match=r"have the same fields.*Literal"):
        typed_deserializer(Deposit | Refund, None)
    with pytest.raises(InvalidArgument, match="a union inside another type"):
        typed_deserializer(list[Deposit | Withdrawal], None)


class Credit(pydantic.BaseModel):
    cents: int


class Debit(pydantic.BaseModel):
    cents: int


class Booking(pydantic.BaseModel):
    event: Credit | Debit


@dataclass
class Day:
    booking: Booking


@pytest.mark.parametrize("wrap", [lambda one: one, Day])
def test_every_value_of_a_union_is_checked(wrap):
    serialize = JsonSerializer()
    for _ in range(2):
        assert b"cents" in serialize(wrap(Booking(event=Credit(cents=1))))
        with pytest.raises(ValueError, match=r"Debit would arrive as Credit.*Literal"):
            serialize(wrap(Booking(event=Debit(cents=1))))


@pytest.mark.parametrize("option", ["exclude_none", "by_alias"])
def test_base_class_may_set_an_option(option):
    class Base(pydantic.BaseModel):
        def model_dump(self, **options):
            return super().model_dump(**{option: True, **options})

    class Address(Base):
        post_code: str = pydantic.Field(alias="postCode" if option == "by_alias" else "post_code")
        floor: int | None = None

    class Customer(Base):
        address: Address

    customer = Customer(address={"postCode": "1", "post_code": "1"})
    data = JsonSerializer()(customer)
    assert json.loads(data) == customer.model_dump()
    assert typed_deserializer(Customer, None)(data) == customer
