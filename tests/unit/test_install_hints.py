"""The hint for missing packages suits the tool that has made the environment."""

import sys

import pytest

from ringlog._extras import install_packages_command


@pytest.mark.parametrize(
    ("file", "text", "command"),
    [
        ("pyvenv.cfg", "home = /usr/bin\n", "'/my env/bin/python' -m pip install"),
        ("pyvenv.cfg", "uv = 0.9.0\n", "uv pip install --python '/my env/bin/python'"),
        ("pipx_metadata.json", "{}", "pipx inject ringlog"),
    ],
)
def test_the_hint_installs_into_the_running_environment(tmp_path, monkeypatch, file, text, command):
    (prefix := tmp_path / "ringlog").mkdir()
    (prefix / file).write_text(text)
    monkeypatch.setattr(sys, "prefix", str(prefix))
    monkeypatch.setattr(sys, "executable", "/my env/bin/python")
    assert install_packages_command("pyarrow>=18") == f"{command} 'pyarrow>=18'"
