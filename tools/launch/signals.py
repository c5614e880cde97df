"""Signals that end a program which has started others, or made data that it removes.

Owns: that Ctrl-C, SIGTERM, and SIGHUP of a terminal that is closed, end it in order: as a
KeyboardInterrupt, or as whoever asks for them wants to hear of them. Must not know what runs.

Invariants:
    FG1 The first signal interrupts. What `timeout` and terminals send with it is the same one, and
        ignored: the end is under way.
    FG2 A signal that whoever started the program has it ignore, as `nohup` does, stays ignored.
    FG3 One that comes later is from somebody who does not want to wait: the program ends at once,
        with all that it has started, and without the folders that were to be removed. That needs
        no main thread, which may be in a call that does not end, nor an exception, which a library
        may swallow.
    FG4 A main thread that began to wait as the signal came, and has not heard it, is woken. One
        that was where nothing can be raised, as in a `__del__`, is interrupted again.
    FG5 What has to be known of a block that is ended so is told first, if that can be done soon.
    FG6 What is started with `tie` within `children_tied` does not outlive even a `kill -9`.
"""

import os
import shutil
import signal
import socket
import sys
import tempfile
import threading
import time
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache, partial
from pathlib import Path
from types import FrameType

ASKED_TO_END = (signal.SIGTERM, signal.SIGHUP)

SAME_S = 0.3
"""Signals that come within that time are one."""

WAKE_S = 0.1

LAST_WORD_S = 1.0
"""Longest time that a last word takes: perhaps nobody reads it."""

_SHOW_CURSOR = b"\x1b[?25h"

_PR_SET_PDEATHSIG = 1

_tying: list[int] = []
"""Threads within `children_tied`. Only they tie: the kernel kills at the end of the thread."""

_removed_at_end: set[str] = set()

_last_words: list[Callable[[], object]] = []

_ending = threading.Lock()
"""Held, and never given back, by who ends the process at once."""

_heard: signal.Signals | None = None
"""Which signal has interrupted."""

_is_lost = False
"""Whether that came to nothing, and is to be repeated (FG4)."""


def _raise() -> None:
    """In an event loop between two callbacks: amid one it would leave a client half way."""
    # It may come between the call of a coroutine function and what was to run that.
    warnings.filterwarnings("ignore", "coroutine .* was never awaited", RuntimeWarning)
    asyncio = sys.modules.get("asyncio")  # most commands never load it
    try:
        loop = None if asyncio is None else asyncio.get_running_loop()
    except (RuntimeError, AttributeError):  # none runs; it is being loaded
        loop = None
    if asyncio is None or loop is None:
        raise KeyboardInterrupt

    def stop() -> None:
        global _is_lost  # noqa: PLW0603 a process has one set of signals
        tasks = asyncio.all_tasks(loop)
        if not tasks:  # the loop is about to stop; cut short, it would do so amid its next run
            _is_lost = True
            return
        for task in tasks:
            task.cancel()
        raise KeyboardInterrupt

    loop.call_soon_threadsafe(stop)


@contextmanager
def interrupted_by(*numbers: signal.Signals, hear: Callable[[], object] = _raise) -> Iterator[None]:
    """Run the block until it ends, or the first of these signals raises KeyboardInterrupt in it.

    `hear` is called in the place of that, between any two steps of the main thread.
    """
    global _heard, _is_lost
    _heard, _is_lost, is_heard = None, False, False

    def interrupt(number: int, _frame: FrameType | None) -> None:
        global _heard, _is_lost
        nonlocal is_heard
        if _is_lost or not is_heard:
            _heard, _is_lost, is_heard = signal.Signals(number), False, True
            hear()

    heard = [each for each in numbers if signal.getsignal(each) is not signal.SIG_IGN]
    with _watched(heard, lambda: is_heard and not _is_lost), _losses_noted():
        before = {number: signal.signal(number, interrupt) for number in heard}
        try:
            yield
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)


@contextmanager
def _losses_noted() -> Iterator[None]:
    """Learn of an interrupt that Python drops, as it does all that a finalizer raises."""
    before = sys.unraisablehook

    def dropped(what: "sys.UnraisableHookArgs") -> None:
        global _is_lost  # noqa: PLW0603 as above
        if _heard is not None and isinstance(what.exc_value, KeyboardInterrupt):
            _is_lost = True
        else:
            before(what)

    sys.unraisablehook = dropped
    try:
        yield
    finally:
        sys.unraisablehook = before


@contextmanager
def _watched(numbers: Sequence[int], is_heard: Callable[[], bool]) -> Iterator[None]:
    """Learn of signals in another thread, too (FG3, FG4)."""
    main, (here, there) = threading.get_ident(), socket.socketpair()

    def watch() -> None:
        first, first_s, is_woken = 0, 0.0, False
        while True:
            here.settimeout(WAKE_S if first else None)
            try:
                told = here.recv(1)
            except TimeoutError:
                if not is_woken and not is_heard():
                    is_woken = True  # which is told, too
                    signal.pthread_kill(main, first)
                continue
            if not told:
                return
            if is_woken:
                is_woken = False
            elif told[0] in numbers and not first:
                first, first_s = told[0], time.monotonic()
            elif told[0] in numbers and time.monotonic() - first_s > SAME_S:
                end_at_once()

    there.settimeout(0)  # a signal waits for nobody
    before = signal.set_wakeup_fd(there.fileno(), warn_on_full_buffer=False)
    watcher = threading.Thread(target=watch, name="signals", daemon=True)
    watcher.start()
    try:
        yield
    finally:
        signal.set_wakeup_fd(before)
        there.close()
        watcher.join()
        here.close()


@contextmanager
def interruptible() -> Iterator[None]:
    """Run servers until the block ends or a signal comes, Ctrl-C too: that is no failure of it."""
    with interrupted_by(signal.SIGINT, *ASKED_TO_END):
        try:
            yield
        except KeyboardInterrupt:
            return


@contextmanager
def temporary_folder(parent: Path | None = None) -> Iterator[Path]:
    """A folder that is gone behind the block, and after `end_at_once`."""
    with tempfile.TemporaryDirectory(dir=parent, prefix="ringlog-") as name:
        _removed_at_end.add(name)
        try:
            yield Path(name)
        finally:
            _removed_at_end.discard(name)


@contextmanager
def last_word(tell: Callable[[], object]) -> Iterator[None]:
    """Call `tell`, in another thread, if the block is ended at once; it is not left meanwhile."""
    _last_words.append(tell)
    try:
        yield
    finally:
        with _ending:
            _last_words.remove(tell)


@contextmanager
def children_tied() -> Iterator[None]:
    """Processes that this thread starts in the block are of no use without it (FG6)."""
    _tying.append(threading.get_ident())
    try:
        yield
    finally:
        _tying.remove(threading.get_ident())


def tie() -> Callable[[], None] | None:
    """The `preexec_fn` of a child; None outside `children_tied`."""
    if threading.get_ident() not in _tying:
        return None
    _prctl()  # here: between fork and exec nothing may be loaded
    return partial(end_with, os.getpid())


def end_with(parent: int) -> None:
    """Have this process killed when the thread of `parent` that started it ends."""
    _prctl()(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:  # it has ended already
        os._exit(1)


@cache
def _prctl() -> Callable[[int, int], object]:
    import ctypes  # most commands never load it

    prctl = ctypes.CDLL(None).prctl
    prctl.argtypes = ctypes.c_int, ctypes.c_ulong
    return prctl


def exit_code() -> int:
    """Of a program that a signal has interrupted, as shells tell it: 130 for Ctrl-C."""
    return 128 + (_heard or signal.SIGINT)


def is_interrupted() -> bool:
    """Whether a signal has been heard: the end is under way."""
    return _heard is not None


def end_at_once(*more_words: Callable[[], object], code: int | None = None) -> None:
    """End this process and all that it has started (FG3), with `code` or that of the signal."""
    _ending.acquire()
    started: set[int] = set()
    # What stands still starts nothing more, so that nobody is overlooked.
    while new := _descendants(os.getpid()) - started:
        for process in new:
            _send(process, signal.SIGSTOP)
        started |= new
    for process in started:
        _send(process, signal.SIGKILL)
    for name in _removed_at_end:
        shutil.rmtree(name, ignore_errors=True)
    if sys.stderr.isatty():  # a bar may have hidden it
        os.write(sys.stderr.fileno(), _SHOW_CURSOR)
    for tell in (*_last_words, *more_words):
        speaker = threading.Thread(target=tell, daemon=True)
        speaker.start()
        speaker.join(LAST_WORD_S)
    os._exit(exit_code() if code is None else code)


def _send(process: int, number: signal.Signals) -> None:
    try:
        os.kill(process, number)
    except (ProcessLookupError, PermissionError):  # it has ended, or is another user's now
        return


def _descendants(ancestor: int) -> set[int]:
    """Processes that it has started, and those that they have."""
    children: dict[int, list[int]] = defaultdict(list)
    for path in Path("/proc").glob("[0-9]*/stat"):
        try:
            parent = path.read_text(errors="replace").rpartition(")")[2].split()[1]
        except OSError:  # it has ended since
            continue
        children[int(parent)].append(int(path.parent.name))
    found: set[int] = set()
    open_ones = [ancestor]
    while open_ones:
        new = children[open_ones.pop()]
        found.update(new)
        open_ones += new
    return found
