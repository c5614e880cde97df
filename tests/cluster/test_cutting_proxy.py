"""Tests of the fault-injecting proxy itself, with plain TCP and with ZooKeeper."""

import importlib
import socket
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from tests.fixtures.cutting_proxy import (
    TO_CLIENT,
    TO_SERVER,
    CuttingProxy,
    after_bytes,
    contains,
    zookeeper_reply_to,
)
from tests.fixtures.zookeeper import ZooKeeperChroot, ZooKeeperProcess, zookeeper_client

WAIT_TIMEOUT_S = 30
SILENCE_S = 0.2
"""How long to wait to confirm that nothing arrives. Forwarding takes under a millisecond."""


class Shouter:
    """A server that records each chunk that it receives and echoes it in upper case."""

    def __init__(self) -> None:
        self.received: list[bytes] = []
        self.changed = threading.Condition()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._threads = [threading.Thread(target=self._accept, daemon=True)]
        self._threads[0].start()

    @property
    def address(self) -> str:
        host, port = self._listener.getsockname()
        return f"{host}:{port}"

    def wait_for(self, *heard: bytes) -> None:
        """Wait until the server has received exactly these chunks, over all connections."""
        with self.changed:
            assert self.changed.wait_for(lambda: self.received == list(heard), WAIT_TIMEOUT_S), (
                self.received
            )

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join(WAIT_TIMEOUT_S)
        self._listener.close()

    def _accept(self) -> None:
        try:
            while True:
                connection, _ = self._listener.accept()
                thread = threading.Thread(target=self._serve, args=(connection,), daemon=True)
                thread.start()
                self._threads.append(thread)
        except OSError:
            return

    def _serve(self, connection: socket.socket) -> None:
        with connection:
            ended = b"end"
            try:
                while chunk := connection.recv(65_536):
                    self._note(chunk)
                    connection.sendall(chunk.upper())
            except ConnectionResetError:
                ended = b"reset"
            self._note(ended)

    def _note(self, what: bytes) -> None:
        with self.changed:
            self.received.append(what)
            self.changed.notify_all()


@pytest.fixture
def shouter() -> Iterator[Shouter]:
    server = Shouter()
    yield server
    server.close()


@pytest.fixture
def proxy(shouter: Shouter) -> Iterator[CuttingProxy]:
    with CuttingProxy(shouter.address) as proxy:
        yield proxy


def connect(proxy: CuttingProxy) -> socket.socket:
    host, port = proxy.address.split(":")
    return socket.create_connection((host, int(port)), WAIT_TIMEOUT_S)


def receives_nothing(client: socket.socket) -> bool:
    client.settimeout(SILENCE_S)
    try:
        client.recv(1)
    except TimeoutError:
        return True
    finally:
        client.settimeout(WAIT_TIMEOUT_S)
    return False


def round_trip(client: socket.socket, text: bytes) -> bytes:
    client.sendall(text)
    return read_all(client, len(text))


def read_all(client: socket.socket, size: int) -> bytes:
    answer = b""
    while len(answer) < size:
        chunk = client.recv(size - len(answer))
        assert chunk, answer
        answer += chunk
    return answer


def test_forwards_data_and_eof_in_both_directions(shouter: Shouter, proxy: CuttingProxy) -> None:
    with connect(proxy) as client:
        assert round_trip(client, b"hello") == b"HELLO"
        assert proxy.connections == 1
        client.shutdown(socket.SHUT_WR)
        assert client.recv(1) == b""
    shouter.wait_for(b"hello", b"end")
    assert proxy.connections == 0


def test_forwards_one_mebibyte_intact(proxy: CuttingProxy) -> None:
    body = bytes(range(97, 123)) * 40_330
    with connect(proxy) as client:
        sender = threading.Thread(target=client.sendall, args=(body,))
        sender.start()
        assert read_all(client, len(body)) == body.upper()
        sender.join(WAIT_TIMEOUT_S)


def test_pause_blocks_both_directions_until_restore(shouter: Shouter, proxy: CuttingProxy) -> None:
    with connect(proxy) as client:
        assert round_trip(client, b"one") == b"ONE"
        proxy.pause()
        client.sendall(b"two")
        assert receives_nothing(client)
        shouter.wait_for(b"one")
        proxy.restore()
        assert client.recv(3) == b"TWO"


def test_pause_to_client_lets_requests_through(shouter: Shouter, proxy: CuttingProxy) -> None:
    with connect(proxy) as client:
        assert round_trip(client, b"one") == b"ONE"
        proxy.pause(TO_CLIENT)
        client.sendall(b"two")
        shouter.wait_for(b"one", b"two")
        assert receives_nothing(client)
        proxy.restore()
        assert client.recv(3) == b"TWO"


def test_pause_to_server_lets_responses_through(proxy: CuttingProxy) -> None:
    with connect(proxy) as client:
        assert round_trip(client, b"one") == b"ONE"
        proxy.pause(TO_CLIENT)
        client.sendall(b"two")
        assert receives_nothing(client)
        proxy.pause(TO_SERVER)
        assert client.recv(3) == b"TWO"
        client.sendall(b"three")
        assert receives_nothing(client)


def test_pause_also_delays_disconnects(shouter: Shouter, proxy: CuttingProxy) -> None:
    with connect(proxy) as client:
        assert round_trip(client, b"one") == b"ONE"
        proxy.pause()
    with connect(proxy) as late:
        late.sendall(b"late")
        assert receives_nothing(late)
        shouter.wait_for(b"one")
        proxy.restore()
        assert late.recv(4) == b"LATE"
        with shouter.changed:  # a different server thread sees the disconnect
            assert shouter.changed.wait_for(lambda: b"end" in shouter.received, WAIT_TIMEOUT_S)


def test_cut_resets_both_ends_and_allows_new_connections(
    shouter: Shouter, proxy: CuttingProxy
) -> None:
    with connect(proxy) as client, connect(proxy) as again:
        assert round_trip(client, b"one") == b"ONE"
        assert round_trip(again, b"two") == b"TWO"
        proxy.cut()
        for each in (client, again):
            with pytest.raises(ConnectionResetError):
                each.recv(1)
    shouter.wait_for(b"one", b"two", b"reset", b"reset")
    assert proxy.connections == 0
    with connect(proxy) as fresh:
        assert round_trip(fresh, b"three") == b"THREE"


def test_refuse_blocks_only_new_connections_until_restore(proxy: CuttingProxy) -> None:
    with connect(proxy) as client:
        assert round_trip(client, b"one") == b"ONE"
        proxy.refuse()
        with pytest.raises(ConnectionRefusedError):
            connect(proxy)
        assert round_trip(client, b"two") == b"TWO"
    address = proxy.address
    proxy.restore()
    assert proxy.address == address
    with connect(proxy) as client:
        assert round_trip(client, b"three") == b"THREE"


def test_unreachable_server_resets_the_client() -> None:
    def dial_and_listen(proxy: CuttingProxy) -> None:
        with connect(proxy) as client:
            client.recv(1)

    with CuttingProxy("127.0.0.1:1") as proxy:
        # The reset may already be reported by connect().
        with pytest.raises(ConnectionResetError):
            dial_and_listen(proxy)
        assert proxy.connections == 0


def test_lose_reply_delivers_the_request(shouter: Shouter, proxy: CuttingProxy) -> None:
    lost = proxy.lose_reply(contains(b"write"), contains(b"WRITE"))
    with connect(proxy) as client, connect(proxy) as bystander:
        assert round_trip(client, b"read") == b"READ"
        assert not lost.is_set()
        client.sendall(b"write")
        with pytest.raises(ConnectionResetError):
            client.recv(1)
        assert lost.wait(WAIT_TIMEOUT_S)
        assert round_trip(bystander, b"alive") == b"ALIVE"
    with connect(proxy) as client:  # only one reply is lost
        assert round_trip(client, b"write") == b"WRITE"
    assert shouter.received[:2] == [b"read", b"write"]


def test_lose_reply_forwards_replies_that_do_not_match(proxy: CuttingProxy) -> None:
    lost = proxy.lose_reply(contains(b"first"), contains(b"SECOND"))
    with connect(proxy) as client:
        assert round_trip(client, b"first") == b"FIRST"
        client.sendall(b"second")
        with pytest.raises(ConnectionResetError):
            client.recv(1)
        assert lost.is_set()


def test_lose_request_never_delivers_the_request(shouter: Shouter, proxy: CuttingProxy) -> None:
    with connect(proxy) as client:
        assert round_trip(client, b"one") == b"ONE"
        lost = proxy.lose_request(contains(b"write"))
        client.sendall(b"write")
        with pytest.raises(ConnectionResetError):
            client.recv(1)
        assert lost.wait(WAIT_TIMEOUT_S)
    shouter.wait_for(b"one", b"reset")


def test_loss_can_be_triggered_by_byte_count(proxy: CuttingProxy) -> None:
    lost = proxy.lose_reply(after_bytes(10))
    with connect(proxy) as client:
        assert round_trip(client, b"four") == b"FOUR"
        assert round_trip(client, b"five.") == b"FIVE."
        assert not lost.is_set()
        client.sendall(b"!")
        with pytest.raises(ConnectionResetError):
            client.recv(1)


def test_restore_cancels_planned_loss(proxy: CuttingProxy) -> None:
    lost = proxy.lose_reply(contains(b"write"))
    proxy.restore()
    with connect(proxy) as client:
        assert round_trip(client, b"write") == b"WRITE"
    assert not lost.is_set()


# ---- With ZooKeeper -----------------------------------------------------------------------------


def ephemerals(server: ZooKeeperProcess) -> int:
    return int(server.mntr()["zk_ephemerals_count"])


def test_pause_expires_zookeeper_session(own_zookeeper: ZooKeeperProcess) -> None:
    """The server deletes the ephemeral znode while the client is cut off."""
    with (
        CuttingProxy(own_zookeeper.address) as proxy,
        zookeeper_client(proxy.address, timeout_s=1.0) as client,
        zookeeper_client(own_zookeeper.address) as observer,
    ):
        client.create("/held", ephemeral=True)
        gone = threading.Event()
        assert observer.exists("/held", watch=lambda _: gone.set()) is not None
        proxy.pause()
        assert gone.wait(WAIT_TIMEOUT_S)
        assert ephemerals(own_zookeeper) == 0
        proxy.restore()


def test_znode_is_created_when_reply_is_lost(zookeeper: ZooKeeperChroot) -> None:
    """The client gets ConnectionLoss although the create succeeded."""
    exceptions: Any = importlib.import_module("kazoo.exceptions")
    address = zookeeper.server.address
    chroot = zookeeper.hosts.removeprefix(address)
    with CuttingProxy(address) as proxy, zookeeper_client(proxy.address + chroot) as client:
        lost = proxy.lose_reply(*zookeeper_reply_to(b"/orders"))
        with pytest.raises(exceptions.ConnectionLoss):
            client.create("/orders", b"x")
        assert lost.is_set()
        assert client.retry(client.get, "/orders")[0] == b"x"


def test_znode_is_not_created_when_request_is_lost(zookeeper: ZooKeeperChroot) -> None:
    exceptions: Any = importlib.import_module("kazoo.exceptions")
    address = zookeeper.server.address
    chroot = zookeeper.hosts.removeprefix(address)
    with CuttingProxy(address) as proxy, zookeeper_client(proxy.address + chroot) as client:
        proxy.lose_request(contains(b"/orders"))
        with pytest.raises(exceptions.ConnectionLoss):
            client.create("/orders", b"x")
        assert client.retry(client.exists, "/orders") is None
