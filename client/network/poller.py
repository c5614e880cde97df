"""Waiting for ZeroMQ sockets and file descriptors to become readable, also under gevent."""

import os
from typing import Any

import zmq

from ringlog.client.network.cross_platform import wait_until_readable
from ringlog.client.runtime.future import Completion
from ringlog.client.runtime.green import is_green, let_others_run


def new_poller() -> zmq.Poller:
    """Return a poller that blocks only the calling thread or greenlet."""
    return _GeventPoller() if is_green() else zmq.Poller()


class _GeventPoller(zmq.Poller):
    """Sleeps in gevent's event loop, because sleeping in libzmq would stop every greenlet.

    pyzmq's own `zmq.green.Poller` neither yields while sockets are ready nor stops at a fork.
    """

    def __init__(self) -> None:
        super().__init__()
        self._pid = os.getpid()

    def poll(self, timeout: int | None = None) -> list[tuple[Any, int]]:
        """Return the readable sockets. The result may be empty before `timeout` ms have passed."""
        let_others_run()  # even if there is always something to read
        ready = self._ready_now()
        if not ready and timeout != 0:
            # A ZeroMQ descriptor signals only what happened since the socket was last used, so
            # nothing may use the sockets between the check above and this wait.
            self._wait_for_signal(timeout)
            ready = self._ready_now()
        return ready

    def _ready_now(self) -> list[tuple[Any, int]]:
        if os.getpid() != self._pid:
            # Unlike a thread, a greenlet is copied by a fork. The copy must neither take the
            # parent's wake-ups nor run its cleanup, so it sleeps forever.
            Completion().wait(None)
        return super().poll(0)

    def _wait_for_signal(self, timeout_ms: int | None) -> None:
        # `fileno` returns a ZeroMQ socket's `zmq.FD`.
        descriptors = [one if isinstance(one, int) else one.fileno() for one, _ in self.sockets]
        wait_until_readable(descriptors, None if timeout_ms is None else timeout_ms / 1000)
