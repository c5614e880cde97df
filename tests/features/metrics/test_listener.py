"""Tests of the HTTP listener: health checks, settings and misbehaving clients."""

import socket
import threading
from contextlib import ExitStack, suppress

import pytest

from ringlog.broker.config.broker import BrokerConfig, ConfigError
from ringlog.broker.config.endpoint import ListenFailed
from ringlog.broker.core import BrokerCore
from ringlog.broker.metrics import partitions, reactor_calls
from ringlog.broker.metrics.listener import MAX_CONNECTIONS
from ringlog.broker.server import Server
from tests.features.metrics.scraping import Scrape, get
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clients import make_topic
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

PATHS = ("/healthz", "/readyz", "/metrics")


def statuses(address):
    return [get(address, path)[0] for path in PATHS]


def test_serving_broker_is_healthy_and_ready(broker, listener):
    assert get(listener, "/healthz") == get(listener, "/readyz?verbose") == (200, "ok\n")
    assert get(listener, "/readyz", "HEAD") == (200, "")
    assert get(listener, "/") == (404, "not found; use /metrics, /healthz or /readyz\n")
    assert get(listener, "/metrics", "POST")[0] == 501
    assert f"metrics on http://{listener}/metrics" in broker.lines


def test_openmetrics_is_served_on_request(listener):
    accept = {"Accept": "application/openmetrics-text; version=1.0.0"}
    assert get(listener, "/metrics", headers=accept)[1].endswith("# EOF\n")


class SlowCore(BrokerCore):
    """Finishes starting and stopping only when the test calls `resume`."""

    resume = None

    def __init__(self, context):
        super().__init__(context)
        self.post = context.runtime.post

    def start(self, on_done):
        self.resume = lambda: self.post(lambda: BrokerCore.start(self, on_done))

    def stop(self, on_done):
        self.resume = lambda: self.post(lambda: BrokerCore.stop(self, on_done))


def test_checks_follow_the_life_cycle_and_notice_a_stuck_reactor(tmp_path, monkeypatch):
    cores = []
    config = BrokerConfig(
        listen="127.0.0.1:0", data_dir=str(tmp_path), metrics_listen="localhost:0"
    )
    server = Server(config, build_core=lambda context: cores.append(SlowCore(context)) or cores[0])
    thread = threading.Thread(target=server.serve, daemon=True)
    thread.start()
    resume = until(lambda: cores and cores[0].resume)
    core, address = cores[0], server.metrics_endpoint
    assert statuses(address) == [200, 503, 503]
    assert get(address, "/readyz")[1] == "starting\n"

    core.resume = None
    resume()
    until(lambda: statuses(address) == [200, 200, 200])

    released = threading.Event()
    is_stuck = threading.Event()
    core.post(lambda: is_stuck.set() or released.wait(WAIT_TIMEOUT_S))
    assert is_stuck.wait(WAIT_TIMEOUT_S)  # a check can overtake a posted call
    with monkeypatch.context() as patch:
        patch.setattr(reactor_calls, "TIMEOUT_S", 0.02)
        assert statuses(address) == [503, 503, 503]
    released.set()
    assert statuses(address) == [200, 200, 200]

    server.request_stop()
    resume = until(lambda: core.resume)
    assert statuses(address) == [200, 503, 503]
    assert get(address, "/readyz")[1] == "stopping\n"
    resume()
    thread.join(WAIT_TIMEOUT_S)
    assert server.failure is None
    with pytest.raises(ConnectionRefusedError):
        get(address, "/healthz")


def test_bug_in_a_scrape_does_not_stop_the_broker(broker, listener, monkeypatch, caplog):
    make_topic(broker.address, "orders")
    with monkeypatch.context() as patch:
        patch.setattr(partitions, "_slow_followers", lambda *_: 1 / 0)
        assert get(listener, "/metrics")[0] == 500
    assert "ZeroDivisionError" in caplog.text
    assert Scrape(listener)("partitions_led") == 1


def test_scrape_in_many_slices_is_complete(broker, listener, monkeypatch):
    make_topic(broker.address, "orders", records=9, partitions=3)
    monkeypatch.setattr(reactor_calls, "MAX_SLICE_S", 0)
    assert Scrape(listener)("retained_records", topic="orders") == 9


def test_idle_connections_are_limited_and_do_not_affect_clients(broker, listener):
    with ExitStack() as stack:
        for _ in range(MAX_CONNECTIONS + 1):
            last = stack.enter_context(socket.create_connection(listener, WAIT_TIMEOUT_S))
        with suppress(ConnectionError):
            last.sendall(b"GET /healthz HTTP/1.0\r\n\r\n")
            assert last.recv(100) == b""
        make_topic(broker.address, "orders", records=1)

    def responds():
        with suppress(ConnectionError):
            return get(listener, "/healthz")[0] == 200

    until(responds)


def test_garbage_gets_an_error_and_prints_nothing(listener, capsys):
    with socket.create_connection(listener, WAIT_TIMEOUT_S) as connection:
        connection.sendall(b"\xff\x00 not http at all\r\n\r\n")
        assert b"400" in connection.recv(4096)
    assert get(listener, "/healthz")[0] == 200
    assert capsys.readouterr().err == ""


def test_taken_port_fails_the_start_and_names_the_flag(tmp_path, listener):
    second = InProcessBroker(tmp_path / "second", metrics_listen=str(listener))
    with pytest.raises(ListenFailed, match=r"another port \(--metrics-listen HOST:PORT\)"):
        second.server.start()


def test_there_is_no_listener_by_default(tmp_path):
    with InProcessBroker(tmp_path) as broker:
        assert broker.server.metrics_endpoint is None


@pytest.mark.parametrize(
    ("address", "message"),
    [
        ("9555", "metrics_listen: '9555' is not HOST:PORT"),
        ("0.0.0.0:9555", "metrics_listen = 0.0.0.0:9555 can be reached by other machines"),
    ],
)
def test_invalid_or_open_address_is_rejected(address, message):
    with pytest.raises(ConfigError, match=message):
        BrokerConfig(metrics_listen=address)
