"""The tutorial and the pytest plugin work from an installed wheel, without any configuration."""

import os
import shutil
import sys
from pathlib import Path

import pytest

from tests.fixtures.software import COMPILER, needs
from tests.repo.manual.test_examples import PAGES, follow
from tests.repo.test_packaging import copy_tree, install, run


@pytest.mark.cluster
@pytest.mark.long
def test_worker_example_passes_with_only_the_wheel_installed(tmp_path):
    source, site, project = copy_tree(tmp_path / "source"), tmp_path / "site", tmp_path / "project"
    install(source, site)
    project.mkdir()
    shutil.copy(source / "examples/test_worker.py", project)
    command = (sys.executable, "-m", "pytest", "--basetemp", "pytest")
    assert "1 passed" in run(*command, cwd=project, PYTHONPATH=str(site))


@pytest.mark.cluster
@pytest.mark.long
@needs(*COMPILER)
def test_tutorial_runs_from_the_wheel(tmp_path):
    source, site, project = copy_tree(tmp_path / "source"), tmp_path / "site", tmp_path / "project"
    install(source, site, compiler=None)  # an uncompiled broker warns, unlike the tutorial's
    shutil.rmtree(source)
    project.mkdir()
    path = f"{site / 'bin'}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    variables = {"PATH": path, "PYTHONPATH": str(site)}
    probe = "import ringlog.client; print(ringlog.client.__file__)"
    assert run("python", "-c", probe, cwd=project, **variables).startswith(str(site))
    follow(PAGES["docs/tutorial"].read_text(), project, **variables)
