"""An in-process ringlog broker that can stop and come back at the same address."""

import contextlib

from ringlog.tools.launch.ports import free_port
from tests.fixtures.broker import InProcessBroker


class RestartableBroker:
    def __init__(self, folder):
        self.address = f"127.0.0.1:{free_port()}"
        self._folder = folder
        self._running = contextlib.ExitStack()
        self._start()

    def _start(self):
        self._running.enter_context(InProcessBroker(self._folder, listen=self.address))

    @contextlib.contextmanager
    def stopped(self):
        self.close()
        try:
            yield
        finally:
            self._start()

    def close(self):
        self._running.close()
