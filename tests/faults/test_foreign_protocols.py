"""Connections that are not ringlog clients: HTTP, TLS, a port scan, one byte, or ZMTP 1.0."""

import contextlib
import socket
from pathlib import Path

import pytest

from tests.faults.conftest import assert_serving
from tests.fixtures.processes import CliBroker
from tests.fixtures.raw_sockets import is_closed_by_peer

pytestmark = pytest.mark.cluster

OPENINGS = [
    b"GET / HTTP/1.1\r\nHost: example\r\n\r\n",
    b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(200),
    b"",
    b"\xff",
    b"\x01\x00" + b"\x05\x00abcd" * 3,
]


def test_foreign_connections_are_closed_and_clients_are_still_served(tmp_path: Path) -> None:
    soon = {"RINGLOG_HANDSHAKE_TIMEOUT_MS": "500", "RINGLOG_HEARTBEAT_INTERVAL_MS": "500"}
    with CliBroker(tmp_path, **soon) as broker, contextlib.ExitStack() as stack:
        broker.output_of("topic", "create", "honest")
        host, _, port = broker.address.rpartition(":")
        strangers = [
            stack.enter_context(socket.create_connection((host, int(port)), timeout=60))
            for _ in OPENINGS
        ]
        for stranger, opening in zip(strangers, OPENINGS, strict=True):
            stranger.sendall(opening)
        assert_serving(broker)
        assert all(is_closed_by_peer(stranger) for stranger in strangers)
        assert_serving(broker)
