"""Many idle connections to a broker with a low `max_connections`."""

import contextlib
import socket
from pathlib import Path

import pytest

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.client.errors import NoBrokerReachable
from tests.faults.conftest import assert_serving
from tests.fixtures.processes import CliBroker
from tests.fixtures.raw_sockets import is_closed_by_peer
from tests.fixtures.waiting import until

pytestmark = pytest.mark.cluster

MAX_CONNECTIONS = 50
ROUNDS, AT_ONCE = 5, 300


def test_flood_is_dropped_and_existing_clients_keep_working(tmp_path: Path) -> None:
    limits = {
        "RINGLOG_MAX_CONNECTIONS": str(MAX_CONNECTIONS),
        "RINGLOG_HANDSHAKE_TIMEOUT_MS": "500",
        "RINGLOG_HEARTBEAT_INTERVAL_MS": "1000",
    }
    with CliBroker(tmp_path, **limits) as broker:
        broker.output_of("topic", "create", "honest")
        host, _, port = broker.address.rpartition(":")
        with BatchProducer(broker.address) as producer:
            producer.send("honest", b"before").result(60)
            for _ in range(ROUNDS):
                with contextlib.ExitStack() as stack:
                    flood = [
                        stack.enter_context(socket.create_connection((host, int(port)), timeout=60))
                        for _ in range(AT_ONCE)
                    ]
                    producer.send("honest", b"during").result(60)
                    assert (
                        len(list(Path(f"/proc/{broker.pid}/fd").iterdir()))
                        < MAX_CONNECTIONS + AT_ONCE
                    )
                    assert all(map(is_closed_by_peer, flood))
        assert_serving(broker)
        until(lambda: "max_connections" in broker.log())


def test_groups_work_when_clients_use_all_connection_slots(tmp_path: Path) -> None:
    with (
        CliBroker(tmp_path, RINGLOG_MAX_CONNECTIONS="3") as broker,
        contextlib.ExitStack() as stack,
    ):
        stack.enter_context(Admin(broker.address)).create_topic("t")
        stack.enter_context(BatchProducer(broker.address)).send("t", b"x").result(60)
        member = stack.enter_context(
            Consumer("t", bootstrap_servers=broker.address, group_id="g", group_mode="shared")
        )
        (record,) = member.poll(30)
        member.commit([record])
        surplus = stack.enter_context(Admin(broker.address, bootstrap_timeout_ms=500))
        with pytest.raises(NoBrokerReachable):
            surplus.list_topics()
