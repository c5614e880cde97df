"""Connection errors give a reason for each address, and harmless disconnects log no warning."""

import logging
import socket
import threading
from collections.abc import Iterator

import pytest

from ringlog.client.errors import DeadlineExceeded, NoBrokerReachable
from ringlog.client.network.connections.connection import NO_RESPONSE
from ringlog.tools.launch.ports import HOST, free_port
from tests.fixtures.clients import Clients, make_topic, read, send_until_acked
from tests.fixtures.cutting_proxy import CuttingProxy
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until


@pytest.fixture
def web_server() -> Iterator[str]:
    """Yield the address of a server that responds to everything with HTTP 400."""
    with socket.create_server((HOST, 0)) as listener:

        def serve() -> None:
            try:
                while True:
                    client, _ = listener.accept()
                    with client:
                        client.recv(1024)
                        client.sendall(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n")
            except OSError:
                return

        thread = threading.Thread(target=serve)
        thread.start()
        yield f"{HOST}:{listener.getsockname()[1]}"
        listener.shutdown(socket.SHUT_RDWR)
        thread.join(WAIT_TIMEOUT_S)


def test_no_broker_reachable_gives_a_reason_for_each_address(
    web_server: str, clients: Clients
) -> None:
    with socket.create_server((HOST, 0)) as silent:
        nobody, mute = f"{HOST}:{free_port()}", f"{HOST}:{silent.getsockname()[1]}"
        addresses = ["no..such:5555", nobody, web_server, mute]
        settings = {"bootstrap_timeout_ms": 1_500, "connect_timeout_ms": 500}
        producer = clients.producer(",".join(addresses), **settings)

        def told() -> NoBrokerReachable | None:
            with pytest.raises(NoBrokerReachable) as caught:
                producer.send("t", b"x")
            # On a busy machine, the first call may not get a result for every address.
            return None if NO_RESPONSE in dict(caught.value.reasons).values() else caught.value

        error = until(told, "each address has a reason")
        producer.close(0)
    assert error is not None
    reasons = dict(error.reasons)
    assert "does not resolve" in reasons["no..such:5555"]
    assert reasons[nobody] == "connection refused"
    assert "accepts connections, but is not a ringlog broker" in reasons[web_server]
    # The rest depends on which handshake times out first, ZeroMQ's or ringlog's.
    assert reasons[mute].startswith("accepts connections, but")
    assert all(address in error.cause for address in addresses)


def test_unreachable_advertised_address_is_reported_with_its_broker_id(
    address: str, proxy: CuttingProxy, clients: Clients
) -> None:
    """This is typical from outside a container, and harmless while the bootstrap address works."""
    topic = make_topic(address, f"advertised-{clients.kind}")
    with CuttingProxy(address) as given:
        proxy.refuse()
        producer = clients.producer(given.address, delivery_timeout_ms=2_000)
        send_until_acked(producer, topic)
        given.refuse()
        given.cut()
        lost = producer.send(topic, b"by none")
        words = f"{proxy.address}: connection refused (broker 0 advertises this address)"
        until(lambda: producer.health().state == "waiting", "health shows the outage")
        with pytest.raises(DeadlineExceeded) as caught:
            lost.result(WAIT_TIMEOUT_S)
        assert words in caught.value.cause
        producer.close(0)


def test_idle_disconnects_log_no_warnings(
    address: str,
    proxy: CuttingProxy,
    clients: Clients,
    caplog: pytest.LogCaptureFixture,
    capfd: pytest.CaptureFixture[str],
) -> None:
    """Nothing is printed to stdout or stderr either, and later records are delivered."""
    topic = make_topic(address, f"idle-{clients.kind}", records=1)
    caplog.set_level(logging.INFO)
    with (
        clients.producer(proxy.address) as producer,
        clients.consumer(proxy.address, topic, auto_offset_reset="earliest") as consumer,
    ):
        read(consumer, 1)
        for _ in range(5):
            producer.send(topic, b"x").result(WAIT_TIMEOUT_S)
            read(consumer, 1)
            proxy.cut()
    lines = [one for one in caplog.records if one.name.startswith("ringlog")]
    assert [one for one in lines if one.levelno > logging.INFO] == []
    # A client that was waiting for a response may log one INFO line per disconnect.
    assert len(lines) <= 5 * 2
    assert capfd.readouterr() == ("", "")
