"""The pytest plugin works from an installed wheel, without any configuration."""

import os
import shutil
import subprocess
import sys
import zipfile

import pytest

from tests.repo.test_packaging import build_wheel, copy_tree


@pytest.mark.cluster
@pytest.mark.long
def test_worker_example_passes_with_only_the_wheel_installed(tmp_path):
    source, site, project = copy_tree(tmp_path / "source"), tmp_path / "site", tmp_path / "project"
    build_wheel(source, tmp_path)
    with zipfile.ZipFile(*tmp_path.glob("ringlog-*.whl")) as wheel:
        wheel.extractall(site)
    project.mkdir()
    shutil.copy(source / "examples/test_worker.py", project)
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "--basetemp", "pytest"],
        cwd=project,
        env=os.environ | {"PYTHONPATH": str(site)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert "1 passed" in done.stdout, done.stdout + done.stderr
