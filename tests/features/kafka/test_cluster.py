"""The Kafka listener on three broker processes."""

import contextlib

import pytest

from ringlog.broker.kafka.messages import admin, core
from ringlog.registry.zookeeper.znodes import decode_broker
from tests.features.kafka.clients import VALUES, consume, produce
from tests.features.kafka.wire import Wire
from tests.fixtures.replicated_cluster import replicated_cluster
from tests.fixtures.zookeeper import zookeeper_client

pytestmark = pytest.mark.cluster


def test_any_broker_serves_metadata_and_changes_and_leaders_fail_over(tmp_path, zookeeper):
    settings = {"RINGLOG_KAFKA_LISTEN": "127.0.0.1:0"}
    with replicated_cluster(tmp_path, zookeeper.hosts, **settings) as cluster:
        with zookeeper_client(zookeeper.hosts) as client:
            nodes = {n: client.get(f"/ringlog/brokers/ids/{n}")[0] for n in (1, 2, 3)}
        addresses = {n: decode_broker(n, data).kafka_endpoint for n, data in nodes.items()}
        with contextlib.closing(Wire(addresses[1])) as wire:
            found = wire.ask(core.MetadataRequest([]), core.MetadataResponse)
        assert {row.node_id: f"{row.host}:{row.port}" for row in found.brokers} == addresses
        other = next(n for n in addresses if n != found.controller_id)
        with contextlib.closing(Wire(addresses[other])) as wire:
            request = admin.CreateTopicsRequest([admin.CreatableTopic("t", 3, -1)])
            (made,) = wire.ask(request, admin.CreateTopicsResponse).topics
            assert (made.error_code, made.replication_factor) == (0, 3)
            assert wire.ask(request, admin.CreateTopicsResponse).topics[0].error_code == 36

        rows = [{"value": value, "partition": n % 3} for n, value in enumerate(VALUES)]
        produce(addresses[other], rows[:150])
        cluster.broker(found.controller_id).kill()
        produce(addresses[other], rows[150:])
        messages = consume(addresses[other], len(VALUES), partitions=3)
        for partition in range(3):
            assert [m.value() for m in messages if m.partition() == partition] == VALUES[
                partition::3
            ]
