"""Tell the threads that may work for a handler from those of the rest of the program.

A thread is *unrelated* if it is older than the first worker, or if an unrelated thread has started
it outside any call. Every other thread may work for a handler, and so may every thread of a pool.

Python does not record who has started a thread, so `sys.monitoring` reports the calls of
`Thread.start`. Unlike an audit hook, that slows no other code. A thread whose start was not
reported, such as a greenlet, counts as a handler's, because that guess loses no output.
"""

import contextlib
import inspect
import sys
import threading
import weakref
from collections.abc import Container

from ringlog.client.runtime import handler_sends

_TOOL_ID = 4  # Python reserves 0, 1, 2 and 5
_TOOL_NAME = "ringlog"

_is_unrelated = weakref.WeakKeyDictionary[threading.Thread, bool]()


def watch() -> None:
    """Note who starts each thread from now on. Call it before `handler_sends.add_worker`."""
    monitoring = sys.monitoring
    with contextlib.suppress(ValueError):  # the id is in use
        monitoring.use_tool_id(_TOOL_ID, _TOOL_NAME)
    if monitoring.get_tool(_TOOL_ID) == _TOOL_NAME:
        start = inspect.unwrap(threading.Thread.start).__code__  # tracing libraries wrap it
        monitoring.register_callback(_TOOL_ID, monitoring.events.PY_START, _on_start)
        monitoring.set_local_events(_TOOL_ID, start, monitoring.events.PY_START)
    threads = threading.enumerate()  # first, so that no handler can have started any of them
    if not handler_sends.HAS_WORKERS:
        for thread in threads:
            _is_unrelated.setdefault(thread, True)


def _on_start(_code: object, _offset: int) -> None:
    thread = sys._getframe(1).f_locals.get("self")  # noqa: SLF001 documented
    if isinstance(thread, threading.Thread):
        _is_unrelated.setdefault(thread, not handler_sends.HAS_WORKERS or is_unrelated())


def is_unrelated() -> bool:
    """Return True if the process has workers, and the caller works for none of their handlers."""
    if not handler_sends.is_stray():
        return False
    thread = threading.current_thread()
    pool_worker = getattr(sys.modules.get("multiprocessing.dummy"), "DummyProcess", ())
    is_in_pool = thread in executor_threads() or isinstance(thread, pool_worker)
    return not is_in_pool and _is_unrelated.get(thread, False)


def executor_threads() -> Container[threading.Thread]:
    """Return all `ThreadPoolExecutor` threads, which Python joins even if they are daemons."""
    return getattr(sys.modules.get("concurrent.futures.thread"), "_threads_queues", ())
