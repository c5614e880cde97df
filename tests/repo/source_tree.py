"""List and parse the files of the repository.

The list includes untracked files that git does not ignore, so the rules also apply before a commit.
Symbolic links are skipped, so each file appears once.
"""

import ast
import subprocess
from functools import cache
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.fixtures.software import require

ROOT = Path(__file__).resolve().parents[2]
LAYERS = ("storage", "client", "registry", "replication", "archive", "broker")
"""The product layers. `services`, `tools` and `tests` sit above them."""
_CHECKED_NODES = {
    ast.Import,
    ast.ImportFrom,
    ast.Attribute,
    ast.Call,
    ast.FunctionDef,
    ast.AsyncFunctionDef,
}


class Source(NamedTuple):
    """A parsed Python file. `path` is relative to the repository root and uses slashes."""

    path: str
    text: str
    tree: ast.Module
    nodes: tuple[ast.AST, ...]
    """The nodes of `_CHECKED_NODES`, collected once and shared by all rules."""

    @property
    def folder(self) -> str:
        """The top-level folder, which is the layer for product code."""
        return self.path.partition("/")[0]


def parse(path: str, text: str) -> Source:
    """Parse `text` into a `Source`. `path` need not exist."""
    tree = ast.parse(text, path)
    return Source(
        path, text, tree, tuple(one for one in ast.walk(tree) if type(one) in _CHECKED_NODES)
    )


def git_lines(*arguments: str) -> list[str]:
    """Run git in the repository, even if another user owns it, and return the output lines."""
    require("git")
    if not (ROOT / ".git").exists():
        pytest.skip("needs a git clone", allow_module_level=True)
    command = ["git", "-c", "safe.directory=*", "-C", str(ROOT), *arguments]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout.splitlines()


@cache
def files() -> tuple[str, ...]:
    """Return the paths of all files, except symlinks, ignored files and virtual environments."""
    listed = git_lines("ls-files", "--cached", "--others", "--exclude-standard")
    environments = tuple(
        name.removesuffix("pyvenv.cfg") for name in listed if name.endswith("/pyvenv.cfg")
    )
    listed = [name for name in listed if not name.startswith(environments)]
    kept = {name for name in listed if (ROOT / name).is_file() and not (ROOT / name).is_symlink()}
    return tuple(sorted(kept))


def python_files() -> list[str]:
    """Return the paths of all Python files."""
    return [name for name in files() if name.endswith(".py")]


def assert_none(violations: list[str]) -> None:
    """Fail with one violation per line, because pytest would truncate a long list."""
    if violations:
        pytest.fail("\n".join(["", *violations]), pytrace=False)
