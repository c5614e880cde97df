"""Seeded generators of types with their values, and a registry that needs no server."""

import dataclasses
import enum
import json
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Any, Literal, NamedTuple
from uuid import UUID

import fastavro
import msgspec
import pydantic

from ringlog.schemas import SchemaRefused, SchemaRegistry
from ringlog.services.schema_registry import avro_rules

REQUIRED = object()


class LocalRegistry(SchemaRegistry):
    """One subject at level BACKWARD, judged by the real registry's rules."""

    def __init__(self):
        self.texts = []

    def call(self, method, *path, query="", body=None):
        if method == "POST":
            fastavro.parse_schema(json.loads(body["schema"]))
            if self.texts and (problems := avro_rules.problems([body["schema"]], self.texts[-1:])):
                raise SchemaRefused(json.dumps(problems))
            self.texts.append(body["schema"])
            return {"id": len(self.texts)}
        if path[-1] != "versions":
            return {"id": path[-1], "schema": self.texts[path[-1] - 1]}
        return [{"subject": "s"}] if path[0] == "schemas" else range(1, len(self.texts) + 1)


class Kind(NamedTuple):
    hint: Any
    value: Callable[[], Any]


class Size(enum.Enum):
    SMALL = "small"
    LARGE = "large"


MOMENT = datetime(2001, 2, 3, 4, 5, 6, 7, UTC)
SAFE = [
    (bool, [True, False]),
    (int, [0, -1, 2**62 + 1]),
    (float, [0.1, -2.5e300]),
    (float | int, [0.5, 2**62 + 1]),
    (str, ["", "é\0", "null"]),
    (bytes, [b"", b"abcd"]),
    (Decimal, [Decimal("1.10"), Decimal(-3)]),
    (UUID, [UUID(int=7)]),
    (date, [date(1969, 12, 31)]),
    (datetime, [MOMENT]),
    (timedelta, [timedelta(seconds=1.5)]),
    (Size, list(Size)),
    (Literal["a", "b c"], ["a", "b c"]),
    (tuple[int, str], [(1, "a")]),
    (frozenset[int], [frozenset({1, 2})]),
    (Any, [1, "a", {"b": [None]}]),
]
RISKY = [
    (Any, [{1: 2, "1": 3}, float("inf")]),
    (int, [2**70]),
    (float, [float("inf")]),
    (bytes, [b"\xff"]),
    (datetime, [MOMENT.replace(tzinfo=None)]),
]
"""Values that some formats cannot carry."""


def make_class(style, name, fields, aliases=None, **options):
    """Return a class. `fields` maps names to pairs of a type and a default, or `REQUIRED`."""
    field = {"dataclass": dataclasses.field, "struct": msgspec.field}.get(style, pydantic.Field)
    rows = []
    for key, (hint, default) in fields.items():
        settings = dict((aliases or {}).get(key, {}))
        if isinstance(default, int | float | str | bytes | enum.Enum | date | None):
            settings["default"] = default
        elif default is not REQUIRED:
            settings["default_factory"] = _constant(default)
        rows.append((key, hint, field(**settings)))
    if style == "dataclass":
        return dataclasses.make_dataclass(name, rows, kw_only=True)
    if style == "struct":
        return msgspec.defstruct(name, rows, kw_only=True, **options)
    if style == "model":
        return pydantic.create_model(name, __config__=options, **{row[0]: row[1:] for row in rows})
    body = {key: one for key, _, one in rows} | {"__annotations__": {k: h for k, h, _ in rows}}
    return pydantic.dataclasses.dataclass(type(name, (), body), kw_only=True)


def _constant(value):
    return lambda: value


class Types:
    """Generates classes. If `is_risky` stays False, every format must accept their values."""

    def __init__(self, random):
        self.random = random
        self.is_risky = False
        self.count = 0

    def record(self, style, depth, *, is_tagged=False):
        random = self.random
        self.count += 1
        name = f"Class{self.count}"
        kinds = {f"field_{n}": self.any(style, depth) for n in range(random.randint(1, 3))}
        fields = {k: (v.hint, random.choice([REQUIRED, v.value()])) for k, v in kinds.items()}
        options = {}
        aliases = {}
        inputs = {key: key for key in kinds}
        if style == "struct":
            options = {"rename": random.choice([None, "camel"]), "tag": is_tagged}
            options["omit_defaults"] = random.random() < 0.5
        elif style != "dataclass":
            for key in kinds:
                how = random.choice(["title", "alias", "serialization_alias", "validation_alias"])
                aliases[key] = {how: key.upper()}
                inputs[key] = key.upper() if how in {"alias", "validation_alias"} else key
            fields |= {"kind": (Literal[name], name)} if is_tagged else {}
            options = {"extra": random.choice(["ignore", "forbid"])}
        cls = make_class(style, name, fields, aliases, **options)
        return Kind(cls, lambda: cls(**{inputs[key]: one.value() for key, one in kinds.items()}))

    def any(self, style, depth):
        random = self.random
        is_pydantic = style not in {"dataclass", "struct"}
        shape = random.randrange(10) if depth else None
        if shape == 0:
            styles = ["model", "validated"] if is_pydantic else ["model", "dataclass", "struct"]
            return self.record(random.choice(styles), depth - 1)
        if shape == 1:
            style = "model" if is_pydantic else "struct"
            pair = [self.record(style, 0, is_tagged=True) for _ in range(2)]
            return Kind(pair[0].hint | pair[1].hint, lambda: random.choice(pair).value())
        if shape in {2, 3, 4}:
            hint, value = self.any(style, depth - 1)
            return {
                2: Kind(list[hint], lambda: [value() for _ in range(random.randrange(3))]),
                3: Kind(dict[str, hint], lambda: {"key": value()}),
                4: Kind(hint | None, lambda: random.choice([None, value()])),
            }[shape]
        is_risky = random.random() < 0.06
        self.is_risky |= is_risky
        hint, values = random.choice(RISKY if is_risky else SAFE)
        return Kind(hint, lambda: random.choice(values))
