"""A model in a dict or a list gives the same bytes, or the same error, once its class is known."""

import math
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

import pydantic
import pytest

from ringlog.client import JsonSerializer
from ringlog.client.values.models import Converter


class Model(pydantic.BaseModel):
    item: Any = pydantic.Field(default=None, alias="Item")
    hidden: int = pydantic.Field(default=0, exclude=True)


class Computing(pydantic.BaseModel):
    number: int = 0

    @pydantic.field_serializer("number")
    def _write(self, number) -> float | pydantic.SecretStr:
        return [0.0, math.inf, pydantic.SecretStr("s")][number]


class Hiding(pydantic.BaseModel):
    password: str = ""

    def model_dump(self, **options):
        return super().model_dump(**options, exclude={"password"})


@pydantic.dataclasses.dataclass
class Aliased:
    item: int = pydantic.Field(default=0, alias="Item")


ITEMS = [1e20, 1e-7, math.nan, "é", "\ud800", "*" * 10, 2**70, {1: None}, b"ab", Decimal("1.50")]
ITEMS += [datetime(2020, 1, 1, tzinfo=UTC), pydantic.SecretStr("s"), Model(), Hiding(), object()]
MODELS = [Model(Item=item) for item in ITEMS]
MODELS += [Computing(number=1), Computing(number=2), Hiding(password="p"), Aliased(Item=1)]


def outcome(serialize, value):
    try:
        return serialize(value)
    except (TypeError, ValueError) as error:
        return repr(error)


@pytest.mark.parametrize("nan_as_null", [False, True])
@pytest.mark.parametrize("model", MODELS)
def test_known_class_changes_no_result(model, nan_as_null):
    used = JsonSerializer(nan_as_null=nan_as_null)
    used([Model(), Computing(), Hiding(), Aliased()])
    for value in {"a": model, 1: Decimal(1)}, [(model,), None], [model, math.nan]:
        assert outcome(used, value) == outcome(JsonSerializer(nan_as_null=nan_as_null), value)


def test_known_class_skips_the_conversion(monkeypatch):
    serialize = JsonSerializer()
    serialize(Model())
    monkeypatch.delattr(Converter, "dump")
    assert serialize({"a": Model(Item=1)}) == b'{"a":{"Item":1}}'
