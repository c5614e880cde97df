"""Committed offsets survive when real group coordinators are killed, restarted or replaced."""

from collections.abc import Sequence
from pathlib import Path

import pytest

from ringlog.client import Admin, BatchProducer
from ringlog.client.errors import InvalidTopicName
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.groups import GROUPS_TOPIC, coordinator_partition
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.cluster.group_member import CoordinatorClient, Member
from tests.fixtures import cluster_queries as ask
from tests.fixtures.clusters import create_topic, wait_for_brokers
from tests.fixtures.processes import CliBroker
from tests.fixtures.replicated_cluster import busiest_leader, leaders, replicated_cluster
from tests.fixtures.wire_client import WireClient
from tests.fixtures.zookeeper import ZooKeeperChroot

GROUPS = tuple(f"group-{number}" for number in range(24))
"""Enough groups that every broker coordinates some."""

METADATA = "x" * 4_000
SNAPSHOT_COMMITS = 320
"""Enough commits with `METADATA` to trigger a snapshot."""


def log_starts(address: str, partition: int) -> int:
    with WireClient(address) as client:
        target = m.ListOffsetsPartition(GROUPS_TOPIC, b"", partition, m.EARLIEST)
        body = m.ListOffsetsRequest([target])
        answer, _ = client.call(m.ApiKey.LIST_OFFSETS, body, m.ListOffsetsResponse)
        return answer.results[0].offset


def fill(addresses: Sequence[str], partitions: int, records: int) -> None:
    """Produce records to each partition of `t`, since offsets past the end cannot be committed."""
    with BatchProducer(addresses) as producer:
        for number in range(partitions * records):
            producer.send("t", b"", partition=number % partitions)


@pytest.mark.cluster
def test_standalone_broker_keeps_groups_across_kill_and_stop(broker_process: CliBroker) -> None:
    with Admin(broker_process.address) as admin:
        admin.create_topic("t", partitions=2)
    fill([broker_process.address], 2, SNAPSHOT_COMMITS)
    with CoordinatorClient([broker_process.address]) as caller:
        caller.prepare("g")
        member = Member(caller, "g", "t")
        member.commit(5, "five")
        for number in range(SNAPSHOT_COMMITS):
            member.commit(number, METADATA)
        assert (
            log_starts(broker_process.address, coordinator_partition("g")) > SNAPSHOT_COMMITS // 4
        )
        broker_process.kill()
        broker_process.start()
        last = (SNAPSHOT_COMMITS - 1, METADATA)
        assert caller.committed("g") == dict.fromkeys((0, 1), last)
        member.commit(1, "back")  # the member and its epoch survived the restart
        broker_process.stop()
        broker_process.start()
        assert caller.committed("g") == dict.fromkeys((0, 1), (1, "back"))
        with Admin(broker_process.address) as admin:
            assert admin.list_topics() == ["t"]
            with pytest.raises(InvalidTopicName):
                admin.delete_topic(GROUPS_TOPIC)


def kill_coordinator_and_check(
    cluster: LocalCluster, caller: CoordinatorClient, offset: int
) -> None:
    """Kill the busiest coordinator, and check that its successors have every committed offset."""
    members = [Member(caller, group_id, "t") for group_id in GROUPS]
    for number, member in enumerate(members):
        member.commit(offset + number)
    victim = busiest_leader(cluster, GROUPS_TOPIC)
    cluster.kill_broker(victim)
    for number, member in enumerate(members):
        assert caller.committed(member.group_id) == {0: (offset + number, "")}
        member.commit(offset + number + 1)
        assert caller.committed(member.group_id) == {0: (offset + number + 1, "")}
    assert victim not in leaders(cluster, GROUPS_TOPIC)
    cluster.start_broker(victim)


@pytest.mark.cluster
def test_new_coordinators_have_all_committed_offsets_after_kills(
    tmp_path: Path, zookeeper: ZooKeeperChroot
) -> None:
    with replicated_cluster(tmp_path, zookeeper.hosts) as cluster:
        create_topic(cluster, "t", 1, 3)
        fill(cluster.addresses, 1, 300)
        with CoordinatorClient(cluster.addresses) as caller:
            caller.prepare(GROUPS[0])
            rows = ask.wait_for_leaders(cluster.addresses[0], GROUPS_TOPIC)
            assert len(rows) == 16
            assert {len(row.replicas) for row in rows} == {3}
            assert len({row.leader for row in rows}) == 3
            for offset in (0, 100, 200):
                kill_coordinator_and_check(cluster, caller, offset)
                wait_for_brokers(cluster)
