"""Kafka groups on three broker processes, when their coordinator is killed."""

import contextlib

import pytest

from ringlog.client.protocol.groups import coordinator_partition
from ringlog.registry.zookeeper.znodes import decode_broker
from tests.features.kafka.clients import VALUES, produce
from tests.features.kafka.members import (
    CLASSIC,
    KIP_848,
    Member,
    commit,
    fetch_offsets,
    find_coordinator,
    offsets,
    poll_until,
)
from tests.features.kafka.wire import Wire
from tests.fixtures.replicated_cluster import make_topic, replicated_cluster
from tests.fixtures.waiting import until
from tests.fixtures.zookeeper import zookeeper_client

pytestmark = pytest.mark.cluster


def test_members_keep_their_partitions_and_offsets_without_a_rebalance(tmp_path, zookeeper):
    names = [name for n in range(200) if coordinator_partition(name := f"g{n}") == 0]
    classic, consumer, memberless = names[:3]
    settings = {"RINGLOG_KAFKA_LISTEN": "127.0.0.1:0"}
    with (
        replicated_cluster(tmp_path, zookeeper.hosts, **settings) as cluster,
        contextlib.ExitStack() as stack,
    ):
        with zookeeper_client(zookeeper.hosts) as client:
            nodes = {n: client.get(f"/ringlog/brokers/ids/{n}")[0] for n in (1, 2, 3)}
        addresses = {n: decode_broker(n, data).kafka_endpoint for n, data in nodes.items()}
        wires = {n: stack.enter_context(contextlib.closing(Wire(addresses[n]))) for n in nodes}
        bootstrap = ",".join(addresses.values())
        make_topic(cluster, "t", 3)
        rows = [{"value": value, "partition": n % 3} for n, value in enumerate(VALUES[:12])]
        produce(bootstrap, rows[:6])
        members = [
            stack.enter_context(Member(bootstrap, protocol, name))
            for name, protocol in ((classic, CLASSIC), (consumer, KIP_848))
        ]

        def read(count):
            for member in members:
                poll_until([member], lambda member=member: len(member.values) >= count)
                assert (sorted(member.values), member.revoked) == (VALUES[:count], [])

        def commit_everywhere(wire, offset):
            for n in range(3):  # one of these partitions changes its leader too
                until(lambda n=n: commit(wire, offset, partition=n, group=memberless) == 0)

        read(6)
        old = find_coordinator(wires[1], classic)
        other = wires[old % 3 + 1]
        assert commit(other, 1, group=memberless) == 16
        commit_everywhere(wires[old], 1)
        cluster.broker(old).kill()
        produce(bootstrap, rows[6:])
        read(12)

        def serving():
            found = find_coordinator(other, classic)
            return found != old and fetch_offsets(wires[found], classic).error_code == 0 and found

        new = until(serving)
        commit_everywhere(wires[new], 3)
        assert offsets(wires[new], memberless) == dict.fromkeys(range(3), 3)
        for name in (classic, consumer):
            assert offsets(wires[new], name) == dict.fromkeys(range(3), 4)

        # librdkafka gives up if it is told that there is no coordinator.
        cluster.stop_broker(new)
        (last,) = wires.keys() - {old, new}
        until(lambda: fetch_offsets(wires[last], classic).error_code == 16)
        until(lambda: find_coordinator(wires[last], classic) == last)
        cluster.start_broker(new)  # so that the members can leave
