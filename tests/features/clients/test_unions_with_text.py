"""A model whose union has `str` beside a type that JSON writes as text is sent as declared."""

from datetime import UTC, datetime
from decimal import Decimal

import pydantic
import pytest

from ringlog.client import JsonSerializer

NOON = datetime(2026, 1, 31, 12, tzinfo=UTC)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (str | Decimal, Decimal("9.50")),
        (str | datetime, NOON),
        (str | pydantic.AwareDatetime, NOON),
        (dict[str, str | int | datetime], {"seen": NOON}),
    ],
)
def test_it_is_refused_only_if_every_value_is_checked(hint, value):
    model = pydantic.create_model("Model", x=(hint, ...))(x=value)
    to_json = JsonSerializer()
    for _ in range(2):
        assert to_json(model) == model.model_dump_json().encode()
    with pytest.raises(ValueError, match="would arrive as str"):
        JsonSerializer(check_every_value=True)(model)
