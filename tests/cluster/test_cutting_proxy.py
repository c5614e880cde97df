"""The cutting proxy does to connections what its methods say: to plain ones, and to ZooKeeper's."""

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

PATIENCE_S = 30
SILENCE_S = 0.2
"""How long a test listens to hear nothing: what it would hear takes under a millisecond."""


class Shouter:
    """A server that notes what it gets, and answers each chunk in capitals."""

    def __init__(self) -> None:
        self.heard: list[bytes] = []
        self.changed = threading.Condition()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._threads = [threading.Thread(target=self._accept, daemon=True)]
        self._threads[0].start()

    @property
    def address(self) -> str:
        host, port = self._listener.getsockname()
        return f"{host}:{port}"

    def wait_for(self, *heard: bytes) -> None:
        """Wait until it has heard just this, all connections together."""
        with self.changed:
            assert self.changed.wait_for(lambda: self.heard == list(heard), PATIENCE_S), self.heard

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join(PATIENCE_S)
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
            self.heard.append(what)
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


def dial(proxy: CuttingProxy) -> socket.socket:
    host, port = proxy.address.split(":")
    return socket.create_connection((host, int(port)), PATIENCE_S)


def hears_nothing(client: socket.socket) -> bool:
    client.settimeout(SILENCE_S)
    try:
        client.recv(1)
    except TimeoutError:
        return True
    finally:
        client.settimeout(PATIENCE_S)
    return False


def ask(client: socket.socket, text: bytes) -> bytes:
    client.sendall(text)
    return read_all(client, len(text))


def read_all(client: socket.socket, size: int) -> bytes:
    answer = b""
    while len(answer) < size:
        chunk = client.recv(size - len(answer))
        assert chunk, answer
        answer += chunk
    return answer


def test_it_forwards_both_ways_and_passes_the_end_on(shouter: Shouter, proxy: CuttingProxy) -> None:
    with dial(proxy) as client:
        assert ask(client, b"hello") == b"HELLO"
        assert proxy.connections == 1
        client.shutdown(socket.SHUT_WR)
        assert client.recv(1) == b""
    shouter.wait_for(b"hello", b"end")
    assert proxy.connections == 0


def test_a_mebibyte_passes_whole(proxy: CuttingProxy) -> None:
    body = bytes(range(97, 123)) * 40_330
    with dial(proxy) as client:
        sender = threading.Thread(target=client.sendall, args=(body,))
        sender.start()
        assert read_all(client, len(body)) == body.upper()
        sender.join(PATIENCE_S)


def test_a_pause_holds_both_directions_until_it_is_restored(
    shouter: Shouter, proxy: CuttingProxy
) -> None:
    with dial(proxy) as client:
        assert ask(client, b"one") == b"ONE"
        proxy.pause()
        client.sendall(b"two")
        assert hears_nothing(client)
        shouter.wait_for(b"one")
        proxy.restore()
        assert client.recv(3) == b"TWO"


def test_a_pause_to_the_client_lets_requests_through(shouter: Shouter, proxy: CuttingProxy) -> None:
    with dial(proxy) as client:
        assert ask(client, b"one") == b"ONE"
        proxy.pause(TO_CLIENT)
        client.sendall(b"two")
        shouter.wait_for(b"one", b"two")
        assert hears_nothing(client)
        proxy.restore()
        assert client.recv(3) == b"TWO"


def test_a_pause_to_the_server_lets_what_the_server_says_through(proxy: CuttingProxy) -> None:
    with dial(proxy) as client:
        assert ask(client, b"one") == b"ONE"
        proxy.pause(TO_CLIENT)
        client.sendall(b"two")
        assert hears_nothing(client)
        proxy.pause(TO_SERVER)
        assert client.recv(3) == b"TWO"
        client.sendall(b"three")
        assert hears_nothing(client)


def test_in_a_pause_not_even_an_end_gets_through(shouter: Shouter, proxy: CuttingProxy) -> None:
    with dial(proxy) as client:
        assert ask(client, b"one") == b"ONE"
        proxy.pause()
    with dial(proxy) as late:
        late.sendall(b"late")
        assert hears_nothing(late)
        shouter.wait_for(b"one")
        proxy.restore()
        assert late.recv(4) == b"LATE"
        with shouter.changed:  # another thread of it hears that
            assert shouter.changed.wait_for(lambda: b"end" in shouter.heard, PATIENCE_S)


def test_a_cut_resets_both_ends_and_new_connections_are_served(
    shouter: Shouter, proxy: CuttingProxy
) -> None:
    with dial(proxy) as client, dial(proxy) as again:
        assert ask(client, b"one") == b"ONE"
        assert ask(again, b"two") == b"TWO"
        proxy.cut()
        for each in (client, again):
            with pytest.raises(ConnectionResetError):
                each.recv(1)
    shouter.wait_for(b"one", b"two", b"reset", b"reset")
    assert proxy.connections == 0
    with dial(proxy) as fresh:
        assert ask(fresh, b"three") == b"THREE"


def test_who_is_refused_gets_in_after_restore_and_others_stay(proxy: CuttingProxy) -> None:
    with dial(proxy) as client:
        assert ask(client, b"one") == b"ONE"
        proxy.refuse()
        with pytest.raises(ConnectionRefusedError):
            dial(proxy)
        assert ask(client, b"two") == b"TWO"
    address = proxy.address
    proxy.restore()
    assert proxy.address == address
    with dial(proxy) as client:
        assert ask(client, b"three") == b"THREE"


def test_a_server_that_is_away_is_a_reset_for_the_client() -> None:
    def dial_and_listen(proxy: CuttingProxy) -> None:
        with dial(proxy) as client:
            client.recv(1)

    with CuttingProxy("127.0.0.1:1") as proxy:
        # The system may tell as early as on connect.
        with pytest.raises(ConnectionResetError):
            dial_and_listen(proxy)
        assert proxy.connections == 0


def test_a_lost_reply_belongs_to_a_request_that_arrived(
    shouter: Shouter, proxy: CuttingProxy
) -> None:
    lost = proxy.lose_reply(contains(b"write"), contains(b"WRITE"))
    with dial(proxy) as client, dial(proxy) as bystander:
        assert ask(client, b"read") == b"READ"
        assert not lost.is_set()
        client.sendall(b"write")
        with pytest.raises(ConnectionResetError):
            client.recv(1)
        assert lost.wait(PATIENCE_S)
        assert ask(bystander, b"alive") == b"ALIVE"
    with dial(proxy) as client:  # once only
        assert ask(client, b"write") == b"WRITE"
    assert shouter.heard[:2] == [b"read", b"write"]


def test_replies_before_the_lost_one_pass(proxy: CuttingProxy) -> None:
    lost = proxy.lose_reply(contains(b"first"), contains(b"SECOND"))
    with dial(proxy) as client:
        assert ask(client, b"first") == b"FIRST"
        client.sendall(b"second")
        with pytest.raises(ConnectionResetError):
            client.recv(1)
        assert lost.is_set()


def test_a_lost_request_never_arrives(shouter: Shouter, proxy: CuttingProxy) -> None:
    with dial(proxy) as client:
        assert ask(client, b"one") == b"ONE"
        lost = proxy.lose_request(contains(b"write"))
        client.sendall(b"write")
        with pytest.raises(ConnectionResetError):
            client.recv(1)
        assert lost.wait(PATIENCE_S)
    shouter.wait_for(b"one", b"reset")


def test_a_loss_may_wait_for_a_number_of_bytes(proxy: CuttingProxy) -> None:
    lost = proxy.lose_reply(after_bytes(10))
    with dial(proxy) as client:
        assert ask(client, b"four") == b"FOUR"
        assert ask(client, b"five.") == b"FIVE."
        assert not lost.is_set()
        client.sendall(b"!")
        with pytest.raises(ConnectionResetError):
            client.recv(1)


def test_a_planned_loss_is_off_after_restore(proxy: CuttingProxy) -> None:
    lost = proxy.lose_reply(contains(b"write"))
    proxy.restore()
    with dial(proxy) as client:
        assert ask(client, b"write") == b"WRITE"
    assert not lost.is_set()


# ---- ZooKeeper behind it ------------------------------------------------------------------------


def ephemerals(server: ZooKeeperProcess) -> int:
    return int(server.mntr()["zk_ephemerals_count"])


def test_z3_in_a_black_hole_the_server_ends_the_session(own_zookeeper: ZooKeeperProcess) -> None:
    """The base of faults row Z3: the node is gone while the client hears nothing of it."""
    with (
        CuttingProxy(own_zookeeper.address) as proxy,
        zookeeper_client(proxy.address, timeout_s=1.0) as client,
        zookeeper_client(own_zookeeper.address) as observer,
    ):
        client.create("/held", ephemeral=True)
        gone = threading.Event()
        assert observer.exists("/held", watch=lambda _: gone.set()) is not None
        proxy.pause()
        assert gone.wait(PATIENCE_S)
        assert ephemerals(own_zookeeper) == 0
        proxy.restore()


def test_z6_a_create_whose_reply_is_lost_was_done(zookeeper: ZooKeeperChroot) -> None:
    """The base of faults row Z6: ConnectionLoss, and yet the node is there."""
    exceptions: Any = importlib.import_module("kazoo.exceptions")
    address = zookeeper.server.address
    chroot = zookeeper.hosts.removeprefix(address)
    with CuttingProxy(address) as proxy, zookeeper_client(proxy.address + chroot) as client:
        lost = proxy.lose_reply(*zookeeper_reply_to(b"/orders"))
        with pytest.raises(exceptions.ConnectionLoss):
            client.create("/orders", b"x")
        assert lost.is_set()
        assert client.retry(client.get, "/orders")[0] == b"x"


def test_a_create_whose_request_is_lost_was_not_done(zookeeper: ZooKeeperChroot) -> None:
    exceptions: Any = importlib.import_module("kazoo.exceptions")
    address = zookeeper.server.address
    chroot = zookeeper.hosts.removeprefix(address)
    with CuttingProxy(address) as proxy, zookeeper_client(proxy.address + chroot) as client:
        proxy.lose_request(contains(b"/orders"))
        with pytest.raises(exceptions.ConnectionLoss):
            client.create("/orders", b"x")
        assert client.retry(client.exists, "/orders") is None
