"""The types that `--column-type` gives to text. No number loses a digit."""

import re
from collections.abc import Callable, Sequence
from decimal import Decimal

import msgspec

from ringlog.client.errors import InvalidArgument

_INTEGER = re.compile(r"([-+]?[0-9]{1,1000})(\.00?)?")
"""pandas writes 7.0 in a column with gaps. But 7.000 may mean seven thousand."""
_NUMBER = re.compile(r"[-+]?([0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][-+]?[0-9]{1,3})?")
_TRUE = frozenset({"true", "t", "yes", "y", "1"})
_FALSE = frozenset({"false", "f", "no", "n", "0"})


def _integer(text: str) -> int:
    if (found := _INTEGER.fullmatch(text)) is None:
        raise ValueError("an int has only digits and a sign, and a missing one is an empty cell")
    return int(found[1])


def _number(text: str) -> msgspec.Raw:
    if not _NUMBER.fullmatch(text):
        if re.fullmatch(r"nan|[-+]?inf(inity)?", text.lower()):  # strings, as in a table's floats
            return msgspec.Raw(f'"{Decimal(text)}"')
        raise ValueError(
            "a float looks like -1234.5, without a comma or a unit, and a missing one is empty"
        )
    return msgspec.Raw(str(Decimal(text)))


def _boolean(text: str) -> bool:
    word = text.lower()
    if word not in _TRUE and word not in _FALSE:
        raise ValueError("a bool is true or false, yes or no, or 1 or 0")
    return word in _TRUE


def _json(text: str) -> msgspec.Raw:
    try:
        return msgspec.Raw(msgspec.json.format(text, indent=-1))
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(f"the column's type is json, but {error}") from None


_TYPES: dict[str, Callable[[str], object]] = {
    "int": _integer,
    "float": _number,
    "bool": _boolean,
    "json": _json,
    "string": str,
}


def parse_column_types(pairs: Sequence[str]) -> dict[str, str]:
    """Return the type of each column that the options name. Raises InvalidArgument."""
    types = {}
    for pair in pairs:
        name, _, kind = pair.rpartition("=")
        if not name or kind not in _TYPES:
            raise InvalidArgument(
                f"invalid --column-type {pair!r}",
                hint=f"write NAME=TYPE with one of {', '.join(_TYPES)}, once for each column",
            )
        types[name] = kind
    return types


def typed(text: str | None, kind: str) -> object:
    """Return a cell for msgspec to encode. Raises ValueError, whose text says what is expected."""
    if text is None or kind == "string":
        return text
    return _TYPES[kind](text.strip()) if text.strip() else None
