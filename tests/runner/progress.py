"""A pytest plugin that shows that the processes of a parallel run are still collecting."""

import threading

import pytest

EVERY_S = 4

_collected = threading.Event()


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_setupnodes(config):
    reporter = config.pluginmanager.get_plugin("terminalreporter")

    def report():
        while not _collected.wait(EVERY_S):
            reporter.write_line("still collecting")
            reporter.flush()

    threading.Thread(target=report, daemon=True).start()


def pytest_runtest_logstart():
    _collected.set()


def pytest_sessionfinish():
    _collected.set()
