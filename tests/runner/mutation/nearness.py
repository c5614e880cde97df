"""Order the test files so that those most likely to detect a mutation run first.

Every test file is included, whichever module was mutated.
"""

import ast
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from tests.runner.mutation.mutations import source_files

FOLDERS = ("unit", "property", "faults", "features", "compat/kafka_formats")
"""The test directories that can detect a mutation without a cluster."""

NEAR_S = 30.0
"""Time budget for all closely related test files together, in seconds on one core."""

_FARTHEST = 4


class Order(NamedTuple):
    """Test files in three groups: named after the module, closely related, and all others."""

    own: list[str]
    near: list[str]
    rest: list[str]


def _imported(source: bytes) -> Iterator[str]:
    """Yield the file paths that the imports in `source` could refer to."""
    for node in ast.walk(ast.parse(source)):
        names = []
        if isinstance(node, ast.Import):
            names = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom) and node.module:
            names = [node.module, *(f"{node.module}.{alias.name}" for alias in node.names)]
        for name in names:
            path = name.removeprefix("ringlog.").replace(".", "/")
            yield from (f"{path}.py", f"{path}/__init__.py")


class Nearness:
    """The import graph of the repository, used to find the tests closest to a module."""

    def __init__(self, root: Path) -> None:
        tests = [
            path.relative_to(root)
            for folder in FOLDERS
            for path in sorted((root / "tests" / folder).rglob("*.py"))
        ]
        self.files = [str(path) for path in tests if path.name.startswith("test_")]
        self._imports = {
            str(path): set(_imported((root / path).read_bytes()))
            for path in (*source_files(root), *tests)
        }

    def order(self, module: Path, seconds: Mapping[str, float]) -> Order:
        """Order the test files by import distance from `module` and by their time in `seconds`."""
        steps = self._steps_to(str(module))
        folder = f"tests/unit/{module.parent}/"
        mirror = f"{folder}test_{module.stem}"

        def cost(name: str) -> float:
            away = steps.get(name, _FARTHEST) + (not name.startswith(folder))
            return (seconds[name] + 0.1) * 3.0**away

        order, spent_s = Order([], [], []), 0.0
        for name in sorted(seconds, key=cost):
            if name.startswith((f"{mirror}.", f"{mirror}_")):
                order.own.append(name)
            else:
                spent_s += seconds[name]
                (order.near if spent_s <= NEAR_S else order.rest).append(name)
        return order

    def _steps_to(self, module: str) -> dict[str, int]:
        steps = {module: 0}
        for step in range(1, _FARTHEST):
            found = [name for name, uses in self._imports.items() if not uses.isdisjoint(steps)]
            steps = dict.fromkeys(found, step) | steps
        return steps
