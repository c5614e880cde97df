"""The pytest options with which `tools/test` runs a part of the tests."""

import sys
import zlib
from pathlib import Path

import pytest

from tests.fixtures.tiers import first_tier, is_listed

LINUX_ONLY = (
    "tests/cluster/test_benchmarks.py",
    "tests/cluster/test_networks.py",
    "tests/cluster/test_soak.py",
    "tests/features/clients/test_moved_brokers.py",
    "tests/repo/deploy/",
    "tests/unit/storage/fs/test_local.py",
)
"""What the first tier skips on macOS, for want of /proc, `fdatasync` or 127.0.0.2."""


def pytest_addoption(parser):
    parser.addoption(
        "--without-first-tier", action="store_true", help="leave out the tests in tests/first.txt"
    )
    parser.addoption("--slow-only-in", type=Path, help="a list of the files whose slow tests run")
    parser.addoption("--shard", metavar="I/N", help="run only part I of N, counted from 1")
    parser.addoption("--tenth", type=int, help="run only this tenth of the tests, from 0 to 9")


def pytest_collection_modifyitems(config, items):
    def leave_out(is_unwanted):
        unwanted = {item for item in items if is_unwanted(item.nodeid)}
        config.hook.pytest_deselected(items=list(unwanted))
        items[:] = [item for item in items if item not in unwanted]

    if sys.platform != "linux":
        for item in items:
            if item.nodeid.startswith(LINUX_ONLY):
                item.add_marker(pytest.mark.skip(reason="needs Linux"))
    first = first_tier()
    if config.getoption("--without-first-tier"):
        leave_out(lambda test: is_listed(test, first))
    if listing := config.getoption("--slow-only-in"):
        near = set(listing.read_text().splitlines())
        slow = (config.rootpath / "tests/slow.txt").read_text().splitlines()
        far = {test for test in slow if file_of(test) not in near}
        leave_out(lambda test: test.partition("[")[0] in far and not is_listed(test, first))
    if shard := config.getoption("--shard"):
        number, count = map(int, shard.split("/"))
        # The tests of a file stay together, because they share their servers.
        leave_out(lambda test: zlib.crc32(file_of(test).encode()) % count != number - 1)
    if (tenth := config.getoption("--tenth")) is not None:
        leave_out(lambda test: zlib.crc32(test.encode()) % 10 != tenth)


def file_of(test):
    return test.partition("::")[0]
