"""Tests of packaging: each way to install, and the import time."""

import importlib.util
import os
import runpy
import shutil
import subprocess
import sys
import sysconfig
import venv
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

import pytest

from ringlog.tools.launch.broker_process import BrokerProcess
from tests.fixtures.software import COMPILER, needs
from tests.repo.source_tree import LAYERS, ROOT, files

FOLDERS = (*LAYERS, "services", "tools")
LINKS = {f"ringlog/{name}" for name in FOLDERS}
BUILD_CACHE = os.environ.get("RINGLOG_BUILD_CACHE")
"""`tools/test` sets it, so that a test with the usual compiler need not compile anything."""


def copy_tree(target: Path) -> Path:
    """Copy the sources as a clone with `core.symlinks=false` has them: links are text files."""
    for name in files():
        if not name.startswith(("tests/", "docs/")) or name == "tests/__init__.py":
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, target / name)
    for name in FOLDERS:
        (target / "ringlog" / name).write_text(f"../{name}")
    return target


def run(*words, cwd: Path, **variables: str) -> str:
    """Run a command that must succeed, and return its output."""
    done = subprocess.run(
        words, cwd=cwd, env=os.environ | variables, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def pip_install(*arguments, cwd: Path, compiler: str | None = "no-compiler") -> None:
    options = ("--no-deps", "--no-index", "--no-build-isolation", "--no-compile", "--no-cache-dir")
    pip = (sys.executable, "-m", "pip", "install", "--ignore-installed", *options)
    run(*pip, *arguments, cwd=cwd, **{"CC": compiler} if compiler else {})


def install(source, site: Path, **options) -> set[str]:
    """Install `source` into `site`, and return the names of the package's files."""
    pip_install("--target", site, source, cwd=site.parent, **options)
    return {str(path.relative_to(site)) for path in site.glob("ringlog/**/*") if path.is_file()}


def install_editable(source: Path, environment: Path) -> Path:
    """Install `source` into a new virtual environment, and return its interpreter."""
    venv.create(environment, symlinks=True)
    pip_install("--prefix", environment, "--editable", source, cwd=environment)
    return environment / "bin/python"


def expected_files() -> set[str]:
    """Return the files that an install should have, apart from the compiled modules."""
    return {
        f"ringlog/{name}"
        for name in files()
        if (name.split("/")[0] in FOLDERS and name.endswith(".py") and "/stubs/" not in name)
        or name.startswith("services/console/")
    } | {
        n for n in files() if n.startswith("ringlog/") and not n.endswith((".pxd", ".pyx"))
    } - LINKS


@pytest.fixture
def source(tmp_path):
    return copy_tree(tmp_path / "source")


@pytest.mark.cluster
def test_zip_installed_without_a_compiler_runs_the_main_job(source, tmp_path):
    site = tmp_path / "site"
    assert install(shutil.make_archive(str(source), "zip", source), site) == expected_files()
    describe = "import ringlog.speedups; print(ringlog.speedups.slowness_warning())"
    shown = run(sys.executable, "-S", "-c", describe, cwd=site)
    assert "slower, because it was not compiled for this Python; install a C compiler" in shown
    ringlog = ("env", f"PYTHONPATH={site}", str(site / "bin/ringlog"))
    broker = BrokerProcess(tmp_path, program=ringlog)
    broker.start()
    try:
        for words in (
            ("topic", "create", "lines"),
            ("produce", "lines", source / "README.md", "--format=bytes"),
            ("consume", "lines", "--from-beginning", "--until-end"),
        ):
            output = run(*ringlog, *words, "-b", broker.address, cwd=tmp_path)
    finally:
        broker.stop()
    assert output == (source / "README.md").read_text()


@needs(*COMPILER)
def test_sdist_installs_every_file_and_the_compiled_modules(source, tmp_path):
    run(sys.executable, "-m", "build", "--sdist", "--no-isolation", cwd=source)
    installed = install(*source.glob("dist/*"), tmp_path / "site", compiler=None)
    modules = runpy.run_path(str(ROOT / "setup.py"))["MODULES"]
    compiled = {name.replace(".", "/") + EXTENSION_SUFFIXES[0] for name in modules}
    assert installed == expected_files() | compiled
    (description,) = tmp_path.glob("site/ringlog-*.dist-info/WHEEL")
    assert (
        f"Tag: cp3{sys.version_info.minor}-cp3{sys.version_info.minor}-" in description.read_text()
    )


@needs(*COMPILER)
def test_only_the_source_is_installed_if_one_module_does_not_compile(source, tmp_path):
    with (source / "ringlog/speedups/native.pyx").open("a") as file:
        file.write('cdef extern from "missing.h":\n    pass\n')
    assert install(source, tmp_path / "site", compiler=None) == expected_files()


def test_an_install_neither_uses_nor_leaves_built_files_in_the_clone(source, tmp_path):
    stale = source / f"build/lib.{sysconfig.get_platform()}-{sys.implementation.cache_tag}/ringlog"
    stale.mkdir(parents=True)
    (stale / "deleted.py").touch()
    assert install(source, tmp_path / "site") == expected_files()
    assert [path.name for path in source.glob("build/**/*.py")] == ["deleted.py"]


@needs(*COMPILER)
def test_a_warning_of_cython_does_not_end_an_install(source, tmp_path):
    with (source / "client/fetch/parsed_values.py").open("a") as file:
        file.write("def unreachable():\n    return\n    print()\n")
    installed = install(source, tmp_path / "site", compiler=None)
    assert f"ringlog/client/fetch/parsed_values{EXTENSION_SUFFIXES[0]}" in installed


@pytest.mark.long
def test_git_url_with_symlinks_installs_every_file(source, tmp_path):
    for name in FOLDERS:
        (source / "ringlog" / name).unlink()
        (source / "ringlog" / name).symlink_to(f"../{name}")
    commit = "git -c user.name=test -c user.email=test@localhost commit --no-gpg-sign -m test"
    run("sh", "-c", f"git init && git add . && {commit}", cwd=source)
    assert install(f"git+file://{source}", tmp_path / "site") == expected_files()


@pytest.mark.parametrize("can_link", [True, False])
def test_editable_install_exposes_new_files_and_only_ringlog(can_link, source, tmp_path):
    if not can_link:
        (source / ".editable").touch()  # fails like a file system without symbolic links
    python = install_editable(source, tmp_path / "venv")
    assert {(source / link).is_symlink() for link in LINKS} == {can_link}
    (source / "ringlog/added.py").touch()
    (source / "client/added.py").touch()
    probe = f"""import importlib.util, ringlog.added, ringlog.client.added
print(*filter(importlib.util.find_spec, {(*FOLDERS, "tests", "setup")}))"""
    assert run(python, "-I", "-c", probe, cwd=tmp_path) == "\n"


def test_source_tree_without_symlinks_is_importable(source):
    probe = "import ringlog.client; print(ringlog.client.__file__)"
    assert run(sys.executable, "-S", "-c", probe, cwd=source) == f"{source}/client/__init__.py\n"


def test_install_scripts_copy_only_the_sources(source, tmp_path):
    """A broker's data directory inside the clone could change while it is being copied."""
    (source / "solo/orders-0").mkdir(parents=True)
    pack = "source tools/environment.bash; mkdir ../copy; pack_sources | tar -C ../copy -xf -"
    run("bash", "-euo", "pipefail", "-c", pack, cwd=source, ROOT=str(source))
    assert not (tmp_path / "copy/solo").exists()
    assert install(tmp_path / "copy", tmp_path / "site") == expected_files()


def test_python_dash_m_runs_the_command_and_returns_its_exit_code() -> None:
    command = [sys.executable, "-m", "ringlog", "nothing"]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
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


def test_producer_imports_neither_the_consumer_nor_the_file_layer() -> None:
    program = "import sys; from ringlog.client import BatchProducer; print(*sys.modules)"
    loaded = run(sys.executable, "-c", program, cwd=ROOT).split()
    unwanted = {"client.consumer", "client.fetch", "client.group.acks", "storage.fs.local"}
    assert unwanted.isdisjoint(name.removeprefix("ringlog.") for name in loaded)


def test_client_import_is_fast_and_loads_no_server_modules() -> None:
    # kazoo must be installed, or this test could not detect an accidental import.
    assert importlib.util.find_spec("kazoo") is not None
    alone_s, all_names_s, *unwanted = run(sys.executable, "-c", PROBE, cwd=ROOT).split()
    assert unwanted == []
    # CPU time, which is typically 1 ms and 100 ms. A busy machine inflates both, so compare them.
    assert float(alone_s) < float(all_names_s) / 2
