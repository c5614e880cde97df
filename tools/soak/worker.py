"""The base class of soak clients, each of which runs on its own thread."""

import threading

from ringlog.tools.soak.load import Client


class Worker:
    """A client thread. Subclasses implement `_run`, which must return once `_stop` is set."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name=client.name, daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def ask_to_stop(self) -> None:
        """Ask the thread to stop, without waiting for it."""
        self._stop.set()

    def stop(self) -> None:
        """Ask the thread to stop, and wait for it if it was started."""
        self._stop.set()
        if self._thread.ident is not None:
            self._thread.join()

    def _run(self) -> None:
        raise NotImplementedError
