"""The HTTP server for `/metrics`, `/healthz` and `/readyz`, which runs on its own threads.

| The broker is              | /healthz | /readyz | /metrics |
|----------------------------|----------|---------|----------|
| starting or stopping       | 200      | 503     | 503      |
| catching up after a start  | 200      | 503     | 200      |
| serving                    | 200      | 200     | 200      |
| serving, but reactor stuck | 503      | 503     | 503      |

Neither check fails because ZooKeeper or other brokers are down: restarting this broker, or routing
clients away from it, would not help with those.
"""

import contextlib
import logging
import socket
import socketserver
import sys
import threading
from collections.abc import Callable, Iterator
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from typing import Any, NamedTuple

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector

from ringlog.broker.config.endpoint import Endpoint, listen_failed
from ringlog.broker.metrics.reactor_calls import TIMEOUT_S, ReactorCalls

MAX_CONNECTIONS = 16
"""Further connections are closed, so that they cannot use up the broker's file descriptors."""

IDLE_TIMEOUT_S = 5.0
ACCEPT_PAUSE_S = 0.1

_log = logging.getLogger(__name__)


class _Page(NamedTuple):
    status: HTTPStatus
    body: bytes
    content_type: str = "text/plain; charset=utf-8"


class MetricsListener(socketserver.ThreadingTCPServer):
    """Serves HTTP from its creation until `close`."""

    allow_reuse_address = sys.platform != "win32"  # there it would share a port that is in use
    daemon_threads = True
    request_queue_size = MAX_CONNECTIONS

    def __init__(
        self,
        endpoint: Endpoint,
        post: Callable[[Callable[[], None]], None],
        state: Callable[[], str],
    ) -> None:
        """Bind the port and start serving.

        Args:
            endpoint: The address to listen on.
            post: Runs a callback on the reactor.
            state: Returns `starting`, `serving`, `stuck` or `stopping`. Called on any thread.

        Raises:
            ListenFailed: The port is in use or privileged, or the address is not local.
        """
        self.address_family = socket.AF_INET6 if ":" in endpoint.host else socket.AF_INET
        try:
            super().__init__((endpoint.address, endpoint.port), _Handler)
        except OSError as error:
            reason = error.strerror or str(error)
            raise listen_failed(endpoint, error.errno, reason, "--metrics-listen") from error
        self.endpoint = Endpoint(endpoint.address, self.server_address[1])
        self.socket.settimeout(1)  # only on Linux can `close` interrupt an accept
        self._reactor = ReactorCalls(post)
        self._state = state
        self.obstacle: Callable[[], str] = lambda: ""
        """Returns why a serving broker is not ready, or "". Called on the reactor."""
        self._registry = CollectorRegistry()
        ProcessCollector(registry=self._registry)
        self._scraping = threading.Lock()
        self._slots = threading.BoundedSemaphore(MAX_CONNECTIONS)
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="ringlog-metrics", daemon=True)
        self._thread.start()

    def export(self, collector: Collector) -> None:
        """Add the metrics of `collector` to `/metrics`."""
        self._registry.register(collector)

    def close(self) -> None:
        """Stop accepting connections and release the port."""
        self._closed.set()
        with contextlib.suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)  # wakes the accepting thread
        self._thread.join()
        self.server_close()

    def page(self, path: str, accept: str) -> _Page:
        """Return the response to a GET request with this Accept header."""
        path = path.partition("?")[0]
        if path not in {"/metrics", "/healthz", "/readyz"}:
            return _Page(HTTPStatus.NOT_FOUND, b"not found; use /metrics, /healthz or /readyz\n")
        try:
            if (state := self._state()) != "serving":
                is_alive = path == "/healthz" and state != "stuck"
                status = HTTPStatus.OK if is_alive else HTTPStatus.SERVICE_UNAVAILABLE
                return _Page(status, f"{state}\n".encode())
            if path == "/readyz":
                (why,) = self._reactor.scan(self._obstacles())
                status = HTTPStatus.SERVICE_UNAVAILABLE if why else HTTPStatus.OK
                return _Page(status, f"{why or 'ok'}\n".encode())
            if path == "/healthz":
                self._reactor.scan(iter(()))
                return _Page(HTTPStatus.OK, b"ok\n")
            encode, content_type = choose_encoder(accept)
            if not self._scraping.acquire(timeout=TIMEOUT_S):
                return _Page(HTTPStatus.SERVICE_UNAVAILABLE, b"another scrape is still running\n")
            try:
                return _Page(HTTPStatus.OK, encode(self._registry), content_type)
            finally:
                self._scraping.release()
        except TimeoutError:
            text = f"the broker's event loop did not respond within {TIMEOUT_S:.0f} s\n"
            return _Page(HTTPStatus.SERVICE_UNAVAILABLE, text.encode())
        except Exception:  # noqa: BLE001  a bug must fail only this request
            _log.exception("cannot serve %s; this is a bug of the broker, please report it", path)
            return _Page(HTTPStatus.INTERNAL_SERVER_ERROR, b"internal error; see the log\n")

    def _obstacles(self) -> Iterator[str]:
        yield self.obstacle()

    def _run(self) -> None:
        while not self._closed.is_set():
            try:
                connection, address = self.get_request()
            except TimeoutError:
                continue
            except OSError:  # closed, or out of file descriptors
                self._closed.wait(ACCEPT_PAUSE_S)
                continue
            if not self._slots.acquire(blocking=False):
                connection.close()
                continue
            try:
                self.process_request(connection, address)
            except RuntimeError:  # no thread can be started
                self.shutdown_request(connection)

    def shutdown_request(self, request: Any) -> None:  # noqa: ANN401  as in socketserver
        """Close a connection and free its slot."""
        super().shutdown_request(request)
        self._slots.release()


class _Handler(BaseHTTPRequestHandler):
    server: MetricsListener
    timeout = IDLE_TIMEOUT_S

    def version_string(self) -> str:
        return "ringlog"

    def handle(self) -> None:
        with contextlib.suppress(OSError):  # the client has disconnected
            super().handle()

    def do_GET(self) -> None:
        page = self.server.page(self.path, self.headers.get("Accept", ""))
        self.send_response(page.status)
        self.send_header("Content-Type", page.content_type)
        self.send_header("Content-Length", str(len(page.body)))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(page.body)

    def do_HEAD(self) -> None:
        self.do_GET()

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002  the base's name
        _log.debug("%s: %r", self.address_string(), format % args)
