"""A process that a benchmark needs, and that ends before its time.

Owns that this is noticed, and what is told of it. Must not know what the process does, nor how it
is started and ended.

Invariants:
    BW1 While the process lives, watching it takes no processor time: a thread sleeps in the kernel.
    BW2 A block that is left behind its end raises ProcessFailed, in the place of whatever error
        came of it, which would not name it. An interrupt stays one.
    BW3 A block that is not left soon waits for the dead, in any library: it is given up.
"""

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from ringlog.tools.launch.errors import ProcessFailed

SOON_S = 0.5
"""Time for what comes with an end: an error of its sockets, a signal that was sent to all."""

_give_up: list[Callable[[ProcessFailed], object]] = []


@contextmanager
def given_up_by(end: Callable[[ProcessFailed], object]) -> Iterator[None]:
    """Call `end`, in another thread, for a block that waits for the dead (BW3).

    That block is not left meanwhile. Without this it waits as long as its own deadlines say.
    """
    _give_up.append(end)
    try:
        yield
    finally:
        _give_up.remove(end)


@contextmanager
def watched(name: str, pid: int, log: Path) -> Iterator[None]:
    """Run a block that needs the child process `pid`, which writes to `log`."""

    def until_ended(_left: threading.Event) -> ProcessFailed | None:
        try:
            how = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)  # its owner reaps it
        except ChildProcessError:  # and has
            return None
        assert how is not None
        return _failure(name, how, log)

    with watching(name, until_ended):
        yield


@contextmanager
def watching(name: str, wait: Callable[[threading.Event], ProcessFailed | None]) -> Iterator[None]:
    """Run a block that fails with what `wait` gives, which is told when the block is left."""
    failures: list[ProcessFailed] = []
    ended, left, leaving = threading.Event(), threading.Event(), threading.Lock()

    def watch() -> None:
        if (failure := wait(left)) is None:
            return
        with leaving:
            if left.is_set():
                return
            failures.append(failure)
            ended.set()
        left.wait(SOON_S)
        with leaving:
            if _give_up and not left.is_set():
                _give_up[-1](failures[0])

    threading.Thread(target=watch, name=f"watch of {name}", daemon=True).start()
    try:
        yield
    except Exception as error:
        if ended.wait(SOON_S):  # its sockets close before it has ended
            raise failures[0] from error
        raise
    finally:
        with leaving:
            left.set()
    if failures:
        raise failures[0]


def _failure(name: str, how: os.waitid_result, log: Path) -> ProcessFailed:
    """With the last words in it: the log is removed with the data of the run."""
    if how.si_code == os.CLD_EXITED:
        end = f"ended with exit code {how.si_status}"
    else:
        end = f"was ended by signal {how.si_status} ({signal.strsignal(how.si_status)})"
    try:
        last = log.read_text(errors="replace").strip().rpartition("\n")[2]
    except FileNotFoundError:  # who gives up ends the others, and removes their logs
        last = ""
    return ProcessFailed(
        f"{name} (process {how.si_pid}) {end}",
        hint=f"its last words: {last}" if last else "it wrote nothing",
    )
