"""Add the remedy to Python's errors for Kafka's keywords and attributes. Their types stay."""

import functools
import inspect
from collections import defaultdict
from collections.abc import Callable
from typing import Any, TypeVar

from ringlog.client.kafka_names import Advice, by_name

C = TypeVar("C", bound=type)


class _Missing:
    """An attribute that raises AttributeError. A `__getattr__` would slow down all the others."""

    def __init__(self, owner: type, name: str, advice: str) -> None:
        self._owner = owner
        self._name = name
        self._advice = advice

    def __get__(self, instance: object, kind: type) -> object:
        # An application's class may inherit the name from a later base, such as `Thread.start`.
        later_bases = super(self._owner, kind if instance is None else instance)
        try:
            return getattr(later_bases, self._name)
        except AttributeError:
            if instance is None:
                return self  # as a property does, for code that reads all members of a class
            text = f"{kind.__name__!r} object has no attribute {self._name!r}. {self._advice}"
            raise AttributeError(text) from None


def _existing_names(instance: object) -> list[str]:
    """Implement `__dir__`, so that tab completion offers no missing name."""
    return [
        name
        for name in object.__dir__(instance)
        if not isinstance(inspect.getattr_static(instance, name, None), _Missing)
        or hasattr(instance, name)
    ]


def _checking_keywords(method: Callable[..., Any], advice: dict[str, str]) -> Callable[..., Any]:
    def check(keywords: dict[str, object]) -> None:
        for name in keywords:
            if name in advice:
                text = f"{method.__qualname__}() got an unexpected keyword argument {name!r}"
                raise TypeError(f"{text}. {advice[name]}")

    def call(*arguments: object, **keywords: object) -> object:
        check(keywords)
        return method(*arguments, **keywords)

    async def call_async(*arguments: object, **keywords: object) -> object:
        check(keywords)
        return await method(*arguments, **keywords)

    return functools.wraps(method)(call_async if inspect.iscoroutinefunction(method) else call)


def with_kafka_hints(*tables: Advice) -> Callable[[C], C]:
    """Return a class decorator. A name that the class does have is left alone."""

    def decorate(kind: C) -> C:
        members: dict[str, object] = {"__dir__": _existing_names}
        keywords: dict[str, dict[str, str]] = defaultdict(dict)
        for name, advice in by_name(*tables).items():
            if "=" in name:
                method, _, keyword = name.rstrip("=)").rpartition("(")
                keywords[method or "__init__"][keyword] = advice
            elif not hasattr(kind, name):
                members[name] = _Missing(kind, name, advice)
        for method, its_advice in keywords.items():
            members[method] = _checking_keywords(getattr(kind, method), its_advice)
        for name, member in members.items():
            setattr(kind, name, member)
        return kind

    return decorate
