"""Connection attempts that do not block the event loop, and their error messages."""

import asyncio
import socket

import pytest

from ringlog.client.aio.io_loop import dial
from tests.fixtures.looped import looped


@looped
async def test_listening_address_resolves_to_an_endpoint() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        found = await dial(f"localhost:{port}", 5)
    assert found.endpoint == f"tcp://127.0.0.1:{port}"


@looped
async def test_closed_port_reports_connection_refused() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    found = await dial(f"127.0.0.1:{port}", 5)
    assert found.endpoint is None
    assert "connection refused" in found.reason


@looped
async def test_unresolvable_host_is_reported() -> None:
    found = await dial(f"{'a' * 64}.invalid:1", 5)
    assert found.endpoint is None
    assert "does not resolve" in found.reason


def full_server() -> tuple[socket.socket, list[socket.socket], str]:
    """Run a server with a full backlog, so that further connection attempts hang."""
    server = socket.create_server(("127.0.0.1", 0), backlog=0)
    place = server.getsockname()
    fillers = []
    for _ in range(4):
        filler = socket.socket()
        filler.setblocking(False)
        filler.connect_ex(place)
        fillers.append(filler)
    return server, fillers, f"127.0.0.1:{place[1]}"


@looped
async def test_hanging_connection_attempt_ends_on_timeout_or_cancellation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    server, fillers, address = full_server()
    made: list[socket.socket] = []

    class Noted(socket.socket):
        def connect(self, address) -> None:
            made.append(self)
            super().connect(address)

    monkeypatch.setattr(socket, "socket", Noted)
    found = await dial(address, 0.05)
    assert found.reason == "no connection within 0.05 s"
    attempt = asyncio.create_task(dial(address, 60))
    while len(made) < 2:
        await asyncio.sleep(0)
    attempt.cancel()
    with pytest.raises(asyncio.CancelledError):
        await attempt
    assert all(probe.fileno() == -1 for probe in made), "closed"
    monkeypatch.undo()
    for one in (server, *fillers):
        one.close()
