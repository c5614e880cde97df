"""Checks that the interpreter provides the threading model that clients and brokers need.

- The GIL must be enabled. Lock-free code such as `client.producer.batch` would otherwise lose
  records.
- Threads must not be patched by gevent or eventlet, or the first call would hang forever.
- The interpreter must not be shutting down, because no threads run then.

The checks do not run at import time, because an extension module may enable the GIL later, and
monkey-patching can happen at any time.
"""

import queue
import select
import sys
import threading

from ringlog.client.errors import UnsupportedRuntime


def check_runtime() -> None:
    """Raise UnsupportedRuntime if the GIL is off, threads are patched or Python is exiting."""
    check_not_finalizing()
    if not getattr(sys, "_is_gil_enabled", lambda: True)():
        raise UnsupportedRuntime(
            "this Python runs without the GIL, which ringlog needs to avoid losing records",
            hint="start Python with PYTHON_GIL=1 or -X gil=1, or use a build with the GIL",
        )
    if patched := _patched():
        raise UnsupportedRuntime(
            f"{patched}, but ringlog needs real threads and would hang on its first call",
            hint="run without monkey-patching: use the asyncio clients, or real threads as "
            "with gunicorn -k gthread or Celery -P threads; or keep it, and use kafka-python on "
            "the broker's Kafka listener (--kafka-listen)",
        )


def check_not_finalizing() -> None:
    """Raise UnsupportedRuntime if the interpreter is shutting down."""
    if sys.is_finalizing():
        raise UnsupportedRuntime(
            "Python is shutting down and can no longer run threads",
            hint="__del__ runs too late at program exit: use `with` or atexit.register",
        )


def _patched() -> str:
    """Describe any gevent or eventlet patch, or return an empty string.

    The check goes by module name, so that wrappers installed by debuggers and tracers are accepted.
    """
    for what, part in (("threading", threading.get_ident), ("queue", queue.SimpleQueue)):
        library = str(getattr(part, "__module__", "")).partition(".")[0]
        if library in {"gevent", "eventlet"}:
            return f"{library} has patched {what}"
    return "" if hasattr(select, "poll") else "select.poll has been removed, probably by eventlet"
