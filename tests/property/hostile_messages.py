"""Generate wire messages of any type with values that a hostile or broken peer might send.

The values have the right type but are extreme. Most are mixed with plausible values, so that the
message gets past the first validation.
"""

import random
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
from msgspec import inspect

INTEGERS = [
    *(-(2**63), -(2**31) - 1, -(2**31), -1001, -3, -2, -1, 0, 1, 2, 7, 1000, 2**31 - 1, 2**31),
    *(2**53, 2**63 - 1, 2**63, 2**64 - 1),
]
TEXTS = [
    *("", ".", "..", "t", "g", "t.g.dlq", "__groups", "../t", "a/b", "a\0b", "\x1b[2J", "\n", " "),
    *("x" * 249, "x" * 250, "x" * 3_000, "\u202e\ud7ff", "None", "-1", "1e999", "9" * 5000),
]
BYTES = [b"", b"\0" * 16, b"x" * 15, b"x" * 17, b"\xff" * 16, b"x" * 3_000]
EDGES: dict[type[inspect.Type], list[Any]] = {
    inspect.IntType: INTEGERS,
    inspect.StrType: TEXTS,
    inspect.BytesType: BYTES,
    inspect.BoolType: [False, True],
    inspect.FloatType: [0.0, -1.0, 1.5, 1e308, float("inf"), float("nan")],
    inspect.NoneType: [None],
    inspect.RawType: [msgspec.Raw(data) for data in (b"\xc0", b"\x90", b"\x01", b"\xc1")],
}


class Hostile:
    """Generates random values of a type.

    `likely` maps field names to plausible values, which are used nine times out of ten.
    """

    def __init__(self, rng: random.Random, likely: Mapping[str, Sequence[Any]]) -> None:
        self._rng = rng
        self._likely = likely

    def message(self, kind: type[Any]) -> Any:
        """Return a random value of type `kind` in its wire form, as lists and dicts."""
        return self._value(inspect.type_info(kind))

    def _field(self, field: inspect.Field) -> Any:
        likely = self._likely.get(field.name)
        if likely and self._rng.random() < 0.9:
            return self._rng.choice(likely)
        return self._value(field.type)

    def _value(self, info: inspect.Type) -> Any:
        rng = self._rng
        match info:
            case inspect.StructType():
                tag = [] if info.tag is None else [(info.tag_field or "", info.tag)]
                # A field of a custom type exists only in memory.
                sent = [row for row in info.fields if not isinstance(row.type, inspect.CustomType)]
                fields = [*tag, *((row.encode_name, self._field(row)) for row in sent)]
                return [value for _, value in fields] if info.array_like else dict(fields)
            case inspect.NamedTupleType():
                return [self._field(field) for field in info.fields]
            case inspect.ListType():
                return self._items(info.item_type)
            case inspect.VarTupleType():
                return tuple(self._items(info.item_type))
            case inspect.TupleType():
                return tuple(self._value(item) for item in info.item_types)
            case inspect.DictType():
                keys = self._items(info.key_type)
                return {key: self._value(info.value_type) for key in keys}
            case inspect.UnionType():
                return self._value(rng.choice(info.types))
            case inspect.EnumType():
                return rng.choice([member.value for member in info.cls])
            case inspect.LiteralType():
                return rng.choice([*info.values, *TEXTS[:1]])
            case _:
                return rng.choice(EDGES[type(info)])

    def _items(self, info: inspect.Type) -> list[Any]:
        return [self._value(info) for _ in range(self._rng.choice([0, 1, 1, 1, 1, 2, 3, 40]))]


def damaged(rng: random.Random, data: bytes) -> bytes:
    """Return `data` with a few bytes changed, inserted or removed, or sometimes unchanged."""
    out = bytearray(data)
    for _ in range(rng.choice([0, 1, 1, 2, 5])):
        place = rng.randrange(len(out) + 1)
        match rng.randrange(4):
            case 0:
                out[place : place + 1] = bytes([rng.choice([0, 1, 0x7F, 0x80, 0xC0, 0xDD, 0xFF])])
            case 1:
                out[place:place] = rng.randbytes(rng.randrange(1, 9))
            case 2:
                del out[place : place + rng.randrange(1, 9)]
            case _:
                del out[place:]
    return bytes(out)
