"""The hint for a missing extra installs it, whichever tool has installed ringlog."""

import os
import re
import shlex
import subprocess
import sys

import pytest

from tests.repo.test_packaging import copy_tree

pytestmark = pytest.mark.peers


@pytest.mark.parametrize("install", ["pipx install", "uv tool install"])
def test_the_hint_installs_the_extra(tmp_path, install):
    tools = tmp_path / "tools"
    subprocess.run([sys.executable, "-m", "venv", tools], check=True)
    subprocess.run([tools / "bin/pip", "install", "-q", "uv", "pipx"], check=True)
    shell = os.environ | {
        "PATH": f"{tools / 'bin'}:{os.environ['PATH']}",
        "PIPX_HOME": str(tmp_path / "home"),
        "PIPX_BIN_DIR": str(tmp_path / "bin"),
        "PIPX_MAN_DIR": str(tmp_path / "man"),
        "UV_TOOL_DIR": str(tmp_path / "home/venvs"),
        "UV_TOOL_BIN_DIR": str(tmp_path / "bin"),
        "UV_NATIVE_TLS": "1",
    }
    source = copy_tree(tmp_path / "source")
    subprocess.run([*install.split(), "--python", sys.executable, source], env=shell, check=True)
    probe = [tmp_path / "home/venvs/ringlog/bin/python", "-c", "import ringlog.client.tracing"]
    refused = subprocess.run(probe, cwd=tmp_path, capture_output=True, text=True, check=False)
    (hint,) = re.findall(r"OpenTelemetry; run: (.*)", refused.stderr.splitlines()[-1])
    assert hint.split()[0] == install.split()[0]
    subprocess.run(shlex.split(hint), cwd=tmp_path, env=shell, check=True)
    subprocess.run(probe, cwd=tmp_path, check=True)
