"""Makes a process exit with 120 if it has lost records of which no caller could be told.

Python exits with 120 if it cannot flush `sys.stdout` at the very end, and unsent records are such
lost output. A process that fails anyway keeps its own code. Its parent fails too, see
`parent_reports`.

Python does not tell its exit functions the code, but glibc does. Without glibc or compiled code, we
fail that last flush, which also replaces the code that was given to `sys.exit`.
"""

import contextlib
import os
import sys
from collections.abc import Callable
from typing import Any

from ringlog.client.errors import DeliveryFailed
from ringlog.client.network import parent_reports
from ringlog.client.runtime import forks
from ringlog.speedups.native import replace_exit_code_0

EXIT_CODE = 120

_cause = ""
_is_exiting = False
_is_failing = False


class _FailingOutput:
    """Standard output, whose last flush fails."""

    closed = False

    def __init__(self, stream: Any, cause: str) -> None:  # noqa: ANN401 it may be None
        self._stream = stream
        self._cause = cause

    def __getattr__(self, name: str) -> object:
        return getattr(self._stream, name)

    def __repr__(self) -> str:
        return "a ringlog producer that has lost records"

    def write(self, text: str) -> int:
        """Write to the stream, if there is one."""
        return len(text) if self._stream is None else int(self._stream.write(text) or 0)

    def flush(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        """Flush the stream, and raise once if the interpreter is shutting down."""
        if self._stream is not None and not getattr(self._stream, "closed", False):
            self._stream.flush()
        if is_finalizing() and (cause := self._cause):
            self._cause = ""
            raise DeliveryFailed(cause)


def note(cause: str) -> None:
    """Note that records were lost."""
    global _cause  # noqa: PLW0603 the process has one exit status
    _cause = cause
    parent_reports.write(cause)  # now, because a signal may end this process
    if _is_exiting:
        _fail()


def on_exit() -> None:
    """Fail the process for the records that it and its children have lost, or that it loses."""
    global _is_exiting  # noqa: PLW0603 as above
    _is_exiting = True
    if cause := parent_reports.take():
        note(cause)
    elif _cause:
        _fail()


def exit_code(own: int) -> int:
    """Return the code for `os._exit`."""
    on_exit()
    return EXIT_CODE if _cause and own == 0 else own


def _fail() -> None:
    global _is_failing  # noqa: PLW0603 as above
    if _is_failing:
        return
    _is_failing = True
    with contextlib.suppress(OSError):  # not through `sys.stderr`, which `os._exit` does not flush
        os.write(2, f"ringlog: records were lost: {_cause}\n".encode(errors="replace"))
    if not (replace_exit_code_0(EXIT_CODE) or hasattr(sys, "last_value")):
        sys.stdout = _FailingOutput(sys.stdout, _cause)


def _forget() -> None:
    global _cause, _is_exiting, _is_failing  # noqa: PLW0603 as above
    _cause = ""
    _is_exiting = _is_failing = False
    replace_exit_code_0(0)


forks.in_child(_forget)
