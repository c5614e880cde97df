"""Addresses that can be connected to, and why others cannot, without blocking the loop."""

import asyncio
import socket

import pytest

from ringlog.client.aio.io_loop import dial
from tests.looped import looped


@looped
async def test_an_address_that_listens_becomes_an_endpoint() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        found = await dial(f"localhost:{port}", 5)
    assert found.endpoint == f"tcp://127.0.0.1:{port}"


@looped
async def test_a_port_where_nobody_listens_is_refused() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    found = await dial(f"127.0.0.1:{port}", 5)
    assert found.endpoint is None
    assert "connection refused" in found.reason


@looped
async def test_a_name_that_does_not_resolve_is_named() -> None:
    found = await dial(f"{'a' * 64}.invalid:1", 5)
    assert found.endpoint is None
    assert "does not resolve" in found.reason


def full_server() -> tuple[socket.socket, list[socket.socket], str]:
    """A server whose backlog is full: further connections get no answer."""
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
async def test_an_address_that_does_not_answer_ends_with_its_time_and_with_a_cancellation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    server, fillers, address = full_server()
    made: list[socket.socket] = []
    real = socket.socket

    def noted(*args: int) -> socket.socket:
        made.append(real(*args))
        return made[-1]

    monkeypatch.setattr(socket, "socket", noted)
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
