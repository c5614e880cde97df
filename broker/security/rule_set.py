"""One user's rules, indexed so that a question costs the same however many there are."""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from typing import Literal

from ringlog.registry.access import Operation, Resource, Rule

Effect = Literal["allow", "deny"]
NameTest = Callable[[str], bool]


class RuleSet:
    """Immutable. Each index is built when it is first needed."""

    def __init__(self, rules: Sequence[Rule]) -> None:
        self.rules = rules
        self._tests: dict[tuple[Effect, Operation, Resource], NameTest] = {}

    def matcher(self, effect: Effect, operation: Operation, resource: Resource) -> NameTest:
        """Return the test of whether a rule with this effect applies to a name."""
        key = (effect, operation, resource)
        if (test := self._tests.get(key)) is None:
            test = self._tests[key] = any_pattern(
                rule.pattern
                for rule in self.rules
                if rule.effect == effect and rule.covers(operation, resource)
            )
        return test

    def allows(self, operation: Operation, resource: Resource, name: str) -> bool:
        """Return True if a rule for this very name allows the operation, and none denies it."""
        is_allowed = self.matcher("allow", operation, resource)(name)
        return is_allowed and not self.matcher("deny", operation, resource)(name)


def any_pattern(patterns: Iterable[str]) -> NameTest:
    """Return the test of whether a name matches one of these names and prefixes."""
    names = set(patterns)
    prefixes: list[str] = []
    for prefix in sorted(one[:-1] for one in names if one.endswith("*")):
        if not prefixes or not prefix.startswith(prefixes[-1]):
            prefixes.append(prefix)
    if not prefixes:
        return names.__contains__
    # No prefix begins with another, so only the last one that sorts up to a name can match it.
    return lambda name: name in names or name.startswith(prefixes[bisect_right(prefixes, name) - 1])
