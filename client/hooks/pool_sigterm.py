"""Delivers the buffered records of a daemon child of `multiprocessing` before SIGTERM ends it.

That is how the `with` block of a `Pool` ends its workers. A child that hangs in C code never runs
the Python handler, so an alarm ends it after `HUNG_S`.
"""

import contextlib
import signal
import sys
import threading

from ringlog.client.hooks import missed_signals
from ringlog.client.network import shutdown
from ringlog.client.runtime import forks
from ringlog.speedups.native import alarm_on_termination

HUNG_S = 3

_producers: set[int] = set()
"""The ids of the open producers. A weak set would forget those that close in the background."""
_undo = contextlib.ExitStack()


def take_for(producer: object) -> None:
    """Handle SIGTERM while `producer` is open, unless the program has a handler in Python."""
    process = sys.modules.get("multiprocessing.process")
    if process is None or not process.current_process().daemon or sys.platform == "win32":
        return
    _producers.add(id(producer))
    if _is_main_thread() and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        _undo.close()
        _take()
        missed_signals.wake_main_thread_after(signal.SIGTERM, _undo)


def release_for(producer: object) -> None:
    """Give SIGTERM back after the last producer, unless a loss may have yet to be reported."""
    _producers.discard(id(producer))
    if not (_producers or shutdown.is_ending) and _is_main_thread():
        _undo.close()


def _take() -> None:
    import ctypes  # it imports slowly

    # Python reports a handler in C, such as faulthandler's, as SIG_DFL. So libc saves the handler.
    sigaction = ctypes.CDLL(None).sigaction
    handler_of = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_int)(("PyOS_getsig", ctypes.pythonapi))
    before = ctypes.create_string_buffer(256)  # larger than any `struct sigaction`
    sigaction(signal.SIGTERM, None, before)
    signal.signal(signal.SIGTERM, _deliver_and_terminate)
    alarm_on_termination(HUNG_S)
    ours = handler_of(signal.SIGTERM)

    @_undo.callback
    def give_back() -> None:
        is_ours = signal.getsignal(signal.SIGTERM) is _deliver_and_terminate
        if is_ours and handler_of(signal.SIGTERM) == ours:
            # `signal.signal` forgets a signal that arrives during the call, unless C code takes it.
            sigaction(signal.SIGTERM, before, None)
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            sigaction(signal.SIGTERM, before, None)


def _deliver_and_terminate(*_: object) -> None:
    _undo.close()
    if signal.getsignal(signal.SIGTERM) is _deliver_and_terminate:  # C code has chained to it
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
    if sys.platform != "win32":
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(round(shutdown.DRAIN_S) + HUNG_S)
    if shutdown.is_ending:
        return  # the interrupted code is delivering the records, and will report a failure
    try:
        shutdown.close_senders()
    finally:
        signal.raise_signal(signal.SIGTERM)


def _is_main_thread() -> bool:
    """Only that thread can change a signal's handler."""
    return threading.current_thread() is threading.main_thread()


def _in_child() -> None:
    _producers.clear()
    release_for(None)


forks.in_child(_in_child)
