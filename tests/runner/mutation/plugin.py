"""A pytest plugin that runs test files in a given order and reports each result immediately.

Results cannot wait for the end of the session, because mutated code often makes pytest hang after a
test has failed.
"""

import json
from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--file-list", type=Path, help="File that lists one test file per line.")
    parser.addoption("--journal", type=Path, help="Output file of [test, failed, seconds] lines.")


def pytest_configure(config: pytest.Config) -> None:
    names = config.getoption("--file-list").read_text().splitlines()
    config.pluginmanager.register(_Order([config.rootpath / name for name in names]))
    if not hasattr(config, "workerinput"):  # xdist sends all reports to the controller process
        config.pluginmanager.register(_Journal(config.getoption("--journal")))


class _Order:
    def __init__(self, files: list[Path]) -> None:
        self._places = {path: place for place, path in enumerate(files)}
        self._wanted = {*files, *(folder for path in files for folder in path.parents)}

    def pytest_ignore_collect(self, collection_path: Path) -> bool:
        return collection_path not in self._wanted

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        items.sort(key=lambda item: self._places[item.path])


class _Journal:
    def __init__(self, path: Path) -> None:
        self._path = path

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self._note(report.nodeid, True, 0.0)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._note(report.nodeid, report.failed, report.duration)

    def _note(self, test: str, has_failed: bool, took_s: float) -> None:
        with self._path.open("a") as journal:
            journal.write(json.dumps([test, has_failed, took_s]) + "\n")
