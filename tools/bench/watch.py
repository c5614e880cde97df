"""Fail a benchmark when a process that it depends on exits early.

A watcher thread blocks in `waitid`, so it uses no CPU time during the measurement. If the process
exits, the `with` block raises ProcessFailed in place of any secondary error, such as a lost
connection, which would not name the process. KeyboardInterrupt is never replaced.

The block may also hang while it waits for the dead process. If it does not end within `GRACE_S`,
the handler registered with `abort_handler` is called.
"""

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from ringlog.tools.launch.errors import ProcessFailed

GRACE_S = 0.5
"""Seconds to wait for events related to a process exit, such as socket errors or a group signal."""

_abort_handlers: list[Callable[[ProcessFailed], object]] = []


@contextmanager
def abort_handler(end: Callable[[ProcessFailed], object]) -> Iterator[None]:
    """Register `handler` to abort the program when a watched block hangs after a failure.

    The handler runs on the watcher thread, and the watched block cannot end while it runs. Without
    a handler, the block keeps waiting until its own timeouts expire.
    """
    _abort_handlers.append(end)
    try:
        yield
    finally:
        _abort_handlers.remove(end)


@contextmanager
def watched(name: str, pid: int, log: Path) -> Iterator[None]:
    """Raise ProcessFailed if child process `pid` exits during the block. `log` is its log file."""

    def until_ended(_left: threading.Event) -> ProcessFailed | None:
        try:
            how = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)  # the owner reaps it
        except ChildProcessError:  # already reaped
            return None
        assert how is not None
        return _failure(name, how, log)

    with watching(name, until_ended):
        yield


@contextmanager
def watching(name: str, wait: Callable[[threading.Event], ProcessFailed | None]) -> Iterator[None]:
    """Run `wait` on a thread during the block, and raise the failure that it returns, if any.

    `wait` receives an event that is set when the block ends.
    """
    failures: list[ProcessFailed] = []
    ended, block_done, lock = threading.Event(), threading.Event(), threading.Lock()

    def watch() -> None:
        if (failure := wait(block_done)) is None:
            return
        with lock:
            if block_done.is_set():
                return
            failures.append(failure)
            ended.set()
        block_done.wait(GRACE_S)
        with lock:
            if _abort_handlers and not block_done.is_set():
                _abort_handlers[-1](failures[0])

    threading.Thread(target=watch, name=f"watcher of {name}", daemon=True).start()
    try:
        yield
    except Exception as error:
        if ended.wait(GRACE_S):  # a dying process closes its sockets before waitid returns
            raise failures[0] from error
        raise
    finally:
        with lock:
            block_done.set()
    if failures:
        raise failures[0]


def _failure(name: str, how: os.waitid_result, log: Path) -> ProcessFailed:
    """Build the error. It quotes the last log line, because the log is deleted after the run."""
    if how.si_code == os.CLD_EXITED:
        end = f"exited with code {how.si_status}"
    else:
        end = f"was killed by signal {how.si_status} ({signal.strsignal(how.si_status)})"
    try:
        last = log.read_text(errors="replace").strip().rpartition("\n")[2]
    except FileNotFoundError:  # a forced exit has already removed the logs
        last = ""
    return ProcessFailed(
        f"{name} (process {how.si_pid}) {end}",
        hint=f"last log line: {last}" if last else "its log is empty",
    )
