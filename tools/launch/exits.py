"""Wait for a server's process to exit."""

import subprocess
import time

from ringlog.client.clock import monotonic

_POLL_S = 0.005


def wait_for_exit(process: subprocess.Popen[bytes], timeout_s: float | None) -> bool:
    """Return True once the process has exited, or False on timeout.

    The timeout of `Popen.wait` would never expire in a test that freezes the time.
    """
    if timeout_s is None:
        process.wait()
        return True
    until_s = monotonic() + timeout_s
    while process.poll() is None:
        if monotonic() >= until_s:
            return False
        time.sleep(_POLL_S)
    return True
