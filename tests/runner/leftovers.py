"""A pytest plugin that fails a test which leaves a thread, an open client or a worker behind.

Otherwise a later test in the same process would fail instead, and only in some orders.
What a fixture of a module or of the session starts is not the test's, and neither is a thread that
one of its threads starts later, as a shared broker's pool does. The same holds for a client that
such a fixture has made, although it starts only with the first test that uses it.
"""

import sys
import threading
import time
import weakref
from concurrent.futures import thread as executor_module

import pytest
from zmq.utils.garbage import GarbageCollectorThread

from ringlog.client.aio import io_loop
from ringlog.client.network import io_thread
from ringlog.client.runtime.handler_sends import HAS_WORKERS
from tests.fixtures.waiting import collect_garbage

GRACE_S = 20
"""How long a thread may take to end. Only a test that fails waits that long."""

NOT_OF_A_TEST = (threading._DummyThread, GarbageCollectorThread)
"""The first stands for a thread of C code, also after its end. pyzmq starts the second once."""

IDLE_FOR_GOOD = ("ringlog-log", "AnyIO worker thread", "lockstep")
"""The first serves the whole process. AnyIO sometimes leaves an idle thread when its loop ends.

The last runs only while its virtual loop lets it, so a simulated crash stops it for good.
"""

_shared = weakref.WeakSet()
"""The threads and clients that are not the current test's."""
_init_thread = threading.Thread.__init__
_WORKERS = pytest.StashKey[int]()


def _init_for_parent(thread, *arguments, **options):
    _init_thread(thread, *arguments, **options)
    parent = threading._active.get(threading.get_ident())  # `current_thread` may add a dummy
    if parent in _shared and parent is not threading.main_thread():
        _shared.add(thread)


def _running():
    """Return the threads and the started, open clients of this process."""
    threads = [
        thread
        for thread in threading.enumerate()
        if not (isinstance(thread, NOT_OF_A_TEST) or thread.name in IDLE_FOR_GOOD)
    ]
    blocking = [
        client
        for client in io_thread._clients.copy()
        if client.is_running and client._thread not in _shared
    ]
    asynchronous = [client for client in io_loop._clients.copy() if client.loop is not None]
    return {*threads, *blocking, *asynchronous}


def _existing():
    """Return what is running, and the clients that may start later."""
    return {*_running(), *io_thread._clients.copy(), *io_loop._clients.copy()}


def _left_by(item):
    for client in io_thread._clients.copy():
        if client in _shared and client._thread is not None:
            _shared.add(client._thread)
    names = [_describe(one) for one in _running() if one not in _shared and not _is_idle(one)]
    return sorted(names) + ["a worker"] * (len(HAS_WORKERS) - item.stash[_WORKERS])


def _is_idle(one):
    """Return True for a thread of an executor that has no work. It ends when that is freed."""
    frame = sys._current_frames().get(one.ident) if isinstance(one, threading.Thread) else None
    return frame is not None and frame.f_code is executor_module._worker.__code__


def _describe(one):
    if isinstance(one, threading.Thread):
        return f"the thread {one.name!r}"
    return f"the client {one.config.client_id!r}"


def pytest_configure():
    threading.Thread.__init__ = _init_for_parent


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef):
    if fixturedef.scope == "function":
        return (yield)
    before = _existing()
    try:
        return (yield)
    finally:
        _shared.update(_existing() - before)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    _shared.update(_running())
    item.stash[_WORKERS] = len(HAS_WORKERS)


@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_runtest_teardown(item):
    result = yield
    if not item.get_closest_marker("own_process"):
        _check(item)
    return result


def _check(item):
    began_s = time.monotonic()
    collect_after_s = 0.05
    while left := _left_by(item):
        waited_s = time.monotonic() - began_s
        if waited_s > GRACE_S:
            pytest.fail(
                f"the test left behind {', '.join(left)}. Close them, or mark a test that leaves "
                "them on purpose with `pytest.mark.own_process`.",
                pytrace=False,
            )
        if waited_s > collect_after_s:
            # A client that is freed while it is open closes itself, and warns.
            collect_garbage()
            collect_after_s = 4 * waited_s
        time.sleep(0.002 + waited_s / 10)
