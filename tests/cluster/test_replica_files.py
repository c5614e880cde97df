"""A partition's three replicas hold identical bytes after crashes, disk loss and corruption."""

import shutil
import signal
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import pytest

from ringlog.client import BatchProducer
from ringlog.storage.fs.local import RealDirectory
from ringlog.storage.state.partition_identity import load_partition_identity
from ringlog.storage.state.raft_state import MAY_VOTE, RaftState, load_raft_state
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.cluster.steady_load import SteadyLoad
from tests.fixtures import cluster_queries as ask
from tests.fixtures.clusters import end_session_of
from tests.fixtures.processes import ringlog
from tests.fixtures.replicated_cluster import (
    BROKERS,
    await_equal_replicas,
    flip_a_byte,
    leaders,
    make_topic,
    transfer_leadership,
    values_in,
    wait_until_in_sync,
)
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

RECORDS = 500


def send(cluster: LocalCluster, topic: str, values: Sequence[bytes]) -> None:
    with BatchProducer(cluster.addresses, batch_size=20) as producer:
        deliveries = [producer.send(topic, value, partition=0) for value in values]
        for delivery in deliveries:
            delivery.result(WAIT_TIMEOUT_S)


def stored(cluster: LocalCluster, topic: str) -> list[bytes | None]:
    """Return the values of all records in partition 0, as a consumer reads them."""
    return [record.value for record in ask.everything_in(cluster.bootstrap_servers, topic)[0]]


def numbered(count: int, first: int = 0) -> list[bytes]:
    return [b"%d" % number for number in range(first, first + count)]


@pytest.mark.parametrize("times", [1, pytest.param(5, marks=pytest.mark.long)])
def test_every_replica_has_all_acked_records_after_all_brokers_are_killed(
    cluster: LocalCluster, times: int
) -> None:
    partitions = 4
    make_topic(cluster, f"killed-{times}", partitions)
    with SteadyLoad(cluster.addresses, f"killed-{times}", partitions) as load:
        for _ in range(times):
            load.advance(30)
            for broker in cluster.brokers:
                broker.signal(signal.SIGKILL)
            cluster.kill()
            cluster.start()
            load.advance()
    load.check_stored(cluster.addresses)
    for number in range(partitions):
        assert values_in(await_equal_replicas(cluster, f"killed-{times}", number)) == numbered(
            load.rounds
        )


def test_wiped_broker_is_re_replicated_and_votes_again(
    cluster: LocalCluster,
) -> None:
    make_topic(cluster, "wiped")
    values = numbered(RECORDS)
    send(cluster, "wiped", values)
    before = await_equal_replicas(cluster, "wiped")
    leader = leaders(cluster, "wiped")[0]
    wiped = next(broker_id for broker_id in BROKERS if broker_id != leader)
    cluster.kill_broker(wiped)
    shutil.rmtree(cluster.broker(wiped).data)
    end_session_of(cluster.broker(wiped))  # the old session would block the broker id
    cluster.start_broker(wiped)
    assert await_equal_replicas(cluster, "wiped") == before
    # Only a voter can become the leader, so this transfer shows that the replica votes.
    transfer_leadership(cluster, "wiped", 0, wiped)
    send(cluster, "wiped", more := numbered(10, first=RECORDS))
    assert values_in(await_equal_replicas(cluster, "wiped")) == values + more
    assert stored(cluster, "wiped") == values + more


def test_corrupt_follower_is_re_replicated_and_never_serves_bad_data(
    cluster: LocalCluster,
) -> None:
    make_topic(cluster, "flipped")
    values = numbered(RECORDS)
    send(cluster, "flipped", values)
    before = await_equal_replicas(cluster, "flipped")
    leader = leaders(cluster, "flipped")[0]
    damaged = next(broker_id for broker_id in BROKERS if broker_id != leader)
    cluster.kill_broker(damaged)
    flip_a_byte(cluster.broker(damaged).data / "flipped-0")
    checked = ringlog("log", "verify", cluster.broker(damaged).data)
    assert checked.returncode == 6, "the flip is no damage"
    cluster.start_broker(damaged)
    assert await_equal_replicas(cluster, "flipped") == before
    wait_until_in_sync(cluster, "flipped")
    # The replica regains its vote within the term in which it discarded its log.
    transfer_leadership(cluster, "flipped", 0, damaged)
    until(lambda: leaders(cluster, "flipped") == [damaged])
    assert stored(cluster, "flipped") == values


def test_leader_can_restart_after_both_followers_were_repaired(
    cluster: LocalCluster,
) -> None:
    make_topic(cluster, "in-turn")
    values = numbered(RECORDS)
    send(cluster, "in-turn", values)
    before = await_equal_replicas(cluster, "in-turn")
    leader = leaders(cluster, "in-turn")[0]
    for damaged in [broker_id for broker_id in BROKERS if broker_id != leader]:
        place = cluster.broker(damaged).data / "in-turn-0"
        cluster.kill_broker(damaged)
        flip_a_byte(place)
        cluster.start_broker(damaged)
        assert await_equal_replicas(cluster, "in-turn") == before
        assert raft_state(place).life == 1
        until(partial(may_vote, place))
    cluster.kill_broker(leader)
    assert stored(cluster, "in-turn") == values
    cluster.start_broker(leader)
    cluster.kill()
    cluster.start()
    send(cluster, "in-turn", more := numbered(10, first=RECORDS))
    assert stored(cluster, "in-turn") == values + more


def raft_state(place: Path) -> RaftState:
    """Read the Raft state from disk.

    The file is replaced atomically, so the broker may be running.
    """
    directory = RealDirectory(str(place))
    return load_raft_state(directory, seed=load_partition_identity(directory).checksum_seed)


def may_vote(place: Path) -> bool:
    return raft_state(place).no_vote_up_to == MAY_VOTE
