"""Resolves the application's annotations, so that another name for a type changes nothing.

Each public entry that takes a type passes it through `resolve` once. The code behind it then sees
no `type` alias and no `NewType`, except for an alias that contains itself. It still sees
`Annotated`, because msgspec and pydantic read constraints from it, and looks under it with `bare`.
"""
# ruff: noqa: ANN401  annotations can be anything

import sys
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Annotated, Any, NewType, TypeVar, Union, get_args, get_origin, get_type_hints

UNDEFINED_HINT = "import the type at the top of its module, outside `if TYPE_CHECKING`"

type _Bindings = dict[object, object]
"""The arguments of a generic alias, by parameter."""


def resolve(hint: Any, *, keeps_metadata: bool = True) -> Any:
    """Replace each alias and `NewType` by what it stands for. Raises NameError and TypeError."""
    return _resolve(hint, {}, keeps_metadata=keeps_metadata)


def field_types(kind: Any, *, keeps_metadata: bool = True) -> dict[str, Any]:
    """Return the resolved annotations of a class and its bases, also for `Event[Order]`."""
    cls = get_origin(kind) or kind
    arguments = [resolve(one, keeps_metadata=keeps_metadata) for one in get_args(kind)]
    bindings: _Bindings = dict(zip(getattr(cls, "__parameters__", ()), arguments, strict=False))
    return {
        name: _resolve(hint, bindings, keeps_metadata=keeps_metadata)
        for name, hint in get_type_hints(cls, include_extras=True).items()
    }


def evaluate(hint: object, names: dict[str, Any], type_params: tuple[object, ...]) -> Any:
    """Evaluate the strings and forward references in a single annotation."""
    holder = SimpleNamespace(__annotations__={"hint": hint}, __type_params__=type_params)
    return get_type_hints(holder, names, include_extras=True)["hint"]


def bare(hint: Any) -> Any:
    """Remove `Annotated` from a resolved type, and from the members of a union."""
    origin = get_origin(hint)
    if origin is Annotated:
        return bare(get_args(hint)[0])
    return _subscript(Union, list(map(bare, get_args(hint)))) if origin is Union else hint


def is_alias(hint: object) -> bool:
    """Return True for an alias, with or without arguments. typing_extensions has its own class."""
    return type(get_origin(hint) or hint).__name__ == "TypeAliasType"


def unfold(hint: Any, *, keeps_metadata: bool = True) -> Any:
    """Return the resolved value of an alias, with its arguments in place of its parameters."""
    alias = get_origin(hint) or hint
    parameters, arguments = alias.__type_params__, get_args(hint)
    if len(arguments) > len(parameters) or not all(isinstance(p, TypeVar) for p in parameters):
        raise TypeError(f"{hint!r} must have one type variable for each argument")
    bindings: _Bindings = dict(zip(parameters, arguments, strict=False))
    for one in parameters[len(arguments) :]:
        if one.has_default():
            bindings[one] = _resolve(one.__default__, bindings, keeps_metadata=keeps_metadata)
    return _resolve(_value_of(alias), bindings, keeps_metadata=keeps_metadata)


def walk(hint: Any, seen: set[object]) -> Iterator[Any]:
    """Yield a type and all the types that it names, also through aliases."""
    alias = get_origin(hint) or hint
    yield alias
    if is_alias(alias) and alias not in seen:
        seen.add(alias)
        yield from walk(_value_of(alias), seen)
    for argument in get_args(hint):
        yield from walk(argument, seen)


def check_aliases_in_fields(cls: type) -> None:
    """Raise TypeError if msgspec would swap the arguments of an alias in a field of the class.

    msgspec resolves those aliases itself, and fills in their parameters in the order of first use.
    """
    for hint in get_type_hints(cls, include_extras=True).values():
        for alias in filter(is_alias, walk(hint, set())):
            declared, value = alias.__type_params__, alias.__value__
            is_filled = len(getattr(value, "__parameters__", ())) == len(declared) > 1
            if is_filled and value[declared] != value:
                raise TypeError(
                    f"a field of {cls.__name__} has the alias {alias.__name__}, which must declare "
                    "its parameters in the order in which it uses them"
                )


def _value_of(alias: Any) -> Any:
    names = getattr(sys.modules.get(alias.__module__), "__dict__", {})
    return evaluate(alias.__value__, names, alias.__type_params__)


def _resolve(hint: Any, bindings: _Bindings, *, keeps_metadata: bool) -> Any:
    if isinstance(hint, TypeVar):
        return bindings.get(hint, hint)
    if isinstance(hint, NewType):
        return _resolve(hint.__supertype__, {}, keeps_metadata=keeps_metadata)
    if isinstance(hint, type):
        # Pydantic makes a class of `Page[T]`, which has no arguments in the sense of `typing`.
        free = getattr(hint, "__pydantic_generic_metadata__", {}).get("parameters", ())
        is_bound = any(one in bindings for one in free)
        return _subscript(hint, [bindings.get(one, one) for one in free]) if is_bound else hint
    origin, given = get_origin(hint), get_args(hint)
    if origin is Annotated:
        inner = _resolve(given[0], bindings, keeps_metadata=keeps_metadata)
        return _subscript(Annotated, [inner, *given[1:]]) if keeps_metadata else inner
    arguments = [_resolve(one, bindings, keeps_metadata=keeps_metadata) for one in given]
    if any(new is not old for new, old in zip(arguments, given, strict=True)):
        hint = _subscript(origin, arguments)
    if is_alias(hint) and not _contains_itself(origin or hint):
        return unfold(hint, keeps_metadata=keeps_metadata)
    return hint


def _contains_itself(alias: Any) -> bool:
    return any(one is alias for one in walk(_value_of(alias), set()))


def _subscript(origin: Any, arguments: list[Any]) -> Any:
    return origin[arguments[0] if len(arguments) == 1 else tuple(arguments)]
