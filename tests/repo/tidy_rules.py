"""Size, documentation and naming rules that ruff does not check.

Each rule takes one `Source` and returns a message for each violation. `test_tidy.py` runs the rules
on the repository and on deliberately wrong examples.
"""

import ast
import re
from pathlib import PurePosixPath

from tests.repo.source_tree import Source

MAX_MODULE_LINES = 1100
"""The guideline is about 1,000 lines; this leaves some slack."""
MAX_FOLDER_MODULES = 30
MAX_FUNCTION_LINES = 60
VAGUE_NAMES = {"utils", "util", "common", "helpers", "helper", "misc", "shared", "base", "lib"}
SILENCED = re.compile(
    r"#\s*(?:noqa|type:\s*ignore)\b"
    r"(?P<code>:\s*[A-Z]+\d+(?:,\s*[A-Z]+\d+)*|\[[a-z-, ]+\])?(?P<reason>.*)$"
)
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


def size_violations(source: Source) -> list[str]:
    """Find modules and functions that are too long."""
    lines = source.text.count("\n")
    found = []
    if lines > MAX_MODULE_LINES:
        found.append(f"{source.path}: {lines} lines, at most {MAX_MODULE_LINES}: split the module")
    for node in source.nodes:
        if isinstance(node, FUNCTIONS):
            length = (node.end_lineno or node.lineno) - node.lineno + 1
            if length > MAX_FUNCTION_LINES:
                found.append(
                    f"{source.path}:{node.lineno}: {node.name} has {length} lines, "
                    f"at most {MAX_FUNCTION_LINES}"
                )
    return found


def name_violations(source: Source) -> list[str]:
    """Find modules and directories with vague names, such as `utils`."""
    parts = PurePosixPath(source.path).with_suffix("").parts
    return [
        f"{source.path}: {part!r} is too vague; name it after its contents"
        for part in parts
        if part in VAGUE_NAMES
    ]


def docstring_violations(source: Source) -> list[str]:
    """Find modules without a docstring, except empty `__init__.py` files."""
    if source.text.strip() and ast.get_docstring(source.tree) is None:
        return [f"{source.path}: no module docstring"]
    return []


def silenced_check_violations(source: Source) -> list[str]:
    """Find comments that silence ruff or mypy without giving an error code and a reason.

    The reason must follow the code, or be a comment on the line above.
    """
    found = []
    lines = source.text.splitlines()
    for number, line in enumerate(lines, 1):
        silenced = SILENCED.search(line)
        if silenced is None:
            continue
        above = lines[number - 2].strip() if number > 1 else ""
        reasoned = silenced["reason"].strip(" #-:") or above.startswith("# ")
        if not (silenced["code"] and reasoned):
            found.append(
                f"{source.path}:{number}: add an error code and a reason to {silenced[0]!r}"
            )
    return found


RULES = (
    size_violations,
    name_violations,
    docstring_violations,
    silenced_check_violations,
)
