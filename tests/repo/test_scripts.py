"""The shell scripts name what is missing and the command that would mend it.

The scripts run with a PATH of our own, in which Python, apt-get or root can be missing.
"""

import os
import shutil
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from tests.repo.source_tree import ROOT

NEEDED = ("bash", "cat", "cksum", "cut", "dirname", "getent", "git", "grep", "id", "mkdir", "sed")

NO_ENVIRONMENTS = """#!/bin/bash
case "$*" in *ensurepip*|*virtualenv*) exit 1 ;; esac
exec {python} "$@"
"""


class Machine:
    """A made-up machine: its commands, its user, and what apt-get was asked for."""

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
        """Put a script of that name on PATH."""
        path = self.bin / name
        path.unlink(missing_ok=True)
        path.write_text(text)
        path.chmod(0o755)

    def with_apt(self) -> None:
        """Put an apt-get on PATH that notes its arguments and installs nothing."""
        self.command("apt-get", f'#!/bin/bash\necho "$*" >>{self.folder}/apt\n')

    def run(self, script: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run a script of the repository there, with next to no environment."""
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
        """What apt-get was asked for, a call a line."""
        noted = self.folder / "apt"
        return noted.read_text() if noted.exists() else ""


@pytest.mark.parametrize("script", ["tools/test unit", "tools/quickstart", "tools/cluster"])
def test_without_python_a_user_is_told_what_to_install(script: str, tmp_path: Path) -> None:
    machine = Machine(tmp_path, root=False)
    machine.with_apt()
    done = machine.run(*script.split())
    assert done.returncode == 1
    assert "sudo apt-get install -y python3 python3-venv" in done.stderr
    assert machine.apt_calls == ""


def test_zookeepers_script_installs_nothing_and_names_what_is_missing(tmp_path: Path) -> None:
    machine = Machine(tmp_path, root=True)
    machine.with_apt()
    help_text = machine.run("tools/zookeeper", "--help")
    assert help_text.returncode == 0
    for option in ("--port", "--data-dir", "ZOOKEEPER_HOME", "libzookeeper-java"):
        assert option in help_text.stdout
    without_python = machine.run("tools/zookeeper")
    assert without_python.returncode == 1
    assert "no Python 3.11 or newer on PATH" in without_python.stderr
    machine.command("python3", f'#!/bin/bash\nexec {sys.executable} "$@"\n')
    without_java = machine.run("tools/zookeeper", "--data-dir", str(tmp_path / "zookeeper"))
    assert without_java.returncode == 1
    assert "error: no java in" in without_java.stderr
    assert "hint: sudo apt-get install" in without_java.stderr
    assert "default-jre-headless libzookeeper-java" in without_java.stderr
    assert machine.apt_calls == ""
    assert not (tmp_path / "zookeeper").exists()


def test_without_python_root_installs_it_and_says_when_that_did_not_help(tmp_path: Path) -> None:
    machine = Machine(tmp_path, root=True)
    machine.with_apt()
    done = machine.run("tools/test", "unit")
    assert done.returncode == 1
    assert "install -y --no-install-recommends python3 python3-venv" in machine.apt_calls
    assert machine.apt_calls.startswith("-qq update")
    assert "no Python 3.11 or newer on PATH" in done.stderr
    assert "RINGLOG_PYTHON=" in done.stderr


def test_without_apt_the_packages_are_named(tmp_path: Path) -> None:
    done = Machine(tmp_path, root=True).run("tools/test", "unit")
    assert done.returncode == 1
    assert "install these packages: python3 python3-venv" in done.stderr


def test_a_python_that_is_too_old_does_not_count(tmp_path: Path) -> None:
    machine = Machine(tmp_path, root=False)
    machine.with_apt()
    machine.command("python3", "#!/bin/bash\nexit 1\n")
    done = machine.run("tools/test", "unit")
    assert done.returncode == 1
    assert "sudo apt-get install -y python3 python3-venv" in done.stderr


def test_a_python_without_ensurepip_asks_for_its_venv_package(tmp_path: Path) -> None:
    version = f"{sys.version_info[0]}.{sys.version_info[1]}"
    machine = Machine(tmp_path, root=False)
    machine.with_apt()
    machine.command("python3", NO_ENVIRONMENTS.format(python=sys.executable))
    done = machine.run("tools/test", "unit")
    assert done.returncode == 1
    assert f"sudo apt-get install -y python{version}-venv" in done.stderr


def test_a_missing_system_package_is_named_with_its_command(tmp_path: Path) -> None:
    machine = Machine(tmp_path, root=False)
    machine.with_apt()
    (machine.bin / "git").unlink()
    done = machine.run("tools/test", "unit")
    assert done.returncode == 1
    assert "sudo apt-get install -y git" in done.stderr


def test_a_missing_file_asks_for_its_package_and_only_the_cluster_stage_wants_it(
    tmp_path: Path,
) -> None:
    """ZooKeeper has no command on PATH: its jar is what must be there."""
    machine = Machine(tmp_path, root=False)
    machine.with_apt()
    probe = f'source "{ROOT}/tools/environment.bash"; need_packages present={ROOT}/setup.cfg'
    (tmp_path / "probe").write_text(f"{probe} absent={tmp_path}/absent.jar\n")
    done = machine.run(str(tmp_path / "probe"))
    assert done.returncode == 1
    assert done.stderr.splitlines()[-1].endswith("sudo apt-get install -y absent")
    of_cluster = machine.run("tools/test", "cluster").stderr
    assert "default-jre-headless" in of_cluster
    assert "openssl" in of_cluster
    assert "default-jre-headless" not in machine.run("tools/test", "unit").stderr


def test_the_tests_keep_compiled_modules_where_the_environment_forbids_it(tmp_path: Path) -> None:
    steps = "choose_scratch; export_cache_folders"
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
def test_help_names_every_option_and_installs_nothing(script: str, tmp_path: Path) -> None:
    done = Machine(tmp_path, root=False).run(script, "--help")
    assert done.returncode == 0
    options = {
        "tools/test": ["--long", "--keep-going", "--thorough", "quick", "peers"],
        "tools/quickstart": ["--keep", "FILE"],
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
        ("tools/test", "tests/missing"),
        ("tools/quickstart", "--kep"),
        ("tools/quickstart", "no-such-file"),
    ],
)
def test_an_argument_that_means_nothing_is_refused(
    script: str, argument: str, tmp_path: Path
) -> None:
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
def test_an_environment_that_is_named_is_used_however_it_is_spelled(
    named: str, tmp_path: Path
) -> None:
    venv.create(tmp_path / "mine", symlinks=True)
    (packages,) = (tmp_path / "mine").glob("lib/*/site-packages")
    (packages / "pip.py").touch()  # that it runs is all that is asked
    done = make_environment(named, tmp_path)
    assert (done.returncode, done.stderr) == (0, "")


def test_an_environment_is_made_where_it_is_named_also_below_new_folders(tmp_path: Path) -> None:
    python = tmp_path / "python"
    python.write_text('#!/bin/bash\n[ "$1" != -m ] || echo "$*"\n')  # says what it would make
    python.chmod(0o755)
    done = make_environment("new/env", tmp_path, RINGLOG_PYTHON=str(python))
    assert f"{tmp_path}/new/env" in done.stderr


def test_a_folder_that_is_named_and_no_environment_is_not_emptied(tmp_path: Path) -> None:
    (tmp_path / ".precious").touch()
    done = make_environment(str(tmp_path), tmp_path)
    assert done.returncode == 1
    assert "is not empty" in done.stderr
    assert (tmp_path / ".precious").exists()


def test_every_script_is_executable_has_no_ending_and_no_folder_of_its_name() -> None:
    scripts = [path for path in (ROOT / "tools").iterdir() if path.is_file() and not path.suffix]
    assert {path.name for path in scripts} >= {
        *("test", "quickstart", "generate_pages", "zookeeper", "cluster"),
    }
    for path in [*scripts, ROOT / ".ci/run"]:
        assert os.access(path, os.X_OK), path
        assert path.read_text().startswith("#!/usr/bin/env "), path
