"""Wakes the thread that drains a connection, or Celery's event loop."""

import socket
import weakref
from contextlib import suppress

from ringlog.client.network.cross_platform import wait_until_readable


class Waker:
    """A socket pair, which is opened only if the connection waits for messages."""

    def __init__(self) -> None:
        self._sockets: tuple[socket.socket, socket.socket] | None = None
        self._is_set = False

    def fileno(self) -> int:
        """Return the descriptor that `wake` makes readable from now on."""
        if self._sockets is None:
            sockets = socket.socketpair()
            for one in sockets:
                one.settimeout(0)
                # In a collected cycle, a socket could be finalized, and warn, before a `__del__`.
                weakref.finalize(self, one.close).atexit = False
            self._is_set = False
            self._sockets = sockets
        return self._sockets[0].fileno()

    def wake(self) -> None:
        """Make the connection look for messages. Thread-safe, and never blocks."""
        if not self._is_set and (sockets := self._sockets) is not None:
            self._is_set = True
            with suppress(OSError):  # closed
                sockets[1].send(b"\0")

    def clear(self) -> None:
        """Forget the calls of `wake`. Look for messages afterwards, or one may be missed."""
        if self._sockets is not None:
            with suppress(BlockingIOError):
                self._sockets[0].recv(4096)
        self._is_set = False  # only now, or the flag could stay set with its byte consumed

    def wait(self, timeout_s: float | None) -> None:
        """Wait for a call of `wake`, and clear it."""
        wait_until_readable([self.fileno()], timeout_s)
        self.clear()

    def close(self) -> None:
        """Close the sockets."""
        sockets = self._sockets
        self._sockets = None
        for one in sockets or ():
            one.close()
