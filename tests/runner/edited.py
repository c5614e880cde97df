"""Print the tests that are new or edited, which `tools/test changed` repeats.

python -m tests.runner.edited [REVISION]
"""

import ast
import sys
from pathlib import Path

from tests.runner.changed import changes_since, files_of, git, is_test


def functions_in(node, prefix):
    """Return the code of each test by its id. Comments and layout do not count."""
    found = {}
    for child in node.body:
        if isinstance(child, ast.ClassDef):
            found |= functions_in(child, f"{prefix}::{child.name}")
        elif getattr(child, "name", "").startswith("test"):
            found[f"{prefix}::{child.name}"] = ast.dump(child)
    return found


def former_paths(base):
    """Return the path at `base` of each file that has moved since."""
    lines = git("diff", "--name-status", "-M", "-l0", "--diff-filter=R", base).splitlines()
    return {Path(new): Path(old) for _, old, new in (line.split("\t") for line in lines)}


def main(revision=""):
    base, changed = changes_since(revision)
    existed = files_of("ls-tree", "-r", "--name-only", base)
    moved = former_paths(base)
    for path in sorted(one for one in changed if is_test(one) and one.exists()):
        old_path = moved.get(path, path)
        old_text = git("show", f"{base}:{old_path}") if old_path in existed else ""
        old = functions_in(ast.parse(old_text), path)
        new = functions_in(ast.parse(path.read_text()), path)
        sys.stdout.writelines(f"{name}\n" for name in new if new[name] != old.get(name))


if __name__ == "__main__":
    main(*sys.argv[1:])
