"""A pytest plugin that runs each test marked `own_process` in a process that has run no other test.

A new interpreter would need seconds for its imports. So after the collection, and before any test,
pytest forks a template process. For each marked test, the template forks a child, which runs the
test with its fixtures and sends the reports back.
"""

import os
import sys
import traceback
from multiprocessing.connection import Connection, Pipe

import pytest

from ringlog.tools.launch.signals import die_with_parent

_REPORTING_HOOKS = (
    "pytest_runtest_logstart",
    "pytest_runtest_logreport",
    "pytest_runtest_logfinish",
    "pytest_warning_recorded",
)
"""Only pytest's own process may use these, since they write to its terminal or its controller."""

_TEMPLATE = pytest.StashKey[Connection]()
"""The connection to the template. Not set in the template and its children."""


class _Reports:
    """Sends a test's reports to pytest's own process."""

    def __init__(self, config, connection):
        self._config = config
        self._connection = connection

    def pytest_runtest_logreport(self, report):
        hook = self._config.hook
        self._connection.send(
            hook.pytest_report_to_serializable(config=self._config, report=report)
        )


@pytest.hookimpl(wrapper=True)
def pytest_runtestloop(session):
    config = session.config
    is_needed = any(item.get_closest_marker("own_process") for item in session.items)
    # Elsewhere a process cannot safely go on after a fork, so the tests share pytest's process.
    if sys.platform != "linux" or config.option.collectonly or not is_needed:
        return (yield)
    config._tmp_path_factory.getbasetemp()  # the first call empties the folder
    ours, theirs = Pipe()
    parent = os.getpid()
    if (template := os.fork()) == 0:
        ours.close()
        _exit_after(_serve, session, theirs, parent)
    theirs.close()
    config.stash[_TEMPLATE] = ours
    try:
        return (yield)
    finally:
        ours.send(None)
        ours.close()
        os.waitpid(template, 0)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item, nextitem):
    config = item.config
    if _TEMPLATE not in config.stash or not item.get_closest_marker("own_process"):
        return None
    connection = config.stash[_TEMPLATE]
    item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
    config.hook.pytest_timeout_cancel_timer(item=item)  # the child has a timer of its own
    connection.send(item.nodeid)
    while isinstance(message := connection.recv(), dict):
        report = config.hook.pytest_report_from_serializable(config=config, data=message)
        item.ihook.pytest_runtest_logreport(report=report)
    if message != 0:
        text = f"the test's process ended with exit code {message}"
        report = pytest.TestReport(item.nodeid, item.location, {}, "failed", text, "call")
        item.ihook.pytest_runtest_logreport(report=report)
    # The previous test has kept the fixtures that it shares with this test.
    item.session._setupstate.teardown_exact(nextitem)
    item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
    return True


def _serve(session, connection, parent):
    """Run each requested test in a child, and send the child's exit code after its reports."""
    die_with_parent(parent)
    config = session.config
    for name in _REPORTING_HOOKS:
        hook = getattr(config.hook, name)
        for implementation in hook.get_hookimpls():
            hook._remove_plugin(implementation.plugin)
    config.pluginmanager.register(_Reports(config, connection))
    items = {item.nodeid: item for item in session.items}
    template = os.getpid()
    while (name := connection.recv()) is not None:
        if (child := os.fork()) == 0:
            _exit_after(_run, items[name], template)
        connection.send(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))


def _run(item, parent):
    die_with_parent(parent)
    item.config.hook.pytest_runtest_protocol(item=item, nextitem=None)


def _exit_after(function, *arguments):
    """Call a function in a forked process, which must never return into its parent's frames."""
    try:
        function(*arguments)
    except KeyboardInterrupt:
        os._exit(130)
    except BaseException:  # noqa: BLE001 the exit code reports it
        traceback.print_exc()
        os._exit(1)
    os._exit(0)
