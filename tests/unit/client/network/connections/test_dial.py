"""Probing of addresses, and the reasons for failures."""

import socket

from ringlog.client.network.connections.probe import probe_address, probe_success


def test_listening_address_yields_an_endpoint() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        found = probe_address(f"localhost:{port}", 5)
    assert found.endpoint == f"tcp://127.0.0.1:{port}"


def test_closed_port_reports_connection_refused() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    found = probe_address(f"127.0.0.1:{port}", 5)
    assert (found.endpoint, found.reason) == (None, "connection refused")


def test_unresolvable_host_is_named_in_the_reason() -> None:
    found = probe_address(f"{'a' * 64}.invalid:1", 5)
    assert found.endpoint is None
    assert "does not resolve" in found.reason


def test_link_local_address_keeps_its_interface() -> None:
    assert probe_success(("fe80::1", 7, 0, 3), 7).endpoint == "tcp://[fe80::1%3]:7"
    assert probe_success(("::1", 7, 0, 0), 7).endpoint == "tcp://[::1]:7"
