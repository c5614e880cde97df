"""Every public import passes mypy and pyright from an installed wheel, and has a real type.

Type checkers run no `__getattr__`, so an import can work and still fail here.
"""

import importlib
import json
import os
import re
import subprocess
import sys

import pytest

import ringlog.client
from tests.compat.snapshot import SNAPSHOT
from tests.repo.source_tree import ROOT, assert_none, files
from tests.repo.test_packaging import copy_tree, install

IMPORT = re.compile(r"(?:^ *|`)from (ringlog[\w.]*) import (\([^)]*\)|[\w, ]+)", re.MULTILINE)
TABLE_ROW = re.compile(r"^\| `(ringlog[\w.]*)` \| (`[A-Z].*`) \|$", re.MULTILINE)
# The ids of Django's system checks, such as `ringlog.E001`, are not classes.
DOTTED_CLASS = re.compile(r"`(ringlog[a-z_.]*)\.([A-Z][A-Za-z]\w*)`")
NOT_A_TYPE = {"Any", "Unknown", "object", "builtins.object"}
MISSPELLED = [("ringlog", "Consumr"), ("ringlog.client", "Consumr"), ("ringlog.testing", "Brokr")]


def public_names():
    """Return (module, name) for what the manual shows, a package exports or a release pinned."""
    found = {("ringlog", name) for name in (*ringlog.client.__all__, "init", "queue", "shutdown")}
    for path in files():
        if path == "README.md" or re.fullmatch(r"docs/.*\.md|examples/.*\.py", path):
            text = (ROOT / path).read_text()
            for pattern in (IMPORT, TABLE_ROW, DOTTED_CLASS):
                for module, names in pattern.findall(text):
                    found |= {(module, name) for name in re.findall(r"(?<!as )\b\w+", names)}
    for module, names in json.loads(SNAPSHOT.read_text()).items():
        if module.split(".")[0] == "ringlog":
            found |= {(module, name) for name in names if name.isidentifier()}
    for module in {module for module, _ in found}:
        exported = vars(importlib.import_module(module)).get("__all__", ())
        found |= {(module, name) for name in exported}
    return sorted(pair for pair in found if pair[1] != "as")


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    """A folder with the wheel in `site`, and a program that has one import on each line."""
    folder = tmp_path_factory.mktemp("typed")
    install(copy_tree(tmp_path_factory.mktemp("source")), folder / "site")
    imports = public_names() + MISSPELLED
    assert ("ringlog.client", "Lost") in imports
    lines = [
        f"from {module} import {name} as name_{number}; reveal_type(name_{number})\n"
        for number, (module, name) in enumerate(imports)
    ]
    (folder / "program.py").write_text("".join(lines))
    return folder, imports


def check(folder, *command):
    # The wheel comes before the editable install on the path.
    variables = os.environ | {"PYTHONPATH": str(folder / "site")}
    command = [sys.executable, "-m", *command, "program.py"]
    done = subprocess.run(
        command, cwd=folder, env=variables, capture_output=True, text=True, check=False
    )
    assert done.returncode == 1, done.stdout + done.stderr  # for the misspelled names
    return done.stdout


def assert_typed(imports, types, complaints):
    """`types` and `complaints` have the checker's findings by the index of the import."""
    wrong = []
    for index, (module, name) in enumerate(imports):
        statement = f"from {module} import {name}"
        if (module, name) in MISSPELLED:
            if index not in complaints:
                wrong.append(f"{statement}: passes, although the name does not exist")
        elif index in complaints:
            wrong.append(f"{statement}: {complaints[index]}")
        elif types[index] in NOT_A_TYPE:
            wrong.append(f"{statement}: has the type {types[index]}")
    assert_none(wrong)


def test_mypy_knows_every_public_import(project):
    folder, imports = project
    types, complaints = {}, {}
    for line in check(folder, "mypy", "--strict", "--output=json").splitlines():
        finding = json.loads(line)
        assert finding["file"] == "program.py", finding
        if revealed := re.fullmatch(r'Revealed type is "(.*)"', finding["message"]):
            types[finding["line"] - 1] = revealed[1]
        else:
            complaints[finding["line"] - 1] = finding["message"]
    assert_typed(imports, types, complaints)


@pytest.mark.peers  # pyright and its Node take 270 MB
def test_pyright_knows_every_public_import(project):
    folder, imports = project
    # With --outputjson, pyright's launcher does not look for a newer version on the network.
    report = check(folder, "pyright", "--outputjson", "--pythonpath", sys.executable)
    types, complaints = {}, {}
    for finding in json.loads(report)["generalDiagnostics"]:
        index = finding["range"]["start"]["line"]
        if revealed := re.fullmatch(r'Type of "\w+" is "(.*)"', finding["message"], re.DOTALL):
            types[index] = revealed[1]
        else:
            complaints[index] = finding["message"]
    assert_typed(imports, types, complaints)
