# noqa: N999 PyInstaller chooses the file's name
"""Name what the compiled modules import, which PyInstaller cannot see in machine code."""

import ast
import os
from collections.abc import Iterator
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

_PACKAGE = Path(__file__).parents[2]


def _imports_of(source: Path) -> Iterator[str]:
    for node in ast.walk(ast.parse(source.read_bytes())):
        if isinstance(node, ast.Import):
            yield from (one.name for one in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield node.module
            folder = _PACKAGE.parent.joinpath(*node.module.split("."))
            names = (one.name for one in node.names if (folder / f"{one.name}.py").exists())
            yield from (f"{node.module}.{name}" for name in names)


def _hidden_imports() -> Iterator[str]:
    for folder, _, _ in os.walk(_PACKAGE, followlinks=True):  # an editable install has links
        for compiled in Path(folder).glob(f"*{EXTENSION_SUFFIXES[0]}"):
            module = compiled.with_name(compiled.name.removesuffix(EXTENSION_SUFFIXES[0]))
            yield ".".join(module.relative_to(_PACKAGE.parent).parts)
            if (source := module.with_suffix(".py")).exists():
                yield from _imports_of(source)


hiddenimports = sorted({one for one in _hidden_imports() if one.partition(".")[0] != "cython"})
