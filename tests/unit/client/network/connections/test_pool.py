"""The connection pool in isolation. `test_network_client.py` covers it with routing."""

import random

import pytest

from ringlog.client.errors import InternalError, UnsupportedVersion
from ringlog.client.network.connections.connection import Connection, ConnectionState
from ringlog.client.network.connections.pool import (
    Close,
    ConnectionPool,
    Open,
    Send,
    reasons,
    unreachable,
)
from ringlog.client.network.requests import ANY_BROKER, Request
from ringlog.client.network.routing.metadata import MetadataCache
from ringlog.client.protocol.messages import BrokerEndpoint, InitProducerIdRequest, MetadataResponse
from ringlog.client.runtime.config import ClientConfig
from ringlog.client.runtime.timers import Timers
from tests.unit.client.session_world import SessionWorld

Dropped = list[tuple[str, list[Request], int]]


def pool(*addresses: str) -> tuple[ConnectionPool, Timers, Dropped]:
    timers, dropped = Timers(), Dropped()
    config = ClientConfig(addresses or ("a:1",), connect_timeout_ms=400)
    made = ConnectionPool(
        config,
        random.Random(1),
        timers,
        MetadataCache(),
        client_version="0.1.0",
        on_dropped=lambda connection, waiting, now: dropped.append(
            (connection.address, waiting, now)
        ),
        on_slow=lambda _link, _now: None,
    )
    return made, timers, dropped


def greet(made: ConnectionPool, connection: Connection) -> bool:
    body = SessionWorld().versions_response(1)
    return made.on_handshake(connection, body, None, 0)


def test_connection_goes_from_idle_to_ready() -> None:
    made, timers, _ = pool()
    connection = made.connection("a:1")
    states = [connection.state]
    made.open(connection, 0)
    states.append(connection.state)
    made.on_opened("a:1")
    states.append(connection.state)
    assert greet(made, connection)
    states.append(connection.state)
    assert states == list(ConnectionState)
    assert [type(effect) for effect in made.effects] == [Open, Send]
    assert timers.next_ms() is None, "no timer is left on a ready connection"
    assert made.any_ready() is connection
    assert made.ready_broker(1) is connection
    assert made.ready_broker(2) is None


def test_drop_returns_pending_requests_and_marks_sent_ones_lost() -> None:
    made, _, dropped = pool()
    connection = made.connection("a:1")
    made.open(connection, 0)
    sent, queued = (
        Request(ANY_BROKER, InitProducerIdRequest(), timeout_ms=1, on_done=lambda _a, _n: None)
        for _ in range(2)
    )
    connection.in_flight[1] = sent
    connection.queue.append(queued)
    made.drop(connection, "gone", 50, close=True)
    assert dropped == [("a:1", [sent, queued], 50)]
    assert (sent.lost, queued.lost) == (True, False)
    assert (connection.state, connection.reason, connection.in_flight) == (
        ConnectionState.IDLE,
        "gone",
        {},
    )
    assert connection.retry_at_ms > 50
    assert made.effects[-1] == Close("a:1")
    made.drop(connection, "again", 60, close=True)
    assert len(dropped) == 1, "an idle connection has nothing to drop"


def test_backoff_grows_with_failures_and_resets_on_handshake() -> None:
    made, _, _ = pool()
    connection = made.connection("a:1")
    pauses = []
    for _ in range(6):
        made.open(connection, 0)
        made.drop(connection, "refused", 0, close=False)
        pauses.append(connection.retry_at_ms)
    assert pauses[-1] > 4 * pauses[0]
    made.open(connection, 0)
    made.on_opened("a:1")
    greet(made, connection)
    assert connection.attempts == 0


def test_unresponsive_address_is_dropped_with_a_reason() -> None:
    made, timers, dropped = pool()
    connection = made.connection("a:1")
    made.open(connection, 0)
    timers.run(400)
    assert connection.reason == "no connection within 400 ms"
    made.open(connection, 1000)
    made.on_opened("a:1")
    timers.run(1400)
    assert "no ringlog broker" in connection.reason
    assert len(dropped) == 2


def test_handshake_error_drops_the_connection() -> None:
    made, _, _ = pool()
    connection = made.connection("a:1")
    for error in (InternalError("broken"), UnsupportedVersion("ringlog 9")):
        made.open(connection, 0)
        made.on_opened("a:1")
        assert not made.on_handshake(connection, None, error, 0)
        assert error.cause in connection.reason
    assert isinstance(connection.fatal, UnsupportedVersion)


def test_bootstrap_fails_early_only_if_every_address_is_fatal() -> None:
    made, _, _ = pool("a:1", "b:2")
    mismatch = UnsupportedVersion("ringlog 9")
    made.connection("a:1").fatal = mismatch
    assert made.try_candidate(0, lambda: True) is None
    made.connection("b:2").fatal = mismatch
    assert made.try_candidate(0, lambda: True) is mismatch
    assert made.try_candidate(5, lambda: True) is None, "the next call tries again"


def test_failure_reasons_of_untried_connections() -> None:
    assert reasons([Connection("a:1")]) == (("a:1", "no response yet"),)
    error = unreachable([Connection("a:1"), Connection("b:2")])
    assert error.cause == "no broker can be reached: a:1: no response yet; b:2: no response yet"


def test_silent_address_hints_at_the_peer_port() -> None:
    connection = Connection("a:1")
    for reason, is_reported in (
        ("", True),
        ("accepts connections, but is not a ringlog broker", True),
        ("accepts connections, but no ringlog broker responded within 5000 ms", True),
        ("connection refused", False),
        ("the name 'a' does not resolve (no)", False),
    ):
        connection.reason = reason
        assert ("peer_listen" in unreachable([connection]).hint) == is_reported


def test_unreachable_address_names_the_broker_that_advertises_it() -> None:
    """Bootstrap addresses are exempt, since the application chose them."""
    made, _, _ = pool("a:1")
    brokers = [BrokerEndpoint(1, "a:1"), BrokerEndpoint(2, "inside:5555")]
    made._metadata.apply(MetadataResponse("c", 1, brokers, []))
    for address, is_reported in (("inside:5555", True), ("a:1", False)):
        connection = made.connection(address)
        made.open(connection, 0)
        made.drop(connection, "connection refused", 0, close=False)
        error = unreachable([connection])
        assert ("broker 2 advertises this address" in error.cause) == is_reported
        assert ("--advertise" in error.hint) == is_reported


def test_rerouted_request_is_removed_from_the_queue() -> None:
    made, _, dropped = pool()
    connection = made.connection("a:1")
    made.open(connection, 0)
    moved, stays = (
        Request(ANY_BROKER, InitProducerIdRequest(), timeout_ms=1, on_done=lambda _a, _n: None)
        for _ in range(2)
    )
    connection.queue.extend([moved, stays])
    assert made.take_waiting(lambda one: one is moved) == [moved]
    made.drop(connection, "gone", 50, close=True)
    assert dropped == [("a:1", [stays], 50)]


def test_connection_reported_as_slow_still_times_out() -> None:
    timers, slow_ms, dropped_ms = Timers(), list[int](), list[int]()
    made = ConnectionPool(
        ClientConfig(("a:1",), connect_timeout_ms=10_000),
        random.Random(1),
        timers,
        MetadataCache(),
        client_version="0.1.0",
        on_dropped=lambda _link, _waiting, now: dropped_ms.append(now),
        on_slow=lambda _link, now: slow_ms.append(now),
    )
    made.open(made.connection("a:1"), 0)
    for now_ms in range(0, 11_000, 100):
        timers.run(now_ms)
    assert slow_ms
    assert dropped_ms == [10_000]


def greets_as(made: ConnectionPool, address: str, cluster_id: str) -> bool:
    connection, body = made.connection(address), SessionWorld().versions_response(1)
    made.drop(connection, "gone", 0, close=False)
    made.open(connection, 0)
    body.cluster_id = cluster_id
    return made.on_handshake(connection, body, None, 0)


def test_broker_of_another_cluster_is_rejected() -> None:
    made, _, _ = pool("a:1", "b:1")
    assert greets_as(made, "a:1", "ours")
    assert not greets_as(made, "a:1", "theirs")
    assert made.effects[-1] == Close("a:1")
    assert "belongs to another cluster (theirs, expected ours)" in str(made.unreachable_error)
    assert "create a new client" in str(made.unreachable_error)
    assert greets_as(made, "a:1", "ours")


def test_pool_switches_to_a_cluster_that_has_every_address(
    caplog: pytest.LogCaptureFixture,
) -> None:
    made, _, _ = pool("a:1", "b:1")
    assert greets_as(made, "named by a call:1", "old")
    assert not greets_as(made, "a:1", "new")
    assert not greets_as(made, "b:1", "new"), "the old one is still connected"
    made.drop(made.connection("named by a call:1"), "gone", 0, close=False)
    assert greets_as(made, "b:1", "new")
    assert "cluster new now responds at every address of cluster old" in caplog.text
    assert not greets_as(made, "a:1", "old")


def test_copied_metadata_pins_the_cluster_id() -> None:
    (first, _, _), (second, _, _) = pool("a:1", "b:1"), pool("a:1", "b:1")
    assert greets_as(first, "a:1", "ours")
    second._metadata.copy_brokers_from(first._metadata)
    assert not greets_as(second, "b:1", "theirs")
