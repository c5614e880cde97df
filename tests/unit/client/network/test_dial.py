"""Probing of addresses, and the reasons for failures."""

import socket

from ringlog.client.network.dial import dial, reached


def test_listening_address_yields_an_endpoint() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        found = dial(f"localhost:{port}", 5)
    assert found.endpoint == f"tcp://127.0.0.1:{port}"


def test_closed_port_reports_connection_refused() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    found = dial(f"127.0.0.1:{port}", 5)
    assert (found.endpoint, found.reason) == (None, "connection refused")


def test_unresolvable_host_is_named_in_the_reason() -> None:
    found = dial(f"{'a' * 64}.invalid:1", 5)
    assert found.endpoint is None
    assert "does not resolve" in found.reason


def test_link_local_address_keeps_its_interface() -> None:
    assert reached(("fe80::1", 7, 0, 3), 7).endpoint == "tcp://[fe80::1%3]:7"
    assert reached(("::1", 7, 0, 0), 7).endpoint == "tcp://[::1]:7"
