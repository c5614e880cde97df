"""Rows 42, 45, 48: each address with its own reason, and no word about what does no harm."""

import logging
import socket
import threading
from collections.abc import Iterator

import pytest

from ringlog.client.errors import DeadlineExceeded, NoBrokerReachable
from ringlog.client.network.connection import NO_ANSWER
from ringlog.tools.launch.ports import HOST, free_port
from tests.fixtures.clients import Clients, get_through, make_topic, read
from tests.fixtures.cutting_proxy import CuttingProxy
from tests.fixtures.waiting import PATIENCE_S, until


@pytest.fixture
def web_server() -> Iterator[str]:
    """Something that speaks HTTP."""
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
        thread.join(PATIENCE_S)


def test_c42_no_broker_says_why_for_each_address(web_server: str, clients: Clients) -> None:
    with socket.create_server((HOST, 0)) as silent:
        nobody, mute = f"{HOST}:{free_port()}", f"{HOST}:{silent.getsockname()[1]}"
        addresses = ["no..such:5555", nobody, web_server, mute]
        settings = {"bootstrap_timeout_ms": 1_500, "connect_timeout_ms": 500}
        producer = clients.producer(",".join(addresses), **settings)

        def told() -> NoBrokerReachable | None:
            with pytest.raises(NoBrokerReachable) as caught:
                producer.send("t", b"x")
            # On a busy machine not all of them were tried the first time.
            return None if NO_ANSWER in dict(caught.value.reasons).values() else caught.value

        error = until(told, "each has its reason")
        producer.close(0)
    assert error is not None
    reasons = dict(error.reasons)
    assert "does not resolve" in reasons["no..such:5555"]
    assert reasons[nobody] == "connection refused"
    assert "accepts connections, but is no ringlog broker" in reasons[web_server]
    # What ZeroMQ's greeting or ours says, whichever gives up first.
    assert reasons[mute].startswith("accepts connections, but")
    assert all(address in error.cause for address in addresses)


def test_c45_an_advertised_address_out_of_reach_is_named_with_who_advertises_it(
    address: str, proxy: CuttingProxy, clients: Clients
) -> None:
    """As from outside a container. While the address one was given works, it does no harm."""
    topic = make_topic(address, f"c45-{clients.kind}")
    with CuttingProxy(address) as given:
        proxy.refuse()
        producer = clients.producer(given.address, delivery_timeout_ms=2_000)
        get_through(producer, topic)
        given.refuse()
        given.cut()
        lost = producer.send(topic, b"by none")
        words = f"{proxy.address}: connection refused (broker 0 advertises this address)"
        until(lambda: producer.health().state == "waiting", "it says that it is in trouble")
        with pytest.raises(DeadlineExceeded) as caught:
            lost.result(PATIENCE_S)
        assert words in caught.value.cause
        producer.close(0)


def test_c48_connections_that_end_in_idle_times_are_no_news(
    address: str,
    proxy: CuttingProxy,
    clients: Clients,
    caplog: pytest.LogCaptureFixture,
    capfd: pytest.CaptureFixture[str],
) -> None:
    """Neither in the log nor beside it; what follows gets through."""
    topic = make_topic(address, f"c48-{clients.kind}", records=1)
    caplog.set_level(logging.INFO)
    with (
        clients.producer(proxy.address) as producer,
        clients.consumer(proxy.address, topic, auto_offset_reset="earliest") as consumer,
    ):
        read(consumer, 1)
        for _ in range(5):
            producer.send(topic, b"x").result(PATIENCE_S)
            read(consumer, 1)
            proxy.cut()
    lines = [one for one in caplog.records if one.name.startswith("ringlog")]
    assert [one for one in lines if one.levelno > logging.INFO] == []
    # Who waits for an answer when it is cut has a line for who wants to read them.
    assert len(lines) <= 5 * 2
    assert capfd.readouterr() == ("", "")
