"""Move the clients that named no address to a test's brokers, and back.

A client never changes clusters by itself, because its producer id, metadata and positions belong to
one. So a move closes it, and it connects afresh at its next call.

After a pytest fixture, its clients keep the stopped fixture's address. A thread or a teardown that
outlasts the test thus reaches nothing. They return only when a test without a fixture begins.
Other test runners have no such hook, so `LocalBroker` returns them at the end of its block.
"""

import logging
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

from ringlog.client.runtime import default_cluster
from ringlog.client.runtime.config import BOOTSTRAP_VARIABLE, ClientConfig, bootstrap_addresses
from ringlog.client.runtime.credentials import CREDENTIALS_VARIABLE, credentials_from

log = logging.getLogger("ringlog.testing")

_running: list[set[str]] = []
"""The brokers' addresses of each running `LocalBroker` and `LocalCluster`."""
_Variables = dict[str, str | None]
_named: dict[str, tuple[_Variables, _Variables]] = {}
"""For each open block's address, innermost last: the variables before it, and those that it set."""
_old_fork_servers: list[int] = []
"""The pids of the fork servers that were told to end, and have not been reaped."""
_lock = threading.RLock()


@contextmanager
def keeping_clients(address: str) -> Iterator[None]:
    """During the block, no other test's brokers take the clients that were made for `address`."""
    addresses = set(bootstrap_addresses(address, {}))
    _running.append(addresses)
    try:
        yield
    finally:
        _running.remove(addresses)


@contextmanager
def redirected(address: str, key_file: str = "", *, returns: bool = False) -> Iterator[None]:
    """Have the clients use `address` during the block, and close their connections after it.

    They then go to the brokers of an enclosing block. Without one, they keep `address`, unless
    `returns` is true.
    """
    bootstrap = bootstrap_addresses(address, {})
    target = ClientConfig(bootstrap, credentials=credentials_from(key_file, {}))
    try:
        with _lock:
            default_cluster.redirects[address] = target
            _move_all(target, also_those_of=bootstrap)
        yield
    finally:
        with _lock:
            del default_cluster.redirects[address]
            _move_all(_innermost() or (None if returns else target), also_those_of=bootstrap)


@contextmanager
def named_in_environment(address: str, key_file: str) -> Iterator[None]:
    """Make these brokers the default of new clients and of subprocesses during the block."""
    own = {
        BOOTSTRAP_VARIABLE: address,
        CREDENTIALS_VARIABLE: None,
        default_cluster.TEST_KEY_VARIABLE: f"{address} {key_file}" if key_file else None,
    }
    with _lock:
        _named[address] = ({name: os.environ.get(name) for name in own}, own)
        _set_variables(own)
    try:
        yield
    finally:
        with _lock:
            later = list(_named)[list(_named).index(address) + 1 :]
            before, _ = _named.pop(address)
            if later:  # that block stays in force, and must not return to these stopped brokers
                _named[later[0]][0].update(before)
            else:
                _set_variables(before)


def _set_variables(values: _Variables) -> None:
    for name, value in values.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
    replace_fork_server()


def replace_fork_server() -> None:
    """Have `multiprocessing` start a new fork server for its next process.

    A fork server's children get the server's environment, and the clients of the modules that it
    has preloaded. The standard library's own `_stop` would wait for the workers of every open pool.
    """
    if (module := sys.modules.get("multiprocessing.forkserver")) is None:
        return
    state = vars(module._forkserver)  # noqa: SLF001 there is no public way to end the server
    with _lock, state["_lock"]:
        if state["_forkserver_pid"] is not None:
            os.close(state["_forkserver_alive_fd"])  # the server ends after its last child
            _old_fork_servers.append(state["_forkserver_pid"])
            state.update(_forkserver_pid=None, _forkserver_alive_fd=None)
        _old_fork_servers[:] = filter(_is_running, _old_fork_servers)


def _is_running(pid: int) -> bool:
    with suppress(ChildProcessError):  # the application has reaped it, or has forked since
        return os.waitpid(pid, os.WNOHANG)[0] == 0
    return False


def return_clients() -> None:
    """Give each client its first address and key, unless a redirect is still in force."""
    with _lock:
        if _named:  # the end of a fixture has undone a block that began during its test
            _set_variables(list(_named.values())[-1][1])
        replace_fork_server()
        _move_all(_innermost())


def _innermost() -> ClientConfig | None:
    return next(reversed(default_cluster.redirects.values()), None)


def _move_all(target: ClientConfig | None, also_those_of: tuple[str, ...] = ()) -> None:
    """Move the clients to the address and key of `target`, or with None to their first ones.

    Clients that were made for running local brokers stay, except for those of `also_those_of`.
    """
    of_others = set().union(*_running) - set(also_those_of)
    for client, first in default_cluster.tracked_clients():
        if of_others.issuperset(first.bootstrap):
            continue
        connections = first
        if target is not None:
            connections = replace(
                first,
                bootstrap=target.bootstrap,
                credentials=target.credentials,
                standby_servers=(),
            )
        if not client._reconnect_to(connections):  # noqa: SLF001 only tests may move a client
            log.warning("%r is in use by another thread or task, and keeps its address", client)
