"""Tells a parent process that its child has lost records, because pools ignore exit codes.

The report is a file in the temporary folder, which exists only after a loss. Its name has the
parent's id and a secret that both processes have, so the parent needs to prepare nothing. A fork
inherits `_SECRET`, and `multiprocessing` passes its `authkey` on with every start method.

`import ringlog.client` loads this module, so it must import nothing that is slow.
"""

import contextlib
import os
import sys

from ringlog.client.runtime import at_exit

_SECRET = os.urandom(16)
_FIRST_PID = os.getpid()
AFTER_ALL_FINALIZERS = -1000
"""The exit hook of `multiprocessing` first ends the children."""

_has_forked = False


def write(cause: str) -> None:
    """Leave a report for the parent, if this is a child and no sibling has left a report."""
    process = sys.modules.get("multiprocessing.process")
    if process is not None and (parent := process.parent_process()) is not None:
        pid, secret = parent.pid, process.current_process().authkey
    elif os.getpid() != _FIRST_PID:
        pid, secret = os.getppid(), _SECRET
    else:
        return
    with contextlib.suppress(OSError), open(_path(pid, secret), "xb") as report:  # noqa: PTH123 `pathlib` imports slowly
        report.write(f"in a child process, {cause}".encode(errors="replace"))


def take() -> str:
    """Remove the children's report and return it, or an empty string."""
    secrets = [_SECRET] if _has_forked else []
    if (process := sys.modules.get("multiprocessing.process")) is not None:
        secrets.append(process.current_process().authkey)
    cause = ""
    for secret in secrets:
        with contextlib.suppress(OSError), open(_path(os.getpid(), secret), "rb") as report:  # noqa: PTH123 as above
            cause = report.read().decode(errors="replace") or "in a child process"
            report.close()  # Windows removes no open file
            os.unlink(report.name)  # noqa: PTH108 as above
    return cause


def _path(pid: int, secret: bytes) -> str:
    import hashlib  # a program without children needs neither
    import tempfile

    digest = hashlib.sha256(secret).hexdigest()[:32]
    return f"{tempfile.gettempdir()}{os.sep}ringlog-lost-{pid}-{digest}"


def _before_fork() -> None:
    global _has_forked  # noqa: PLW0603 it describes the process
    _has_forked = True


def _check() -> None:
    if cause := take():
        from ringlog.client.network import lost_records

        lost_records.note(cause)
        lost_records.on_exit()


at_exit.register(_check, AFTER_ALL_FINALIZERS)
if sys.platform != "win32":
    os.register_at_fork(before=_before_fork)
