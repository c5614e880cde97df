"""`ringlog completion`."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.fixtures.processes import environment, run_program

COMPLETE = """
import os, sys
from ringlog.tools.cli import main

before = set(sys.modules)
os.environ.update(_RINGLOG_COMPLETE="bash_complete", COMP_WORDS="ringlog co", COMP_CWORD="1")
main([])
print([name for name in set(sys.modules) - before if name.startswith("ringlog")])
"""


def test_completing_a_commands_name_imports_no_command():
    names = [f"plain,{name}" for name in ("consume", "console", "context", "completion")]
    assert run_program(COMPLETE).stdout.splitlines() == [*names, "[]"]


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_the_script_is_printed(shell, piped):
    code, out, _ = piped("completion", shell)
    assert code == 0
    assert f"_RINGLOG_COMPLETE={shell}_complete" in out


@pytest.mark.skipif(sys.platform == "darwin", reason="macOS has bash 3.2")
def test_bash_completes_an_option_without_reading_the_context():
    script = """
        eval "$(ringlog completion bash)"
        COMP_WORDS=(ringlog topic delete --context unknown --dr) COMP_CWORD=5
        _ringlog_completion ringlog
        echo "${COMPREPLY[@]}"
    """
    shell = environment(PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    assert subprocess.check_output(["bash", "-c", script], env=shell) == b"--dry-run\n"


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("topic list --credentials ", "file,"),
        ("cluster plan list --credentials ke", "file,ke"),
        ("broker --config ", "file,"),
        ("broker --data-dir ", "file,"),
        ("export orders ", "file,"),
        ("topic list --context p", "plain,prod"),
        ("--context p", "plain,prod"),
        ("--context prod topic li", "plain,list"),
        ("context remove s", "plain,staging"),
    ],
)
def test_files_and_contexts_are_completed(line, expected, piped, monkeypatch):
    for name in ("prod", "staging"):
        piped("context", "add", name, "-b", "127.0.0.1:1")
    monkeypatch.setenv("_RINGLOG_COMPLETE", "bash_complete")
    monkeypatch.setenv("COMP_WORDS", f"ringlog {line}")
    monkeypatch.setenv("COMP_CWORD", str(line.count(" ") + 1))
    assert piped().out.split() == [expected]
