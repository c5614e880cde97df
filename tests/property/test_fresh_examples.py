"""Runs the Hypothesis tests on other examples than the gate's. The seed chooses the file too."""

import re
import subprocess
import sys

import pytest

from tests.fixtures.paths import ROOT
from tests.fixtures.seeds import seeds


@seeds()
def test_properties_hold_for_fresh_examples(seed):
    files = [
        path
        for path in sorted(ROOT.glob("tests/**/test_*.py"))
        if re.search(r"^from hypothesis", path.read_text(), re.MULTILINE)
    ]
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider"]
    command += ["--hypothesis-profile=fresh", f"--hypothesis-seed={seed}"]
    command += ["-m", "not long and not peers", files[seed % len(files)]]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == pytest.ExitCode.OK, done.stdout + done.stderr
