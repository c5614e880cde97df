"""pyright and actionlint accept what the repository offers. Run with `tools/test peers`."""

import json
import shutil
import sys

import pytest

from tests.repo.source_tree import ROOT
from tests.repo.test_packaging import copy_tree, install_editable, run

pytestmark = pytest.mark.peers


def test_pyright_resolves_an_editable_install_from_another_project(tmp_path):
    python = install_editable(copy_tree(tmp_path / "source"), tmp_path / "venv")
    project = tmp_path / "project"
    project.mkdir()
    (project / "app.py").write_text("from ringlog.client import Consumer\nreveal_type(Consumer)\n")
    pyright = (sys.executable, "-m", "pyright", "--outputjson", "--pythonpath", python)
    (finding,) = json.loads(run(*pyright, "app.py", cwd=project))["generalDiagnostics"]
    assert '"Consumer" is "type[Consumer' in finding["message"]


def test_actionlint_accepts_the_workflows(tmp_path):
    if not (actionlint := shutil.which("actionlint")):
        if not shutil.which("micromamba"):
            pytest.skip("needs actionlint or micromamba on PATH")
        create = ("micromamba", "create", "-y", "-c", "conda-forge", "actionlint")
        run(*create, "-p", tmp_path / "conda", cwd=tmp_path)
        actionlint = tmp_path / "conda/bin/actionlint"
    assert run(actionlint, *ROOT.glob(".github/workflows/*"), cwd=ROOT) == ""
