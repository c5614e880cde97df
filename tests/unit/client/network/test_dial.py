"""Addresses that can be connected to, and why others cannot."""

import socket

from ringlog.client.network.dial import dial, reached


def test_an_address_that_listens_becomes_an_endpoint() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        found = dial(f"localhost:{port}", 5)
    assert found.endpoint == f"tcp://127.0.0.1:{port}"


def test_a_port_where_nobody_listens_is_refused() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    found = dial(f"127.0.0.1:{port}", 5)
    assert (found.endpoint, found.reason) == (None, "connection refused")


def test_a_name_that_does_not_resolve_is_named() -> None:
    found = dial(f"{'a' * 64}.invalid:1", 5)
    assert found.endpoint is None
    assert "does not resolve" in found.reason


def test_a_link_local_address_keeps_its_interface() -> None:
    assert reached(("fe80::1", 7, 0, 3), 7).endpoint == "tcp://[fe80::1%3]:7"
    assert reached(("::1", 7, 0, 0), 7).endpoint == "tcp://[::1]:7"
