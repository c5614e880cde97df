"""One field of the broker's settings: how it is declared, and how a value is held against that.

Owns the rules that need no second setting. Must not know which settings there are.

Invariants:
    CFF1 A value that is refused is named with its setting and what is allowed.
"""

import dataclasses
from typing import Any

from ringlog.client.errors import RinglogError


class ConfigError(RinglogError):
    """A setting that cannot be used. The text names the setting, the value and the limit."""

    code = "INVALID_SETTING"


def setting(
    default: Any,  # noqa: ANN401  the field's own annotation carries the type
    text: str,
    *,
    limits: tuple[int, int] | None = None,
    choices: tuple[str, ...] = (),
    longest: int | None = None,
    too_low: str = "",
) -> Any:  # noqa: ANN401  as dataclasses.field, whose result takes the field's type
    """Declare a field. `limits` and `longest` (characters) are inclusive; `too_low` says why."""
    rules = {"limits": limits, "choices": choices, "longest": longest, "too_low": too_low}
    return dataclasses.field(default=default, metadata={"text": text, **rules})


def type_of(field: "dataclasses.Field[Any]") -> type:
    """Of the values of a field."""
    return type(field.default)


def check_field(field: "dataclasses.Field[Any]", value: object) -> None:
    """Raise ConfigError unless the field may have this value."""
    expected = type_of(field)
    # bool is an int to Python; `max_topics = true` is a mistake all the same.
    if type(value) is not expected:
        raise ConfigError(
            f"{field.name} = {value!r} is {_kind(type(value))}; it must be {_kind(expected)}",
            hint=f"the default is {field.default!r}",
        )
    limits = field.metadata["limits"]
    if limits is not None and isinstance(value, int) and not limits[0] <= value <= limits[1]:
        text = f"{field.name} = {value} is outside {limits[0]} to {limits[1]}"
        hint = f"the default is {field.default!r}"
        if value < limits[0] and (why := field.metadata["too_low"]):
            text, hint = f"{text}: {why}", f"raise it; {hint}"
        raise ConfigError(text, hint=hint)
    longest = field.metadata["longest"]
    if longest is not None and isinstance(value, str):
        if len(value) > longest:
            raise ConfigError(
                f"{field.name} has {len(value)} characters; at most {longest} are taken",
                hint="choose a shorter one",
            )
        if not value.isprintable():
            raise ConfigError(f"{field.name} = {value!r} has unprintable characters")
    choices = field.metadata["choices"]
    if choices and value not in choices:
        raise ConfigError(f"{field.name} = {value!r} is none of {', '.join(choices)}")


def _kind(kind: type) -> str:
    names = {bool: "true or false", int: "a whole number", str: "a text"}
    return names.get(kind, f"of type {kind.__name__}")
