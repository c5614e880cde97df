"""Whether this interpreter runs threads as ringlog needs them.

Owns the one look at it, which every client and broker takes. Must not know who asks. Not
taken at import: an extension may bring the GIL back later, and patches come at any time.

Invariants:
    RT1 Nothing runs without the GIL: what takes no lock (see `batch`) would lose records.
    RT2 Nothing runs where the IO thread would be a greenlet, or wait as one: the first call would
        hang for ever.
    RT3 Nothing is begun while the interpreter shuts down: no thread runs then.
"""

import queue
import select
import sys
import threading

from ringlog.client.errors import UnsupportedRuntime


def check_runtime() -> None:
    """Raise UnsupportedRuntime where RT1, RT2 or RT3 would not hold."""
    refuse_at_shutdown()
    if not getattr(sys, "_is_gil_enabled", lambda: True)():
        raise UnsupportedRuntime(
            "this Python runs without the GIL, and ringlog would lose records between threads",
            hint="start it with PYTHON_GIL=1 or -X gil=1, or take a build with the GIL",
        )
    if patched := _patched():
        raise UnsupportedRuntime(
            f"{patched}, and ringlog needs real threads: its first call would hang",
            hint="use it in a process that is not monkey-patched: with threads, as gunicorn's "
            "-k gthread and Celery's -P threads, or with the asyncio clients",
        )


def refuse_at_shutdown() -> None:
    """Raise UnsupportedRuntime where RT3 would not hold."""
    if sys.is_finalizing():
        raise UnsupportedRuntime(
            "Python is shutting down, and runs no threads any more",
            hint="a __del__ comes too late at the end of a program: use `with`, or atexit.register",
        )


def _patched() -> str:
    """Who has replaced what, or nothing. By name: what a debugger or tracer wraps still works."""
    for what, part in (("threading", threading.get_ident), ("queue", queue.SimpleQueue)):
        library = str(getattr(part, "__module__", "")).partition(".")[0]
        if library in {"gevent", "eventlet"}:
            return f"{library} has patched {what}"
    return "" if hasattr(select, "poll") else "select.poll was taken away, as eventlet does"
