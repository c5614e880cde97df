"""Find and end the programs that a worker's function has started. Without /proc, none is found."""

import os
import signal
import sys
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

REAP_S = 5.0
"""The wait for killed processes. One that is stuck in the kernel may never end."""


def children_of(parents: set[int]) -> set[int]:
    """Return the children of these processes, except those that have left this session."""
    children: set[int] = set()
    if sys.platform == "win32":
        return children
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has just ended
            after_name = (folder / "stat").read_bytes().rpartition(b")")[2]
            _state, parent, _group, session, *_ = after_name.split()
            if int(parent) in parents and int(session) == os.getsid(0):
                children.add(int(folder.name))
    return children


def kill_children(process_ids: Iterable[int]) -> None:
    """Kill these children of this process, and their descendants."""
    if sys.platform == "win32":
        return
    children = children_of({os.getpid()}).intersection(process_ids)
    found: set[int] = set()
    generation = children
    while generation:
        # A stopped process starts no more children, and keeps those that it has.
        _send(signal.SIGSTOP, generation)
        found |= generation
        generation = children_of(generation)
    _send(signal.SIGKILL, found)
    until_s = time.monotonic() + REAP_S
    for child in children:
        with suppress(ChildProcessError):
            while not os.waitpid(child, os.WNOHANG)[0] and time.monotonic() < until_s:
                time.sleep(0.01)


def _send(number: signal.Signals, process_ids: set[int]) -> None:
    for one in process_ids:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(one, number)
