"""The pytest fixtures `ringlog_broker` and `ringlog_cluster`.

pytest loads this module in every run where ringlog is installed, so it imports nothing else of
ringlog until a test asks for a fixture.
"""

import logging
from contextlib import ExitStack
from typing import Any, cast

import pytest

from ringlog import testing

_SERVERS = pytest.StashKey[dict[str, Any]]()
"""A test's running servers, by the name of their fixture."""
_HAS_MOVED_CLIENTS = pytest.StashKey[bool]()


@pytest.fixture
def ringlog_broker(request: pytest.FixtureRequest) -> testing.LocalBroker:
    """A new, empty ringlog broker. Clients without `bootstrap_servers` connect to it."""
    return cast("testing.LocalBroker", _activate(request, "ringlog_broker"))


@pytest.fixture
def ringlog_cluster(request: pytest.FixtureRequest) -> testing.LocalCluster:
    """A new, empty cluster of three ringlog brokers. It needs Java and ZooKeeper installed."""
    return cast("testing.LocalCluster", _activate(request, "ringlog_cluster"))


@pytest.fixture(autouse=True)
def _ringlog_first(request: pytest.FixtureRequest) -> None:
    """Start a test's brokers first and stop them last, as its other fixtures may use clients.

    A failure to start is not raised here, because a fixture that comes before ours may skip the
    test, or provide what is missing. Ours then tries again in its own turn.
    """
    for name in _fixtures_of(request.node):
        try:
            _activate(request, name)
        except testing.StartFailed as error:
            from ringlog.tools.launch.ports import HOST, free_port

            logging.getLogger("ringlog.testing").warning("%s did not start: %s", name, error)
            # Until then, the other fixtures must not reach the cluster of the shell.
            nowhere = f"{HOST}:{free_port()}"
            _redirect(request, nowhere)
            _set_environment(request, nowhere)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Let a test without our fixtures find the clients as the application made them."""
    if item.config.stash.get(_HAS_MOVED_CLIENTS, default=False) and not _fixtures_of(item):
        from ringlog.testing.redirect import return_clients

        item.config.stash[_HAS_MOVED_CLIENTS] = False
        return_clients()


def _fixtures_of(item: pytest.Item) -> list[str]:
    """Return our fixtures that a test uses. A project may have its own with the same names."""
    definitions = getattr(getattr(item, "_fixtureinfo", None), "name2fixturedefs", {})
    return [
        name
        for name in definitions
        if name in {"ringlog_broker", "ringlog_cluster"}
        and definitions[name][-1].func.__module__ == __name__
    ]


def _activate(request: pytest.FixtureRequest, name: str) -> object:
    """Start a fixture's servers unless they are running, and name them in the environment."""
    # Requested first, so that the variables are restored only after the servers have stopped.
    request.getfixturevalue("monkeypatch")
    running = request.node.stash.setdefault(_SERVERS, {})
    if name not in running:
        folder = request.getfixturevalue("tmp_path_factory").mktemp("ringlog")
        stack = ExitStack()
        request.addfinalizer(stack.close)
        if name == "ringlog_broker":
            servers: Any = testing.LocalBroker(directory=folder, redirect=False)
        else:
            servers = testing.LocalCluster(3, directory=folder, redirect=False)
        running[name] = stack.enter_context(servers)
        stack.callback(running.pop, name)
        _redirect(request, running[name].address)
    _set_environment(request, running[name].address)
    return running[name]


def _redirect(request: pytest.FixtureRequest, address: str) -> None:
    from ringlog.testing.redirect import redirected

    request.config.stash[_HAS_MOVED_CLIENTS] = True
    stack = ExitStack()
    request.addfinalizer(stack.close)
    stack.enter_context(redirected(address))


def _set_environment(request: pytest.FixtureRequest, address: str) -> None:
    from ringlog.testing.redirect import replace_fork_server

    # Another fixture may change the variables in between. One patcher undoes all of that in order.
    monkeypatch = request.getfixturevalue("monkeypatch")
    monkeypatch.setenv("RINGLOG_BOOTSTRAP_SERVERS", address)
    monkeypatch.delenv("RINGLOG_CREDENTIALS", raising=False)
    replace_fork_server()
