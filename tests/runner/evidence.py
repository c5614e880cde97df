"""A pytest plugin that keeps the logs and data of failed tests, and removes those of the others.

The folders of shared servers stay too, since a failed test may have used them.
"""

import shlex
import shutil

import pytest

_HAS_FAILED = pytest.StashKey[dict]()
"""Whether each temporary folder's test has failed."""


def pytest_configure(config):
    config.stash[_HAS_FAILED] = {}


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    has_failed = item.config.stash[_HAS_FAILED]
    if folder := item.funcargs.get("tmp_path"):
        has_failed[folder] = has_failed.get(folder) or report.failed
    if report.failed:
        folder = folder or item.config._tmp_path_factory.getbasetemp()
        text = f"Logs and data: {folder}"
        if not (item.get_closest_marker("long") or item.get_closest_marker("peers")):
            text += f"\nHow often it fails: tools/test --repeat 20 {shlex.quote(item.nodeid)}"
        report.sections.append(("Evidence", text))
    return report


def pytest_unconfigure(config):
    for folder, has_failed in config.stash[_HAS_FAILED].items():
        if not has_failed:
            shutil.rmtree(folder, ignore_errors=True)
