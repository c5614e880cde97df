"""Tests of packaging: the wheel's contents, the symbolic links and the import time."""

import importlib.util
import shutil
import subprocess
import sys
import sysconfig
import zipfile
from pathlib import Path

import pytest

from tests.repo.source_tree import ROOT, files

LINKS = ("broker", "client", "registry", "replication", "storage", "tools")
PLATFORM = f"{sysconfig.get_platform()}-{sys.implementation.cache_tag}"
EXTENSION = "ringlog/speedups/_c.abi3.so"


def copy_tree(target: Path) -> Path:
    """Copy the repository's files and symbolic links to `target`, like a fresh clone."""
    for name in files():
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(ROOT / name, target / name)
    for link in LINKS:
        (target / "ringlog" / link).symlink_to(f"../{link}")
    return target


def run_python(*arguments: str, cwd: Path) -> subprocess.CompletedProcess[str]:
    """Run the current interpreter in `cwd` and capture its output as text."""
    return subprocess.run(
        [sys.executable, *arguments], cwd=cwd, capture_output=True, text=True, check=False
    )


def build_wheel(source: Path, target: Path) -> set[str]:
    """Build a wheel from `source` and return its file names, excluding the metadata."""
    pip = ("-m", "pip", "--disable-pip-version-check", "wheel", "--no-deps", "--no-build-isolation")
    built = run_python(*pip, "--quiet", "--wheel-dir", str(target), str(source), cwd=target)
    assert built.returncode == 0, built.stderr
    (wheel,) = target.glob("ringlog-*.whl")
    names = set(zipfile.ZipFile(wheel).namelist())
    return {name for name in names if ".dist-info/" not in name}


def expected_in_wheel() -> set[str]:
    """Return the file names that the wheel should contain."""
    modules = {
        f"ringlog/{name}"
        for name in files()
        if name.split("/")[0] in LINKS and name.endswith(".py") and "/stubs/" not in name
    }
    others = {name for name in files() if name.startswith("ringlog/")}
    modules |= {f"ringlog/{name}" for name in files() if name.startswith("tools/console/")}
    return modules | {name for name in others if not name.endswith((".c", ".h"))} | {EXTENSION}


def test_package_symlinks_are_relative() -> None:
    for link in LINKS:
        path = ROOT / "ringlog" / link
        assert path.is_symlink()
        assert str(path.readlink()) == f"../{link}"


def test_wheel_contains_exactly_the_source_files(tmp_path: Path) -> None:
    source = copy_tree(tmp_path / "source")
    assert build_wheel(source, tmp_path) == expected_in_wheel()


def test_wheel_without_a_compiler_uses_the_python_code(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("CC", str(tmp_path / "no-compiler"))
    assert expected_in_wheel() - build_wheel(copy_tree(tmp_path / "source"), tmp_path) == {
        EXTENSION
    }
    with zipfile.ZipFile(*tmp_path.glob("ringlog-*-cp311-abi3-*.whl")) as wheel:
        wheel.extractall(tmp_path / "site")
    describe = "import ringlog.speedups; print(ringlog.speedups.describe())"
    shown = run_python("-S", "-c", describe, cwd=tmp_path / "site")
    assert shown.stdout == "pure Python: the C extension was not built\n"


def test_stale_module_in_build_directory_is_detected(tmp_path: Path) -> None:
    source = copy_tree(tmp_path / "source")
    ghost = source / f"build/lib.{PLATFORM}/ringlog/storage/ghost.py"
    ghost.parent.mkdir(parents=True)
    ghost.write_text('"""A module that was deleted."""\n')
    extra = build_wheel(source, tmp_path) - expected_in_wheel()
    assert extra == {"ringlog/storage/ghost.py"}


def test_install_scripts_copy_only_the_sources(
    tmp_path: Path,
) -> None:
    """A broker's data directory inside the clone could change while it is being copied."""
    source, copy = copy_tree(tmp_path / "source"), tmp_path / "copy"
    (source / "solo/orders-0").mkdir(parents=True)
    copy.mkdir()
    pack = f'source "{source}/tools/environment.bash"; pack_sources | tar -C "{copy}" -xf -'
    subprocess.run(["bash", "-euo", "pipefail", "-c", f'ROOT="{source}"; {pack}'], check=True)
    assert not (copy / "solo").exists()
    assert build_wheel(copy, tmp_path) == expected_in_wheel()


def test_wheel_built_from_the_sdist_has_the_same_files(tmp_path: Path) -> None:
    source = copy_tree(tmp_path / "source")
    (tmp_path / "dist").mkdir()
    options = ("-m", "build", "--sdist", "--no-isolation", "--outdir", str(tmp_path / "dist"))
    built = run_python(*options, str(source), cwd=tmp_path)
    assert built.returncode == 0, built.stdout + built.stderr
    (archive,) = (tmp_path / "dist").glob("ringlog-*.tar.gz")
    # Use tar, because tarfile's extraction filter needs Python 3.11.4.
    (tmp_path / "unpacked").mkdir()
    subprocess.run(["tar", "-C", str(tmp_path / "unpacked"), "-xzf", str(archive)], check=True)
    (unpacked,) = (tmp_path / "unpacked").iterdir()
    assert build_wheel(unpacked, tmp_path) == expected_in_wheel()


def test_clone_without_symlinks_fails_with_a_clear_error(tmp_path: Path) -> None:
    source = copy_tree(tmp_path / "source")
    for link in LINKS:
        (source / "ringlog" / link).unlink()
        (source / "ringlog" / link).write_text(f"../{link}")
    refused = run_python("-c", "import ringlog.client", cwd=source)
    assert refused.returncode == 1
    assert "without symbolic links" in refused.stderr
    assert "git config core.symlinks true" in refused.stderr
    script = subprocess.run(
        ["bash", str(source / "tools/test"), "lint"], capture_output=True, text=True, check=False
    )
    assert script.returncode == 1
    assert "without symbolic links" in script.stderr


def test_python_dash_m_runs_the_command_and_returns_its_exit_code() -> None:
    ended = run_python("-m", "ringlog", "nothing", cwd=ROOT)
    assert ended.returncode == 2
    assert ended.stderr.startswith("Usage: ringlog ")


PROBE = """
import sys, time
began = time.process_time()
import ringlog.client
alone = time.process_time() - began
for name in ringlog.client.__all__:
    getattr(ringlog.client, name)
unwanted = {"kazoo", "rich", "click", "aiokafka", "kafka",
            "ringlog.broker", "ringlog.registry", "ringlog.replication", "ringlog.tools"}
print(f"{alone:.3f} {time.process_time() - began:.3f}", *sorted(unwanted & set(sys.modules)))
"""


def test_client_import_is_fast_and_loads_no_server_modules() -> None:
    # kazoo must be installed, or this test could not detect an accidental import.
    assert importlib.util.find_spec("kazoo") is not None
    probe = run_python("-c", PROBE, cwd=ROOT)
    assert probe.returncode == 0, probe.stderr
    alone_s, all_names_s, *unwanted = probe.stdout.split()
    assert unwanted == []
    # CPU time, with a margin for slow machines. Typical values are 1 ms and 100 ms.
    assert float(alone_s) < 0.2
    assert float(all_names_s) < 1.0


@pytest.mark.parametrize("name", LINKS)
def test_layers_are_not_installed_as_top_level_packages(name: str) -> None:
    probe = run_python("-c", f"import {name}", cwd=Path(sys.prefix))
    assert probe.returncode == 1
    assert "ModuleNotFoundError" in probe.stderr
