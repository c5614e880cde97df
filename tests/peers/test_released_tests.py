"""Run a release's own tests of the clients, values, worker and commands against today's code.

The API snapshots notice a changed signature. These tests notice changed behaviour.
"""

import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path
from xml.etree import ElementTree

import pytest

from ringlog._moved import MOVED as FORWARDED
from tests.compat.test_mixed_versions import COMMITS
from tests.fixtures.paths import ROOT
from tests.fixtures.tiers import is_listed

pytestmark = [pytest.mark.peers, pytest.mark.timeout(3600)]

PUBLIC_TESTS = (
    "tests/features/test_*.py",
    "tests/kit/test_*.py",
    "tests/schemas/test_[at]*.py",  # Avro and types
    "tests/pubsub/test_schemas.py",
    "tests/cluster/test_cli_*.py",
)
PUBLIC_SINCE = {
    "0.5.0": (
        "tests/replay/test_*.py",  # includes the Delta export
        "tests/unit/tools/cli/test_repeated.py",
        "tests/unit/tools/cli/records/test_files.py",
    ),
    "0.7.0": (
        "tests/jobs/test_*.py",
        "tests/failures/test_*.py",
        "tests/backup/test_restore.py",
        "tests/backup/test_live_target.py",
        "tests/backup/test_offset_gap.py",
        "tests/backup/test_selection.py",
        "tests/tiering/test_restore_stages.py",
    ),
    "0.8.0": (
        "tests/backup/test_restarting_workers.py",
        "tests/cluster/test_client_rack.py",
        "tests/queue/test_other_processes.py",
    ),
    "0.9.0": ("tests/frameworks/test_*.py", "tests/outbox/test_*.py"),
}
PUBLIC_IN_FEATURE_FOLDERS = (
    *(
        f"tests/features/{folder}/test_*.py"
        for folder in (
            *("broker", "bulk_sends", "clients", "consumer", "dead_letters", "failures"),
            *("file_jobs", "frameworks", "groups", "outbox", "producer", "replay", "terminal"),
            *("testing_kit", "worker"),
        )
    ),
    "tests/features/backup/test_live_target.py",
    "tests/features/backup/test_offset_gap.py",
    "tests/features/backup/test_restarting_workers.py",
    "tests/features/backup/test_restore.py",
    "tests/features/backup/test_selection.py",
    "tests/features/pubsub/test_schemas.py",
    "tests/features/queue/test_other_processes.py",
    "tests/features/schemas/test_[at]*.py",
    "tests/features/tiering/test_restore_stages.py",
    "tests/cluster/test_cli_*.py",
    "tests/cluster/test_client_rack.py",
    "tests/repo/manual/test_docstring_examples.py",
    "tests/repo/manual/test_example_programs.py",
    "tests/unit/tools/cli/test_repeated.py",
    "tests/unit/tools/cli/records/test_avro_files.py",
    "tests/unit/tools/cli/records/test_files.py",
    "tests/unit/tools/cli/records/test_kcat_dumps.py",
)
"""Replaces the two lists above from 0.10.0 on, which has a folder for each feature's tests."""
MOVED = {
    "ringlog.client.group.failure_causes": "ringlog.client.group.failures.causes",
    "ringlog.tools.console": "ringlog.services.console",
    "ringlog.tools.mirror": "ringlog.services.mirror",
    "ringlog.tools.schema_registry": "ringlog.services.schema_registry",
    "delta.columns import Growth, sift": "delta.columns import Growth",
    'for module in ("producer", "consumer")': 'for module in ("producer", "record_iterator")',
    "failures.policy import MAX_PAUSE_MS": "config import MAX_PAUSE_MS",
    "type(MAX_PAUSE_MS)(": '__import__("ringlog._defaults")._defaults.as_default(',
    'type(SCALED["max_pause_ms"])(': '__import__("ringlog._defaults")._defaults.as_default(',
    "str(getattr(Config(), host))": '"pulsar://localhost:6650"',
    'patch.setattr("ringlog.client.network.engine.time", clock)': (
        'patch.setattr("ringlog.client.network.engine.time", clock); '
        'patch.setattr("ringlog.client.network.engine.monotonic_ns", clock.monotonic_ns)'
    ),
    'export_formats, "PROGRESS_LINE_S"': '"ringlog.tools.cli.records.export.PROGRESS_LINE_S"',
    'input_files, "PROGRESS_INTERVAL_S"': (
        '"ringlog.tools.cli.records.progress.PROGRESS_INTERVAL_S"'
    ),
    # A nack now logs its exception, whose lone surrogate xdist cannot send.
    "def dead_letters(broker, *reasons):": (
        '@__import__("unittest.mock").mock.patch("logging.Logger.log", lambda *_, **__: None)\n'
        "def dead_letters(broker, *reasons):"
    ),
    # The stand-in for threading.Thread dropped the arguments, which handler threads now have.
    "def __init__(self, target, **_):": "def __init__(self, target, args=(), **_):",
    "self._work = target\n": "self._work = lambda: target(*args)\n",
}
"""Private modules and names that the tests of a release use, and that have moved or changed."""
MAY_FAIL = tomllib.loads(Path(__file__).with_name("released_tests.toml").read_text())
RELEASE = os.environ.get("TEST_RELEASE", list(COMMITS)[-1])


def moved_modules():
    """Return the current name of each private module that has moved since the release."""
    options = ("-M30%", "-l0", "--name-status", "--diff-filter=R", COMMITS[RELEASE])
    lines = subprocess.check_output(
        ["git", "diff", *options, "*.py", ":!tests"], cwd=ROOT, text=True
    )
    renames = (map(module_name, line.split()[1:]) for line in lines.splitlines())
    return {old: new for old, new in renames if old not in FORWARDED}


def module_name(path):
    name = path.removeprefix("ringlog/").removesuffix(".py").removesuffix("/__init__")
    return "ringlog." + name.replace("/", ".")


def with_moved_modules(text, moved):
    """Rewrite `a.b.module`, and `from a.b import module`, for each module that has moved."""
    if not moved:
        return text

    def each_import(found):
        indent, package, names = found.groups()
        lines = []
        for item in filter(None, map(str.strip, names.strip("()").split(","))):
            name, _, alias = item.partition(" as ")
            if new := moved.get(f"{package}.{name}"):
                lines.append(f"{indent}import {new} as {alias or name}")
            else:
                lines.append(f"{indent}from {package} import {item}")
        return "\n".join(lines)

    text = re.sub(
        r"(?m)^( *)from (ringlog[\w.]*) import (\([\w\s,]*\)|[\w ,]+$)", each_import, text
    )
    longest_first = "|".join(map(re.escape, sorted(moved, key=len, reverse=True)))
    return re.sub(rf"(?:{longest_first})\b", lambda found: moved[found[0]], text)


def check_out_tests(folder):
    """Unpack the release without its source, so that only today's code can be imported."""
    names = ("tests", "docs", "examples", "README.md", "setup.cfg", "pyproject.toml")
    archive = subprocess.check_output(["git", "archive", COMMITS[RELEASE], *names], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
    moved = moved_modules()
    for module in folder.glob("tests/**/*.py"):
        text = module.read_text()
        for old, new in MOVED.items():
            text = text.replace(old, new)
        module.write_text(with_moved_modules(text, moved))
    for path in ROOT.iterdir():
        if (path / "__init__.py").exists() and path.name not in names:
            (folder / path.name).symlink_to(path)


def read_report(path):
    """Return the number of tests that passed, and the error of each that failed, by its id."""
    passed = 0
    failed = {}
    for test in ElementTree.parse(path).iter("testcase"):
        for problem in [*test.iter("failure"), *test.iter("error")]:
            failed[f"{test.get('file')}::{test.get('name')}"] = problem.get("message")
        passed += len(test) == 0
    return passed, failed


def public_tests(folder):
    """Return the files of the release's tests that use the public API."""
    releases = list(COMMITS)
    so_far = releases[: releases.index(RELEASE) + 1]
    if "0.10.0" in so_far:
        patterns = PUBLIC_IN_FEATURE_FOLDERS
    else:
        patterns = PUBLIC_TESTS
        for release in so_far:
            patterns += PUBLIC_SINCE.get(release, ())
    files = []
    for pattern in patterns:
        found = sorted(folder.glob(pattern))
        assert found, f"release {RELEASE} has no {pattern}"
        files += found
    return files


def test_only_the_listed_tests_of_the_release_fail(tmp_path):
    check_out_tests(tmp_path)
    command = [sys.executable, "-m", "pytest", "-q", "-n", "3", "-m", "not long and not peers"]
    command += ["--continue-on-collection-errors", "--tb=short"]
    command += ["--junitxml=report.xml", "-o", "junit_family=xunit1"]
    command += public_tests(tmp_path)
    done = subprocess.run(command, cwd=tmp_path, check=False)
    assert done.returncode in {pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED}

    passed, failed = read_report(tmp_path / "report.xml")
    reasons = MAY_FAIL[RELEASE]
    assert passed > 10 * len(reasons)
    assert {name: error for name, error in failed.items() if not is_listed(name, reasons)} == {}
