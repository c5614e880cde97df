"""What the commands do differently on Windows, apart from the handling of `signals`."""

import errno
import glob
import io
import os
import select
import stat
import sys
from collections.abc import Sequence
from typing import Any, TextIO


class _WindowsPipe(io.FileIO):
    """Raises BrokenPipeError when its reader has exited, which Windows reports as EINVAL."""

    def write(self, data: Any, /) -> int:  # noqa: ANN401 any buffer
        try:
            return super().write(data)
        except OSError as error:
            if error.errno == errno.EINVAL:
                raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE)) from None
            raise


def prepare_output(stdout: TextIO | None) -> TextIO | None:
    """Make the standard streams behave as on Linux, and return standard output.

    On Windows, a pipe or a file would get the ANSI code page, which lacks most characters.
    """
    if sys.platform == "win32":
        if stdout is sys.stdout is not None and stat.S_ISFIFO(os.fstat(stdout.fileno()).st_mode):
            pipe = io.BufferedWriter(_WindowsPipe(stdout.fileno(), "w", closefd=False))
            stdout = sys.stdout = io.TextIOWrapper(
                pipe, "utf-8", stdout.errors, line_buffering=bool(stdout.line_buffering)
            )
        for stream in (sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper):
                stream.reconfigure(encoding="utf-8", errors=stream.errors, newline="\n")
    return stdout


def has_lost_reader(descriptor: int) -> bool:
    """Return True if a pipe's reader has exited. Windows tells that only at the next write."""
    if sys.platform == "win32":
        return False
    poll = select.poll()
    poll.register(descriptor, 0)  # POLLERR is reported even with an empty event mask
    return any(events & select.POLLERR for _, events in poll.poll(0))


def expand_file_patterns(paths: Sequence[str]) -> list[str]:
    """Expand `*` and `?`, which Windows' shells leave to the program, and no file name there has.

    A pattern without a match stays, so that it is reported as a missing file.
    """
    if sys.platform != "win32":
        return list(paths)
    expanded = []
    for path in paths:
        is_pattern = "*" in path or "?" in path
        # Brackets are ordinary characters in a name.
        matches = sorted(glob.glob(path.replace("[", "[[]"))) if is_pattern else []  # noqa: PTH207 it may be absolute
        expanded += matches or [path]
    return expanded
