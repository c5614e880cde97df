"""Tests of the source mutations that `tests/runner/mutation` generates."""

import ast
from pathlib import Path

import pytest

from tests.runner.mutation.mutations import Mutation, mutations_of, sample

SOURCE = b'''"""Text 1."""

def f(a: int, b: bool = True) -> bool:
    assert a == 1
    total = a + 7
    if a < total:  # \xc3\xa4 is two bytes
        return b"x" in b"xy" and \xc3\xa4 >= 2
    g(f"{a == 3}")
'''


def _texts(kind: str) -> list[tuple[int, str, str]]:
    found = [each for each in mutations_of(Path("a.py"), SOURCE) if each.kind == kind]
    return [(each.line, SOURCE[each.start : each.end].decode(), each.new) for each in found]


def test_comparison_operators_are_changed() -> None:
    assert _texts("comparison") == [
        (6, "a < total", "((a) <= (total))"),
        (7, 'b"x" in b"xy"', "((b'x') not in (b'xy'))"),
        (7, "ä >= 2", "((ä) > (2))"),
    ]


def test_integers_and_booleans_are_changed_but_not_strings() -> None:
    assert _texts("constant") == [(3, "True", "False"), (5, "7", "8"), (7, "2", "3")]


def test_statements_are_removed_but_not_docstrings_or_asserts() -> None:
    assert [(line, new) for line, _, new in _texts("statement")] == [
        (5, "pass"),
        (7, "pass"),
        (8, "pass"),
    ]


def test_every_mutation_is_valid_python() -> None:
    for each in mutations_of(Path("a.py"), SOURCE):
        broken = each.apply(SOURCE)
        assert broken != SOURCE
        ast.parse(broken)


def _at(line: int, start: int) -> Mutation:
    return Mutation(Path("a.py"), line, start, start + 1, "x", "constant")


def test_sampling_picks_distinct_lines_and_is_deterministic() -> None:
    found = [_at(1, start) for start in range(50)] + [_at(line, 0) for line in range(2, 6)]
    drawn = sample(found, 5, seed=3)
    assert sorted(each.line for each in drawn) == [1, 2, 3, 4, 5]
    assert sample(found, 5, seed=3) == drawn
    with pytest.raises(ValueError, match="larger than population"):
        sample(found, 6, seed=3)
