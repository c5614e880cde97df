"""The HTTP server of the console and the schema registry."""

import socket
import ssl
import threading
from collections.abc import Collection, Iterator, Sequence
from contextlib import closing, contextmanager
from urllib.parse import urlsplit

import uvicorn
from starlette.datastructures import Headers
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from ringlog.broker.config.endpoint import Endpoint, listen_failed

_LOOPBACK_HOSTS = ("localhost", "127.0.0.1", "::1")


@contextmanager
def listening(listen: Endpoint) -> Iterator[tuple[socket.socket, Endpoint]]:
    """Yield a listening socket and the address that it is bound to. Raises ListenFailed."""
    family = socket.AF_INET6 if ":" in listen.address else socket.AF_INET
    try:
        listener = socket.create_server((listen.address, listen.port), family=family)
    except OSError as error:
        raise listen_failed(listen, error.errno, error.strerror or str(error)) from error
    with closing(listener):
        # Connections inherit this. Without it, each response waits for a delayed ACK.
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        yield listener, Endpoint(listen.host, listener.getsockname()[1])


@contextmanager
def running(
    app: ASGIApp,
    listener: socket.socket,
    tls: ssl.SSLContext | None,
    headers: Sequence[tuple[str, str]] = (),
) -> Iterator[None]:
    """Serve on a background thread. At the end, wait for the requests in progress."""
    config = uvicorn.Config(
        app,
        headers=list(headers),
        lifespan="off",
        ws="none",
        log_config=None,
        access_log=False,
        server_header=False,
    )
    config.load()
    config.ssl = tls
    server = uvicorn.Server(config)
    thread = threading.Thread(target=server.run, args=([listener],), name="http", daemon=True)
    thread.start()
    try:
        yield
    finally:
        server.should_exit = True
        thread.join()


def checking_host(app: ASGIApp, allowed: Collection[str], command: str) -> ASGIApp:
    """Refuse unknown host names, so that a web page cannot reach the server by DNS rebinding."""
    hosts = {host.lower() for host in (*_LOOPBACK_HOSTS, *allowed)}

    async def checked(scope: Scope, receive: Receive, send: Send) -> None:
        try:
            host = urlsplit("//" + Headers(scope=scope).get("host", "")).hostname
        except ValueError:
            host = None
        text = f"Unknown host name. To use it, start ringlog {command} with --allow-host NAME.\n"
        await (app if host in hosts else PlainTextResponse(text, 400))(scope, receive, send)

    return checked
