"""Makes a process exit with 120 if it has lost records of which no caller could be told.

Python exits with 120 if it cannot flush `sys.stdout` at the very end, after every exit function.
Unsent records are such lost output, and failing that flush is the only way to change the status
without skipping the application's own exit functions.
"""

import contextlib
import os
import sys
from collections.abc import Callable
from typing import Any

from ringlog.client.errors import DeliveryFailed
from ringlog.client.runtime import forks

EXIT_CODE = 120

_cause = ""
_is_exiting = False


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
    if _is_exiting:
        on_exit()


def on_exit() -> None:
    """Fail the process for the records that it has lost, or loses from now on."""
    global _is_exiting  # noqa: PLW0603 as above
    _is_exiting = True
    is_failing = hasattr(sys, "last_value") or isinstance(sys.stdout, _FailingOutput)
    if _cause and not is_failing:
        sys.stdout = _FailingOutput(sys.stdout, _cause)


def on_exit_of_child() -> None:
    """Do the same in a forked child of `multiprocessing`, which ends with `os._exit` anyway."""
    if _cause:
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(AttributeError, OSError, ValueError):
                stream.flush()
        os._exit(EXIT_CODE)


def _forget() -> None:
    global _cause, _is_exiting  # noqa: PLW0603 as above
    _cause = ""
    _is_exiting = False


forks.in_child(_forget)
