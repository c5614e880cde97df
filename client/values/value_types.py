"""Describes types as `msgspec.inspect` does, and extends that to pydantic's classes.

A description is about a type's JSON form. Pydantic is imported only once one of its types is seen.
"""
# ruff: noqa: ANN401  annotations and parsed JSON can be anything

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from types import UnionType
from typing import TYPE_CHECKING, Annotated, Any, Union, get_args, get_origin, is_typeddict

import msgspec
from msgspec import inspect

from ringlog.client.values.annotations import field_types, is_alias, resolve, unfold, walk

if TYPE_CHECKING:
    from pydantic import TypeAdapter

_REWRITING = frozenset({"PlainSerializer", "WrapSerializer", "Json"})
"""Pydantic's annotations with which a field's JSON form need not follow its type."""


class ModelType(inspect.Type):
    """A pydantic model or dataclass. A field's `encode_name` is the key that it is written with."""

    cls: Any
    fields: tuple[inspect.Field, ...] = ()
    inputs: dict[str, list[list[Any]]] = msgspec.field(default_factory=dict)
    """By field name, the paths at which pydantic looks for a value, in order."""
    forbid_unknown_fields: bool = False


class ModelBytesType(inspect.Type):
    """Bytes in a pydantic class. Their JSON form is UTF-8 text, unless the class says base64."""

    is_base64: bool | None = None


_TIMES = {"date-time": inspect.StrType(), "date": inspect.StrType()}
"""Pydantic's own times, such as `AwareDatetime`. Schemas have them as text. See `kind_of`."""

RecordType = inspect.DataclassType | inspect.StructType | inspect.TypedDictType | ModelType


def is_pydantic(kind: object) -> bool:
    """Return True for a class that pydantic validates."""
    return isinstance(kind, type) and hasattr(kind, "__pydantic_validator__")


def names_pydantic(kind: object) -> bool:
    """Return True for a pydantic class, and for a union or container of one."""
    return is_pydantic(kind) or any(map(is_pydantic, walk(kind, set())))


def is_model_of(value: object, kind: object) -> bool:
    """Return True if pydantic has validated a value as `kind`, or as a member of that union."""
    if is_pydantic(kind):
        return kind in type(value).__mro__
    is_choice = get_origin(kind) in {Union, UnionType, Annotated}
    return is_choice and any(is_model_of(value, one) for one in get_args(kind))


def is_mapped(cls: object) -> bool:
    """Return True for a class that SQLAlchemy maps to a table."""
    return hasattr(cls, "_sa_class_manager")


def is_row(cls: object) -> bool:
    """Return True for an SQLModel table."""
    return is_pydantic(cls) and hasattr(cls, "__table__")


def model_fields(cls: Any) -> dict[str, Any]:
    """Return the fields of a pydantic class, except those that it never writes."""
    fields = getattr(cls, "__pydantic_fields__", None) or getattr(cls, "model_fields", {})
    return {name: one for name, one in fields.items() if not one.exclude}


@lru_cache(maxsize=256)
def adapter(kind: Any) -> TypeAdapter[object]:
    """Return pydantic's validator and serializer of a type. Raises NameError and TypeError."""
    from pydantic import TypeAdapter  # imported late: pydantic is optional

    found = TypeAdapter(kind)
    found.rebuild()  # pydantic accepts an undefined name, and would raise only at each value
    return found


@lru_cache(maxsize=256)
def describe(kind: Any) -> inspect.Type:
    """Describe a resolved type. Look into it with `options`. Raises NameError and TypeError."""
    if not names_pydantic(kind):
        return inspect.type_info(kind)
    info = _in_pydantic(kind, {})
    adapter(kind)  # so that no description of an unfinished model is cached
    return info


def describe_field(annotation: Any) -> inspect.Type:
    """Describe the type of a field in a pydantic class."""
    return _in_pydantic(resolve(annotation), {})


def options(info: inspect.Type) -> list[inspect.Type]:
    """Return the members of a union, or the one type."""
    match info:
        case inspect.Metadata():
            return options(info.type)
        case inspect.UnionType():
            return [one for member in info.types for one in options(member)]
        case inspect.CustomType() if is_pydantic(info.cls):
            return options(describe(info.cls))
        case _:
            return [info]


def kind_of(info: inspect.Type) -> type[inspect.Type]:
    """Return the class of a description. Pydantic's own times count as the standard ones."""
    if info is _TIMES["date-time"]:
        return inspect.DateTimeType
    return inspect.DateType if info is _TIMES["date"] else type(info)


def parts(node: object, seen: set[int]) -> Iterator[object]:
    """Yield a description and all those inside it."""
    if isinstance(node, tuple):
        for child in node:
            yield from parts(child, seen)
    elif isinstance(node, inspect.Type | inspect.Field) and id(node) not in seen:
        seen.add(id(node))
        yield node
        yield from parts(msgspec.structs.astuple(node), seen)


def records_in(infos: Sequence[inspect.Type]) -> list[RecordType]:
    """Return the types whose JSON form is an object with known keys."""
    return [t for t in infos if isinstance(t, RecordType) and not getattr(t, "array_like", False)]


def item_type(infos: Sequence[inspect.Type]) -> inspect.Type:
    """Return the type of the items, for a value that is a list."""
    found = (one.item_type for one in infos if isinstance(one, inspect.CollectionType))
    return next(found, inspect.AnyType())


def value_type(infos: Sequence[inspect.Type]) -> inspect.Type:
    """Return the type of the values, for a value that is a dict."""
    found = (one.value_type for one in infos if isinstance(one, inspect.DictType))
    return next(found, inspect.AnyType())


def has_bytes_as_text(infos: Sequence[inspect.Type]) -> bool:
    """Return whether one of the types is bytes whose JSON form is UTF-8 text."""
    return any(isinstance(one, ModelBytesType) and not one.is_base64 for one in infos)


def tags_of(record: RecordType) -> dict[str, object]:
    """Return the keys that have the same value in every instance, and so identify the class."""
    tags: dict[str, object] = {
        one.encode_name: msgspec.to_builtins(one.type.values[0])
        for one in record.fields
        if isinstance(one.type, inspect.LiteralType) and len(one.type.values) == 1
    }
    if isinstance(record, inspect.StructType) and record.tag_field:
        tags[record.tag_field] = record.tag
    return tags


def record_for(value: Mapping[str, object], infos: Sequence[inspect.Type]) -> RecordType | None:
    """Return the member of a union that has written an object: by its tag, then by its keys."""

    def distance(record: RecordType) -> tuple[bool, int]:
        is_other = any(value.get(key, tag) != tag for key, tag in tags_of(record).items())
        return is_other, len(value.keys() ^ {one.encode_name for one in record.fields})

    records = records_in(infos)
    return records[0] if len(records) == 1 else min(records, key=distance, default=None)


def _in_pydantic(hint: Any, known: dict[object, inspect.Type]) -> inspect.Type:
    """Describe a type that pydantic converts. It allows unions that msgspec refuses."""
    inner = partial(_in_pydantic, known=known)
    origin = get_origin(hint)
    arguments = () if is_typeddict(origin) else get_args(hint)  # it would pass as a container
    if origin is Annotated:
        return inner(arguments[0])
    if origin in {Union, UnionType}:
        return inspect.UnionType(tuple(map(inner, arguments)))
    if origin is tuple and ... not in arguments:
        return inspect.TupleType(tuple(map(inner, arguments)))
    if isinstance(origin, type) and issubclass(origin, Mapping) and len(arguments) == 2:
        return inspect.DictType(inner(arguments[0]), inner(arguments[1]))
    if isinstance(origin, type) and issubclass(origin, Collection) and arguments:
        return inspect.ListType(inner(arguments[0]))
    if hint is bytes:
        return ModelBytesType()
    if is_pydantic(hint):
        return known.get(hint) or _model(hint, known)
    if is_alias(hint):
        return known.get(hint) or _recursive_alias(hint, known)
    return _other(hint, known)


def _recursive_alias(hint: Any, known: dict[object, inspect.Type]) -> inspect.Type:
    """Describe the classes in an alias that contains itself. One without classes is any JSON."""
    known[hint] = inspect.AnyType()  # where it contains itself
    info = _in_pydantic(unfold(hint), known)
    if any(isinstance(one, RecordType) for one in parts(info, set())):
        known[hint] = info
    return known[hint]


def _other(hint: Any, known: dict[object, inspect.Type]) -> inspect.Type:
    with suppress(TypeError, NameError, RuntimeError, ImportError):  # its JSON form is unknown
        if hint in known:
            return known[hint]
        info = inspect.type_info(hint)
        if isinstance(info, inspect.DataclassType | inspect.TypedDictType):
            known[hint] = info
            hints = field_types(hint)
            for field in info.fields:
                field.type = _in_pydantic(hints[field.name], known)
        if not isinstance(info, inspect.CustomType | inspect.BytesType):
            return info
        schema = adapter(hint).json_schema(mode="serialization")
        if schema.get("type") == "string":
            return _TIMES.get(schema.get("format", ""), inspect.StrType())
    return inspect.AnyType()


def _model(cls: Any, known: dict[object, inspect.Type]) -> inspect.Type:
    if hasattr(cls, "model_rebuild"):
        cls.model_rebuild(raise_errors=False)  # resolves the names of classes defined later
    if getattr(cls, "__pydantic_root_model__", False):
        known[cls] = inspect.AnyType()  # where it contains itself
        known[cls] = _in_pydantic(resolve(cls.model_fields["root"].annotation), known)
        return known[cls]
    config = getattr(cls, "model_config", None) or getattr(cls, "__pydantic_config__", {})
    model = ModelType(cls, forbid_unknown_fields=config.get("extra") == "forbid")
    known[cls] = model
    serializers = cls.__pydantic_decorators__.field_serializers.values()
    rewritten = {name for one in serializers for name in one.info.fields}
    for name, given in model_fields(cls).items():
        hint = resolve(given.annotation)
        marks = [*given.metadata, *getattr(hint, "__metadata__", ())]
        is_rewritten = name in rewritten or _REWRITING & {type(one).__name__ for one in marks}
        has_default = not given.is_required() and given.default_factory is None
        field = inspect.Field(
            name=name,
            encode_name=given.serialization_alias or name,
            type=inspect.AnyType() if is_rewritten else _in_pydantic(hint, known),
            required=given.is_required(),
            default=given.default if has_default else msgspec.NODEFAULT,
            default_factory=given.default_factory or msgspec.NODEFAULT,
        )
        model.fields += (field,)
        alias = (config.get("validate_by_alias", True) and given.validation_alias) or name
        choices = getattr(alias, "choices", [alias])
        model.inputs[name] = [getattr(one, "path", [one]) for one in choices]
    for one in parts(model, set()):
        if isinstance(one, ModelBytesType) and one.is_base64 is None:  # not those of inner models
            one.is_base64 = config.get("ser_json_bytes") == "base64"
    return model
