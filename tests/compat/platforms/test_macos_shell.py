"""The README's two commands need only what macOS has, also in a clone by Git for Windows."""

import os
import re
import shutil
import signal
import subprocess
import sys

import pytest

from tests.fixtures.software import ZOOKEEPER, needs
from tests.repo.source_tree import ROOT, assert_none, files, git_lines

MACOS_PROGRAMS = """
    awk bash cat cksum cmp cp cut dirname env getconf grep head id ls mkdir mktemp od rm sed sh
    sleep tail tar tr uniq wc
"""
NOT_ON_MACOS = {
    "a builtin of bash 4": r"\b(mapfile|readarray|coproc)\b|\b(declare|local) -[Agn]|wait -n",
    "syntax of bash 4": r"\$\{\w+(,|\^|@|\[-)|&>>|\|&|;;&|\[\[ -v |\{\w+\}[<>]",
    "a program of Linux": r"\b(setsid|flock|realpath|timeout|tac) [-\"$\d]",
    "an option of GNU's": r"\b(sed -[ir]|readlink -f|stat -c|date -d|grep -\w*P|xargs -r|cp -T)\b",
}


def test_the_scripts_use_nothing_that_macos_lacks():
    found = []
    for name in ("tools/quickstart", "tools/test", "tools/environment.bash"):
        for number, line in enumerate((ROOT / name).read_text().splitlines(), 1):
            code = re.sub(r"(^|\s)#.*", "", line)
            kinds = (kind for kind, pattern in NOT_ON_MACOS.items() if re.search(pattern, code))
            found += [f"{name}:{number}: {kind}" for kind in kinds]
    assert_none(found)


@pytest.fixture
def run_as_on_macos(tmp_path):
    """Run a script with only macOS's programs, and in bash's mode for scripts of version 3.2."""
    (folder := tmp_path / "bin").mkdir()
    for name in (*MACOS_PROGRAMS.split(), "java"):
        if program := shutil.which(name):
            (folder / name).symlink_to(program)
    (folder / "python3").symlink_to(sys.executable)
    variables = os.environ | {"PATH": str(folder), "BASH_COMPAT": "3.2", "RINGLOG_VENV": sys.prefix}

    def run(script, *arguments, **more):
        return subprocess.run(
            [ROOT / script, *arguments],
            cwd=tmp_path,
            env=variables | more,
            capture_output=True,
            text=True,
            check=False,
        )

    return run


@pytest.mark.cluster
def test_quickstart(run_as_on_macos, tmp_path):
    (tmp_path / "file").write_text("one\ntwo")
    done = run_as_on_macos("tools/quickstart", "file", XDG_CACHE_HOME=str(tmp_path / "cache"))
    assert done.returncode == 0, done.stderr
    assert "2 records, 8 bytes came back" in done.stdout
    assert "not found" not in done.stderr


@needs(*ZOOKEEPER)
@pytest.mark.long
def test_quickstart_keeps_a_cluster_and_refuses_a_second_one(run_as_on_macos, tmp_path):
    (tmp_path / "file").write_text("one\n")
    first = run_as_on_macos("tools/quickstart", "file", "--cluster", "--keep")
    assert first.returncode == 0, first.stderr
    (pid,) = map(int, re.findall(r"kill (\d+)$", first.stdout, re.MULTILINE))
    try:
        assert os.getsid(pid) == pid
        second = run_as_on_macos("tools/quickstart", "file", "--cluster", "--keep")
        assert "a cluster is already running" in second.stderr
    finally:
        os.kill(pid, signal.SIGTERM)


@pytest.mark.cluster
def test_the_test_script(run_as_on_macos, tmp_path):
    test = os.path.relpath(ROOT / "tests/unit/client/test_record.py", tmp_path)
    done = run_as_on_macos("tools/test", test, XDG_CACHE_HOME=str(tmp_path / "cache"))
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(r"^\d+ passed, 0 failed", done.stdout, re.MULTILINE)
    assert "command not found" not in done.stderr


def test_git_for_windows_checks_the_scripts_out_with_lf():
    scripts = [name for name in files() if re.fullmatch(r"tools/[\w-]+(\.bash)?|\.ci/\w+", name)]
    assert "tools/quickstart" in scripts
    assert git_lines("check-attr", "eol", *scripts) == [f"{name}: eol: lf" for name in scripts]
