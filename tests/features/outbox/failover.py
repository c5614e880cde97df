"""A database's address whose old connections go silent, as after a failover."""

import socket
import threading
from contextlib import suppress

from ringlog.tools.launch.ports import HOST


class FailingAddress:
    def __init__(self, server_port):
        self._server_port = server_port
        self._listener = socket.create_server((HOST, 0))
        self._sockets = []
        self._silent = set()
        self.port = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def fail_over(self):
        """Drop all further bytes of the open connections. New connections work."""
        self._silent.update(self._sockets)

    def close(self):
        for one in (self._listener, *self._sockets):
            with suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)
            one.close()

    def _accept(self):
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                server = socket.create_connection((HOST, self._server_port))
                self._sockets += [client, server]
                for ends in ([client, server], [server, client]):
                    threading.Thread(target=self._copy, args=ends, daemon=True).start()

    def _copy(self, source, sink):
        with suppress(OSError):
            while (chunk := source.recv(1 << 16)) and source not in self._silent:
                sink.sendall(chunk)
