"""Tests that the shell scripts report missing prerequisites and how to install them.

The scripts run with a private PATH, which can simulate a machine without Python, apt-get or root.
"""

import os
import shutil
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from tests.repo.source_tree import ROOT

NEEDED = ("bash", "cat", "cksum", "cut", "dirname", "getent", "grep", "id", "mkdir", "sed")

NO_ENVIRONMENTS = """#!/bin/bash
case "$*" in *ensurepip*|*virtualenv*) exit 1 ;; esac
exec {python} "$@"
"""


class Machine:
    """A fake machine with its own PATH and user id, which records calls to apt-get."""

    def __init__(self, folder: Path, *, root: bool) -> None:
        self.folder = folder
        self.bin = folder / "bin"
        self.bin.mkdir(parents=True)
        for name in NEEDED:
            found = shutil.which(name)
            assert found is not None, name
            (self.bin / name).symlink_to(found)
        self.command("id", f"#!/bin/bash\necho {0 if root else 1000}\n")

    def command(self, name: str, text: str) -> None:
        """Put a script with the given name on PATH."""
        path = self.bin / name
        path.unlink(missing_ok=True)
        path.write_text(text)
        path.chmod(0o755)

    def with_apt(self) -> None:
        """Put a fake apt-get on PATH that records its arguments and installs nothing."""
        self.command("apt-get", f'#!/bin/bash\necho "$*" >>{self.folder}/apt\n')

    def run(self, script: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run one of the repository's scripts on this machine, with a minimal environment."""
        environment = {
            "PATH": str(self.bin),
            "XDG_CACHE_HOME": str(self.folder / "cache"),
            "RINGLOG_VENV": str(self.folder / "venv"),
        }
        return subprocess.run(
            [str(self.bin / "bash"), str(ROOT / script), *arguments],
            env=environment,
            cwd=self.folder,
            capture_output=True,
            text=True,
            check=False,
        )

    @property
    def apt_calls(self) -> str:
        """The arguments of each apt-get call, one call per line."""
        noted = self.folder / "apt"
        return noted.read_text() if noted.exists() else ""


@pytest.mark.parametrize("script", ["tools/test unit", "tools/quickstart", "tools/cluster"])
def test_non_root_user_without_python_gets_the_install_command(script: str, tmp_path: Path) -> None:
    machine = Machine(tmp_path, root=False)
    machine.with_apt()
    done = machine.run(*script.split())
    assert done.returncode == 1
    assert "sudo apt-get install -y python3 python3-venv" in done.stderr
    assert machine.apt_calls == ""


def test_zookeeper_script_reports_missing_software_without_installing_it(tmp_path: Path) -> None:
    machine = Machine(tmp_path, root=True)
    machine.with_apt()
    help_text = machine.run("tools/zookeeper", "--help")
    assert help_text.returncode == 0
    for option in ("--port", "--data-dir", "ZOOKEEPER_HOME", "libzookeeper-java"):
        assert option in help_text.stdout
    without_python = machine.run("tools/zookeeper")
    assert without_python.returncode == 1
    assert "no Python 3.14 or newer on PATH" in without_python.stderr
    machine.command("python3", f'#!/bin/bash\nexec {sys.executable} "$@"\n')
    without_java = machine.run("tools/zookeeper", "--data-dir", str(tmp_path / "zookeeper"))
    assert without_java.returncode == 1
    assert "error: no java in" in without_java.stderr
    assert "hint: sudo apt-get install" in without_java.stderr
    assert "default-jre-headless libzookeeper-java" in without_java.stderr
    assert machine.apt_calls == ""
    assert not (tmp_path / "zookeeper").exists()


def test_root_installs_python_and_reports_if_it_is_still_missing(tmp_path: Path) -> None:
    machine = Machine(tmp_path, root=True)
    machine.with_apt()
    done = machine.run("tools/test", "unit")
    assert done.returncode == 1
    assert "install -y --no-install-recommends python3 python3-venv" in machine.apt_calls
    assert machine.apt_calls.startswith("-qq update")
    assert "no Python 3.14 or newer on PATH" in done.stderr
    assert "RINGLOG_PYTHON=" in done.stderr


def test_missing_packages_are_listed_when_there_is_no_apt(tmp_path: Path) -> None:
    done = Machine(tmp_path, root=True).run("tools/test", "unit")
    assert done.returncode == 1
    assert "install these packages: python3 python3-venv" in done.stderr


def test_outdated_python_is_not_used(tmp_path: Path) -> None:
    machine = Machine(tmp_path, root=False)
    machine.with_apt()
    machine.command("python3", "#!/bin/bash\nexit 1\n")
    done = machine.run("tools/test", "unit")
    assert done.returncode == 1
    assert "sudo apt-get install -y python3 python3-venv" in done.stderr


def test_python_without_ensurepip_needs_the_venv_package(tmp_path: Path) -> None:
    version = f"{sys.version_info[0]}.{sys.version_info[1]}"
    machine = Machine(tmp_path, root=False)
    machine.with_apt()
    machine.command("python3", NO_ENVIRONMENTS.format(python=sys.executable))
    done = machine.run("tools/test", "unit")
    assert done.returncode == 1
    assert f"sudo apt-get install -y python{version}-venv" in done.stderr


def test_user_without_packages_runs_the_other_tests_and_gets_the_install_command(tmp_path):
    machine = Machine(tmp_path, root=False)
    machine.with_apt()
    for name in ("ls", "mktemp", "realpath", "rm", "uniq"):
        (machine.bin / name).symlink_to(shutil.which(name))
    machine.command("python3", f'#!/bin/bash\nexec {sys.executable} "$@"\n')
    (tmp_path / "venv").symlink_to(sys.prefix)
    if sys.pycache_prefix:  # compiling every module again would take most of this test's time
        clone_id = subprocess.check_output(["cksum"], input=str(ROOT), text=True).split()[0]
        scratch = tmp_path / "cache/ringlog" / clone_id
        scratch.mkdir(parents=True)
        (scratch / "bytecode").symlink_to(sys.pycache_prefix)
    tests = ("features/broker/test_ring_lookup.py", "features/broker/test_broker_listing.py")
    done = machine.run("tools/test", *(str(ROOT / "tests" / name) for name in tests))
    assert done.returncode == 0, done.stdout + done.stderr
    reason, totals, *untested, command = done.stdout.split("/reports\n")[-1].splitlines()
    assert "Not tested: clusters of real brokers, which need Java and ZooKeeper" in untested
    assert any(line.startswith("Not tested: the compiled modules") for line in untested)
    assert reason.startswith("skipped 1: needs default-jre-headless")
    assert totals.endswith(" passed, 0 failed, 1 skipped")
    assert "sudo apt-get install -y git openssl gcc " in command
    assert "default-jre-headless" in command
    assert all(
        "download" in call or "--simulate" in call for call in machine.apt_calls.splitlines()
    )


def test_ringlog_is_reinstalled_once_when_a_compiler_arrives(tmp_path):
    script = """
        ROOT="$1" VENV="$2"
        source "$ROOT/tools/environment.bash"
        make_environment() { :; }
        uv_install() { false; }
        is_compiled() { true; }
        pip_install() { echo "$*"; }
        prepare_environment test
    """

    def installs(missing):
        variables = {"PATH": os.environ["PATH"], "XDG_CACHE_HOME": str(tmp_path)}
        variables["TEST_MISSING_PACKAGES"] = missing
        command = ["bash", "-euc", script, "bash", ROOT, tmp_path]
        return bool(subprocess.check_output(command, env=variables))

    assert installs(missing="gcc redis-server")
    assert not installs(missing="gcc")
    assert installs(missing="redis-server")
    assert not installs(missing="")


def test_bytecode_is_cached_despite_pythondontwritebytecode(tmp_path: Path) -> None:
    steps = f"RINGLOG_VENV={sys.prefix}; prepare_environment test; export_cache_folders"
    look = "import sys; print(sys.dont_write_bytecode, sys.pycache_prefix)"
    script = f'ROOT={ROOT}; source "{ROOT}/tools/environment.bash"; {steps}; "$1" -c "$2"'
    done = subprocess.run(
        ["bash", "-euo", "pipefail", "-c", script, "bash", sys.executable, look],
        env={**os.environ, "PYTHONDONTWRITEBYTECODE": "1", "XDG_CACHE_HOME": str(tmp_path)},
        capture_output=True,
        text=True,
        check=True,
    )
    forbidden, place = done.stdout.split()
    assert forbidden == "False"
    assert Path(place).is_relative_to(tmp_path)


@pytest.mark.parametrize("script", ["tools/test", "tools/quickstart", "tools/cluster"])
def test_help_lists_every_option_and_installs_nothing(script: str, tmp_path: Path) -> None:
    done = Machine(tmp_path, root=False).run(script, "--help")
    assert done.returncode == 0
    options = {
        "tools/test": ["--long", "--keep-going", "--thorough", "quick", "full", "peers"],
        "tools/quickstart": ["--keep", "--cluster", "FILE"],
        "tools/cluster": ["--brokers", "--base-port", "--data-dir", "--zookeeper"],
    }
    for option in options[script]:
        assert option in done.stdout
    assert not (tmp_path / "venv").exists()


@pytest.mark.parametrize(
    ("script", "argument"),
    [
        ("tools/test", "--lon"),
        ("tools/test", "-k"),
        ("tools/test", "--minutes"),
        ("tools/test", "--seed"),
        ("tools/test", "--since"),
        ("tools/test", "--tenth"),
        ("tools/test", "tests/missing"),
        ("tools/quickstart", "--kep"),
        ("tools/quickstart", "no-such-file"),
    ],
)
def test_invalid_argument_is_rejected(script: str, argument: str, tmp_path: Path) -> None:
    done = Machine(tmp_path, root=False).run(script, argument)
    assert done.returncode == 1
    assert "error: " in done.stderr
    assert argument in done.stderr
    assert "hint: " in done.stderr


def make_environment(named: str, folder: Path, **more: str) -> subprocess.CompletedProcess[str]:
    steps = f'. "$0/tools/environment.bash"; ROOT="$0" SCRATCH="{folder}"; make_environment'
    return subprocess.run(
        [str(shutil.which("bash")), "-euc", steps, str(ROOT)],
        env={"PATH": os.environ["PATH"], "RINGLOG_VENV": named, **more},
        cwd=folder,
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.parametrize("named", ["mine/", "./mine/../mine"])
def test_ringlog_venv_accepts_unnormalized_paths(named: str, tmp_path: Path) -> None:
    venv.create(tmp_path / "mine", symlinks=True)
    (packages,) = (tmp_path / "mine").glob("lib/*/site-packages")
    (packages / "pip.py").touch()  # the script only checks that pip runs
    done = make_environment(named, tmp_path)
    assert (done.returncode, done.stderr) == (0, "")


def test_ringlog_python_is_never_replaced_by_another_interpreter(tmp_path: Path) -> None:
    done = make_environment("new", tmp_path, RINGLOG_PYTHON="python3.99")
    assert done.returncode == 1
    assert "RINGLOG_PYTHON: python3.99 does not run" in done.stderr

    venv.create(tmp_path / "mine", symlinks=True)
    (packages,) = (tmp_path / "mine").glob("lib/*/site-packages")
    (packages / "pip.py").touch()
    assert make_environment("mine", tmp_path, RINGLOG_PYTHON=sys.executable).returncode == 0
    other = tmp_path / "another python"
    other.write_text("#!/bin/bash\necho Python 3.99.0\n")
    other.chmod(0o755)
    done = make_environment("mine", tmp_path, RINGLOG_PYTHON=str(other))
    assert done.returncode == 1
    assert "set RINGLOG_VENV to a new directory" in done.stderr


def test_ringlog_venv_may_be_inside_a_new_directory(tmp_path: Path) -> None:
    python = tmp_path / "python"
    python.write_text('#!/bin/bash\n[ "$1" != -m ] || echo "$*"\n')  # prints -m commands
    python.chmod(0o755)
    done = make_environment("new/env", tmp_path, RINGLOG_PYTHON=str(python))
    assert f"{tmp_path}/new/env" in done.stderr


def test_ringlog_venv_never_clears_an_unrelated_directory(tmp_path: Path) -> None:
    (tmp_path / ".precious").touch()
    done = make_environment(str(tmp_path), tmp_path)
    assert done.returncode == 1
    assert "is not empty" in done.stderr
    assert (tmp_path / ".precious").exists()


def test_scripts_are_executable_and_have_a_shebang() -> None:
    scripts = [path for path in (ROOT / "tools").iterdir() if path.is_file() and not path.suffix]
    assert {path.name for path in scripts} >= {
        *("test", "quickstart", "generate_pages", "zookeeper", "cluster"),
    }
    for path in [*scripts, ROOT / ".ci/run"]:
        assert os.access(path, os.X_OK), path
        assert path.read_text().startswith("#!/usr/bin/env "), path
