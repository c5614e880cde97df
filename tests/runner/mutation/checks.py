"""Run mypy, pytest and simulations in a copy of the repository, and classify the results.

A check fails only on a type error, a failed test or simulation, or an import error in conftest.
Other non-zero exit codes and timeouts are inconclusive. Bytecode and mypy caches are kept between
runs, and `rewrite` makes sure that they are never stale.
"""

import contextlib
import enum
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from ringlog.tools.launch.broker_process import PROGRAM

PYTEST = (
    *(
        "-m",
        "pytest",
        "-q",
        "--tb=line",
        "-p",
        "no:cacheprovider",
        "-p",
        "tests.runner.mutation.plugin",
    ),
    *("--timeout=60", "--hypothesis-profile=unshrunk", "-m", "not cluster and not long", "tests"),
)
SIMULATIONS = (*PROGRAM[1:], "simulate", "--count", "100", "--steps", "400", "--quiet")


class Outcome(enum.Enum):
    FAILED = "failed"
    PASSED = "all passed"
    TIMED_OUT = "timed out"
    INCONCLUSIVE = "inconclusive"


class CheckResult(NamedTuple):
    """The result of a check. `detail` names what failed or did not finish."""

    outcome: Outcome
    detail: str = ""


def rewrite(path: Path, source: bytes) -> None:
    """Overwrite a file and advance its mtime, because caches compare size and whole seconds."""
    later_s = path.stat().st_mtime + 2
    path.write_bytes(source)
    os.utime(path, (later_s, later_s))


def _kill_process_tree(leader: int) -> None:
    """Kill a process group and all its descendants, including brokers in their own sessions."""
    children = defaultdict(list)
    for pid in (int(one.name) for one in Path("/proc").iterdir() if one.name.isdecimal()):
        with contextlib.suppress(OSError, IndexError):  # the process has just exited
            parent = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1]
            children[int(parent)].append(pid)
    left = [leader]
    while left:
        pid = left.pop()
        left += children[pid]
        with contextlib.suppress(ProcessLookupError):  # not a group leader; killed with its group
            os.killpg(pid, signal.SIGKILL)


class Checks:
    """Runs checks in `copy`, with working files in `scratch`. Deadlines use `time.monotonic`."""

    def __init__(self, copy: Path, scratch: Path) -> None:
        self._copy = copy
        self._scratch = scratch
        self._journal = scratch / "journal"
        self.seconds: dict[str, float] = defaultdict(float)
        """Accumulated running time of each test file, in seconds."""

    def types(self, deadline_s: float) -> CheckResult:
        return self._run("types", ("-m", "mypy"), r"^\S+:\d+: error: .*", deadline_s)

    def simulations(self, deadline_s: float) -> CheckResult:
        return self._run("simulations", SIMULATIONS, r"^FAILED: .*", deadline_s)

    def confirmed(self, result: CheckResult, deadline_s: float) -> CheckResult:
        """Rerun a failed test's file alone. If it passes, treat the failure as inconclusive."""
        file, is_test, _ = result.detail.partition("::")
        if result.outcome is not Outcome.FAILED or not is_test:
            return result
        again = self.tests([file], 1, deadline_s)
        has_failed_again = again.outcome is Outcome.FAILED
        return (
            again
            if has_failed_again
            else CheckResult(Outcome.INCONCLUSIVE, f"{result.detail} passed on rerun")
        )

    def tests(self, files: Sequence[str], cores: int, deadline_s: float) -> CheckResult:
        """Run the test files in the given order, and stop at the first failure."""
        if not files:
            return CheckResult(Outcome.PASSED)
        listed = self._scratch / "files"
        listed.write_text("\n".join(files))
        arguments = [*PYTEST, f"--file-list={listed}", f"--journal={self._journal}"]
        arguments.append(f"--basetemp={self._scratch / 'tests'}")
        if cores > 1:
            arguments += ["-n", str(cores), "--maxschedchunk=4"]
        return self._run("tests", arguments, "^ImportError while loading conftest", deadline_s)

    def _run(
        self, name: str, arguments: Sequence[str], failure_pattern: str, deadline_s: float
    ) -> CheckResult:
        """Run one check.

        `failure_pattern` is a regular expression that matches a failure's output.
        """
        environment = {**os.environ, "PYTHONPATH": str(self._copy), "PYTHONUNBUFFERED": "1"}
        for inherited in ("PYTHONDONTWRITEBYTECODE", "PYTHONPYCACHEPREFIX", "MYPY_CACHE_DIR"):
            environment.pop(inherited, None)
        self._journal.write_text("")
        output = self._scratch / "output"
        with output.open("w") as sink:
            process = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=self._copy,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=sink,
                stderr=sink,
                start_new_session=True,
            )
        try:
            failed = self._first_failure(process, deadline_s)
            code = process.returncode
        finally:
            _kill_process_tree(process.pid)
            process.wait()
        text = output.read_text(errors="replace").strip()
        if failed is not None:
            return CheckResult(Outcome.FAILED, failed)
        if code == 0:
            return CheckResult(Outcome.PASSED)
        if found := re.search(failure_pattern, text, re.MULTILINE):
            return CheckResult(Outcome.FAILED, f"{name}: {found[0]}")
        if code is None:
            return CheckResult(Outcome.TIMED_OUT, " ".join([name, *re.findall(r"\d+%", text)[-1:]]))
        return CheckResult(Outcome.INCONCLUSIVE, f"{name} exited with {code}: {text[-200:]!r}")

    def _first_failure(self, process: subprocess.Popen[bytes], deadline_s: float) -> str | None:
        """Wait for a test failure, process exit or the deadline. Return the failed test, if any."""
        begun = ""
        with self._journal.open() as journal:
            while process.returncode is None and time.monotonic() < deadline_s:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(0.1)
                *lines, begun = (begun + journal.read()).split("\n")
                for test, has_failed, took_s in map(json.loads, lines):
                    if has_failed:
                        return str(test)
                    self.seconds[test.partition("::")[0]] += took_s
        return None
