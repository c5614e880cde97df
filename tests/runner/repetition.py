"""The pytest options that repeat tests to find races. A test fails if any of its runs does."""

import sys
import time
from pathlib import Path

import pytest
from _pytest.runner import runtestprotocol

from tests.fixtures.tiers import is_listed

EDITED_RUNS = 20
EDITED_BUDGET_S = 20
"""Without `--repeat`, no further run of an edited test starts after this time."""
SWITCH_INTERVALS_S = (0.005, 0.0005, 0.00005)
"""The runs take turns with these, so that threads interleave differently."""
WITHOUT_BROKERS = ("tests/unit/", "tests/repo/test_", "tests/simulation/", "tests/faults/crash/")

_RUNS = pytest.StashKey[int]()


def pytest_addoption(parser):
    parser.addoption("--repeat", type=int, metavar="N", help="run each test N times")
    parser.addoption("--repeat-only", type=Path, help="a list of the new and edited tests")


def pytest_collection_modifyitems(config, items):
    runs = config.getoption("--repeat")
    if listing := config.getoption("--repeat-only"):
        edited = listing.read_text().splitlines()
        items = [item for item in items if is_listed(item.nodeid, edited) and has_brokers(item)]
        runs = runs or EDITED_RUNS
    for item in items:
        if runs and runs > 1 and not item.get_closest_marker("fresh_seeds"):
            item.stash[_RUNS] = runs
            # The time limit is for one run.
            limit = item.get_closest_marker("timeout")
            seconds = limit.args[0] if limit else None
            item.add_marker(pytest.mark.timeout(seconds, func_only=True), append=False)


def has_brokers(item):
    return (
        item.get_closest_marker("cluster")
        or "broker" in item.fixturenames
        or not item.nodeid.startswith(WITHOUT_BROKERS)
    )


def _run_once(item, number):
    item._report_sections.clear()  # the output of the previous run
    before_s = sys.getswitchinterval()
    sys.setswitchinterval(SWITCH_INTERVALS_S[number % len(SWITCH_INTERVALS_S)])
    try:
        # Only the session's fixtures stay. A module's broker would have the previous run's topics.
        return runtestprotocol(item, log=False, nextitem=item.session)
    finally:
        sys.setswitchinterval(before_s)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item):
    if _RUNS not in item.stash:
        return None
    item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
    began_s = time.monotonic()
    runs = []
    for number in range(item.stash[_RUNS]):
        runs.append(_run_once(item, number))
        if not item.config.getoption("--repeat") and time.monotonic() - began_s > EDITED_BUDGET_S:
            break
    failed = [reports for reports in runs if any(report.failed for report in reports)]
    reports = (failed or runs)[0]
    if not any(report.skipped for report in reports):
        reports[0].repeat_summary = f"{len(failed)} of {len(runs)} runs failed: {item.nodeid}"
    for report in reports:
        item.ihook.pytest_runtest_logreport(report=report)
    item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
    return True


def pytest_terminal_summary(terminalreporter):
    reports = [report for reports in terminalreporter.stats.values() for report in reports]
    for line in sorted(one.repeat_summary for one in reports if hasattr(one, "repeat_summary")):
        terminalreporter.write_line(line)
