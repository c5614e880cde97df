"""Support for gevent, whose monkey-patching turns the clients' threads into greenlets.

A server may patch after it has imported ringlog and created clients, as `gunicorn --preload` does.
The synchronous clients therefore follow these rules:

- Wait only in what gevent patches: locks, queues, sockets, `select.poll` and `time.sleep`. Look
  them up in their modules at the time of use. For ZeroMQ sockets, use `client.network.poller`.
- A lock that is created before a client's first call comes from `signal_safe`. Do not create a
  queue or a `threading.local` that early.
- A call that an application may repeat until it has a result calls `let_others_run`, because the
  I/O thread runs only while all other greenlets wait.
"""

import sys
import threading
import time
from collections.abc import Callable


def is_green() -> bool:
    """Return True if gevent has patched `threading`. This may change, so do not cache it."""
    return getattr(threading.get_ident, "__module__", None) == "gevent.thread"


def let_others_run() -> None:
    """Yield to the other greenlets. Does nothing with real threads."""
    if is_green():
        time.sleep(0)  # noqa: TID251 this only yields


def call_blocking(function: Callable[[], object]) -> None:
    """Call a function that waits in C code. Under gevent, it runs on a real thread."""
    if not is_green():
        function()
        return
    try:
        result = sys.modules["gevent"].get_hub().threadpool.spawn(function)
    except RuntimeError:  # no thread can be started, as at exit
        function()
    else:
        result.get()


def has_ended(runner: object) -> bool:
    """Return True for a thread or task that has finished, or no longer exists."""
    if isinstance(runner, threading.Thread):
        # The dummy thread of a greenlet overrides `is_alive` to raise once it has ended.
        return not threading.Thread.is_alive(runner)
    return runner is None or (hasattr(runner, "done") and bool(runner.done()))
