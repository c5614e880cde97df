"""Tests of how `tests/runner/mutation` classifies check results and orders test files."""

import fcntl
import math
from pathlib import Path

import pytest

from tests.repo.source_tree import ROOT
from tests.runner.mutation import checks as checks_module
from tests.runner.mutation.checks import CheckResult, Checks, Outcome, rewrite
from tests.runner.mutation.nearness import FOLDERS, NEAR_S, Nearness, Order

FAILS_AND_HANGS = """
import fcntl, subprocess, threading
def test_it():
    held = open("held", "w")
    fcntl.flock(held, fcntl.LOCK_SH)
    subprocess.Popen(["sleep", "40"], stdout=held, start_new_session=True)
    threading.Thread(target=threading.Event().wait).start()
    assert False
"""


def write(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.fixture
def checks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Checks:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setattr(checks_module, "PYTEST", ("-m", "pytest", "-p", "plugin"))
    files = {
        "test_a.py": "def test_it(): assert False",
        "test_b.py": FAILS_AND_HANGS,
        "test_none.py": "",
    }
    files["plugin.py"] = (ROOT / "tests/runner/mutation/plugin.py").read_text()
    write(tmp_path / "copy", {**files, "pytest.ini": ""})
    return Checks(tmp_path / "copy", tmp_path)


@pytest.mark.timeout(30)
def test_first_failure_is_reported_even_if_pytest_hangs(checks: Checks, tmp_path: Path) -> None:
    verdict = checks.tests(["test_b.py", "test_a.py"], 1, math.inf)
    assert verdict == CheckResult(Outcome.FAILED, "test_b.py::test_it")
    with (tmp_path / "copy/held").open() as held:
        fcntl.flock(held, fcntl.LOCK_EX)  # blocks until the test's child processes have exited


def test_empty_run_and_timeout_neither_fail_nor_pass(checks: Checks) -> None:
    assert checks.tests(["test_none.py"], 1, math.inf).outcome is Outcome.INCONCLUSIVE
    assert checks.tests(["test_a.py"], 1, 0).outcome is Outcome.TIMED_OUT


def test_rewrite_gives_each_version_a_distinct_mtime(tmp_path: Path) -> None:
    path, seconds = tmp_path / "a.py", set()
    path.touch()
    for text in (b"x = 0", b"x = 1", b"x = 0"):
        rewrite(path, text)
        seconds.add(int(path.stat().st_mtime))
    assert len(seconds) == 3


def test_related_and_fast_files_come_first_and_none_is_omitted(tmp_path: Path) -> None:
    far, second, first, slow, own = names = [
        f"tests/unit/storage/test_{name}.py" for name in ("logic", "b", "c", "d", "log")
    ]
    uses = "from ringlog.storage.log import Log"
    write(tmp_path, {first: uses, "storage/b.py": uses, second: "from ringlog.storage import b"})
    seconds = dict.fromkeys(names, 1.0) | {slow: NEAR_S}
    order = Nearness(tmp_path).order(Path("storage/log.py"), seconds)
    assert order == Order([own], [first, second, far], [slow])


def test_searched_directories_exist() -> None:
    assert [name for name in FOLDERS if not (ROOT / "tests" / name).is_dir()] == []


def test_unreproducible_failure_is_inconclusive(checks: Checks, tmp_path: Path) -> None:
    failed = CheckResult(Outcome.FAILED, "test_a.py::test_it")
    assert checks.confirmed(failed, math.inf) == failed
    rewrite(tmp_path / "copy/test_a.py", b"def test_it(): pass")
    assert checks.confirmed(failed, math.inf).outcome is Outcome.INCONCLUSIVE
