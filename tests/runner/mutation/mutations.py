"""Generate source mutations: change a comparison, change a constant, or remove a statement.

Sampling picks lines, so a line with five constants is no more likely than a line with one. The same
sources and seed always give the same mutations. Docstrings, annotations, strings and `assert`
statements are not mutated.
"""

import ast
import random
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

FOLDERS = ("storage", "replication", "broker", "client")

_REPLACEMENTS: dict[type[ast.cmpop], str] = {
    ast.Lt: "<=",
    ast.LtE: "<",
    ast.Gt: ">=",
    ast.GtE: ">",
    ast.Eq: "!=",
    ast.NotEq: "==",
    ast.Is: "is not",
    ast.IsNot: "is",
    ast.In: "not in",
    ast.NotIn: "in",
}
_REMOVABLE = (ast.Expr, ast.Assign, ast.AugAssign, ast.Raise, ast.Return, ast.Continue, ast.Break)


@dataclass(frozen=True, slots=True)
class Mutation:
    """A mutation that replaces the bytes [start, end) of one file with `new`."""

    path: Path
    line: int
    start: int
    end: int
    new: str
    kind: str

    def apply(self, source: bytes) -> bytes:
        """Return `source` with this mutation applied."""
        return source[: self.start] + self.new.encode() + source[self.end :]

    def describe(self, source: bytes) -> str:
        """Return a report line with the location, the kind, and the old and new code."""
        old = " ".join(source[self.start : self.end].decode().split())
        return f"{self.path}:{self.line}: {self.kind}: `{old}` became `{self.new}`"


class _MutationFinder(ast.NodeVisitor):
    """Collects the possible mutations of one file."""

    def __init__(self, path: Path, source: bytes) -> None:
        self.found: list[Mutation] = []
        self._path = path
        self._source = source
        self._line_starts = [0]
        for line in source.splitlines(keepends=True):
            self._line_starts.append(self._line_starts[-1] + len(line))

    def _offset(self, line: int, column: int) -> int:
        return self._line_starts[line - 1] + column

    def _add(self, node: ast.expr | ast.stmt, new: str, kind: str) -> None:
        assert node.end_lineno is not None
        assert node.end_col_offset is not None
        start = self._offset(node.lineno, node.col_offset)
        end = self._offset(node.end_lineno, node.end_col_offset)
        self.found.append(Mutation(self._path, node.lineno, start, end, new, kind))

    def visit_Compare(self, node: ast.Compare) -> None:
        """Change the operator, for example from `<` to `<=`. Skip chained comparisons."""
        if len(node.ops) == 1:
            left, right = (ast.unparse(part) for part in (node.left, node.comparators[0]))
            turned = f"(({left}) {_REPLACEMENTS[type(node.ops[0])]} ({right}))"
            self._add(node, turned, "comparison")
        self.generic_visit(node)

    def visit_Constant(self, node: ast.Constant) -> None:
        """Negate a boolean, or add one to an integer."""
        if isinstance(node.value, bool):
            self._add(node, str(not node.value), "constant")
        elif isinstance(node.value, int):
            self._add(node, str(node.value + 1), "constant")

    def visit_JoinedStr(self, node: ast.JoinedStr) -> None:
        """Skip f-strings, which only build messages."""

    def visit_Assert(self, node: ast.Assert) -> None:
        """Skip assertions, which do not affect behaviour."""

    def visit_AnnAssign(self, node: ast.AnnAssign) -> None:
        """Visit the value but not the annotation."""
        if node.value is not None:
            self.visit(node.value)

    def visit_arg(self, node: ast.arg) -> None:
        """Skip parameters, which contain only annotations."""

    def generic_visit(self, node: ast.AST) -> None:
        """Replace a simple statement with `pass`, and look for more mutations inside it."""
        is_text = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
        if isinstance(node, _REMOVABLE) and not is_text:
            self._add(node, "pass", "statement")
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            node.returns = None
        super().generic_visit(node)


def mutations_of(path: Path, source: bytes) -> list[Mutation]:
    """Return all possible mutations of one file, in syntax tree order."""
    places = _MutationFinder(path, source)
    places.visit(ast.parse(source))
    return places.found


def source_files(root: Path) -> Iterator[Path]:
    """Yield the source files to mutate, relative to `root`, in a fixed order."""
    for folder in FOLDERS:
        for path in sorted((root / folder).rglob("*.py")):
            yield path.relative_to(root)


def sample(found: Iterable[Mutation], count: int, seed: int) -> Sequence[Mutation]:
    """Sample `count` mutations on distinct lines. Raise ValueError if there are too few lines."""
    by_line: dict[tuple[str, int], list[Mutation]] = {}
    for each in found:
        by_line.setdefault((str(each.path), each.line), []).append(each)
    chance = random.Random(seed)
    return [chance.choice(by_line[line]) for line in chance.sample(sorted(by_line), count)]
