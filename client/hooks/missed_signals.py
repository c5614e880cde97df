"""Waking a main thread that has missed a signal, in code that is not ringlog's.

Python's C handler only sets a flag, and relies on the signal to interrupt the main thread's wait.
It does not if the signal arrives just before the wait begins, or on another thread. The Python
handler is then late for as long as the wait lasts, which is forever in an idle worker of a pool.
"""

import os
import signal
import socket
import sys
import threading
from contextlib import ExitStack

from ringlog.client.runtime import signal_safe

WAKE_UPS = 10
"""A wake-up can be missed in the same way."""
INTERVAL_S = 0.1


def wake_main_thread_after(number: int, undo: ExitStack) -> None:
    """Interrupt the main thread's waits for a second whenever this signal arrives, until `undo`.

    Call this on the main thread. It does nothing if an event loop has the signals' wake-up socket,
    or if no thread or socket can be made.
    """
    if sys.platform == "win32":
        return
    try:
        reader, writer = socket.socketpair()
    except OSError:
        return
    writer.setblocking(False)  # noqa: FBT003 standard library signature
    before = signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False)
    if before != -1 or not _start_watching(reader, number):
        signal.set_wakeup_fd(before)
        reader.close()
        writer.close()
        return
    # SIGURG is ignored by default, so it harms nobody. But only a handled signal ends a wait.
    if signal.getsignal(signal.SIGURG) is signal.SIG_DFL:
        signal.signal(signal.SIGURG, _wake_up)

    @undo.callback
    def stop() -> None:
        if (current := signal.set_wakeup_fd(-1)) != writer.fileno():
            signal.set_wakeup_fd(current)  # an event loop has taken over
        writer.close()  # which ends the thread
        if signal.getsignal(signal.SIGURG) is _wake_up:
            signal.signal(signal.SIGURG, signal.SIG_DFL)


def _wake_up(*_: object) -> None:
    pass


def _start_watching(reader: socket.socket, number: int) -> bool:
    def watch() -> None:
        with reader:
            left = 0
            while True:
                reader.settimeout(INTERVAL_S if left else None)
                try:
                    if not (arrived := reader.recv(256)):
                        return
                    if number in arrived:
                        left = WAKE_UPS
                except TimeoutError:
                    left -= 1
                    if sys.platform != "win32":
                        os.kill(os.getpid(), signal.SIGURG)  # the kernel prefers the main thread

    watcher = threading.Thread(target=watch, name="ringlog-signals", daemon=True)
    try:
        signal_safe.start_thread(watcher)
    except RuntimeError:
        return False
    return True
