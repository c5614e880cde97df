"""Tests for the kazoo handler when file descriptors run out or a wait is aborted."""

import errno
import os
import socket
import ssl
import subprocess
import sys
import threading
from unittest import mock

import pytest

from ringlog.registry.errors import RegistryUnreachable
from ringlog.registry.zookeeper.kazoo_handler import Handler, ZooKeeperSettings
from ringlog.registry.zookeeper.registry import fetch_cluster_id
from tests.fixtures.certificates import make_certificate

NOWHERE = ZooKeeperSettings("127.0.0.1:1")

WITHOUT_FILES = """
import resource
from ringlog.registry.zookeeper.kazoo_handler import Handler, ZooKeeperSettings

handler = Handler(ZooKeeperSettings(""))
resource.setrlimit(resource.RLIMIT_NOFILE, (3, 3))
one, other = handler.create_socket_pair()
assert handler.select([one], [other], [], 0) == ([], [other], [])
other.send(b"x")
assert handler.select([one, other], [], [], 30) == ([one], [], [])
"""


def test_handler_needs_no_descriptors_after_construction() -> None:
    subprocess.run([sys.executable, "-c", WITHOUT_FILES], check=True, timeout=60)


def test_abort_ends_every_wait() -> None:
    handler = Handler(NOWHERE)
    handler.abort()
    with pytest.raises(OSError, match="being closed"):
        handler.select([handler.create_socket_pair()[0]], [], [], 30)


def test_startup_retries_for_descriptors_until_stopped_and_leaks_none(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pair = mock.Mock(side_effect=OSError(errno.EMFILE, "Too many open files"))
    monkeypatch.setattr(socket, "socketpair", pair)
    monkeypatch.setattr(os, "close", close := mock.Mock(wraps=os.close))
    with pytest.raises(RegistryUnreachable, match="Too many open files"):
        fetch_cluster_id(NOWHERE, propose="id", stopping=lambda: pair.call_count == 3)
    assert close.call_count >= pair.call_count == 3


def test_the_time_for_a_tls_handshake_grows_with_the_session_timeout(tmp_path):
    certificate, key = make_certificate(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    context.num_tickets = 0
    handler = Handler(ZooKeeperSettings("", session_timeout_ms=90_000, tls_ca=certificate))
    with context.wrap_socket(socket.create_server(("127.0.0.1", 0)), server_side=True) as server:

        def answer():
            server.accept()[0].close()

        late = threading.Timer(0.6, answer)
        late.start()
        with handler.create_connection(server.getsockname(), timeout=0.3) as connection:
            assert connection.version().startswith("TLS")
        late.join()
