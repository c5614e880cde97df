"""A fault schedule that lost data in another system, run on five broker processes under load.

`tests/faults` runs the same schedule in simulation, with power cuts as well.
"""

from pathlib import Path

import pytest

from tests.cluster.steady_load import SteadyLoad
from tests.fixtures import cluster_queries as ask
from tests.fixtures.clusters import cluster_of, create_topic, end_session_of
from tests.fixtures.replicated_cluster import flip_a_byte
from tests.fixtures.zookeeper import ZooKeeperChroot

BROKERS = 5


@pytest.mark.long
@pytest.mark.timeout(280)
@pytest.mark.parametrize("is_flipped", [False, True])
def test_crash_between_two_majorities_loses_no_records(
    tmp_path: Path, zookeeper: ZooKeeperChroot, *, is_flipped: bool
) -> None:
    """Crash the only broker that is in both majorities, and optionally flip a bit in its log."""
    with cluster_of(tmp_path, zookeeper.hosts, BROKERS) as cluster:
        create_topic(cluster, "five", 1, BROKERS)
        leader = ask.wait_for_leaders(cluster.addresses[0], "five")[0].leader
        followers = [number for number in range(1, BROKERS + 1) if number != leader]
        asleep, crasher, awake = followers[:2], followers[2], [leader, followers[3]]
        with SteadyLoad(cluster.addresses, "five", 1) as load:
            for number in asleep:
                cluster.pause_broker(number)
            load.advance(100)
            cluster.kill_broker(crasher)
            if is_flipped:
                flip_a_byte(cluster.broker(crasher).data / "five-0")
            for number in awake:
                cluster.pause_broker(number)
            for number in asleep:
                cluster.resume_broker(number)
            end_session_of(cluster.broker(crasher))
            cluster.start_broker(crasher)
            if not is_flipped:
                load.advance(100)
            # With a corrupt log, no leader can be elected until a broker with all records resumes.
            for number in awake:
                cluster.resume_broker(number)
            load.advance(100)
        load.check_stored(cluster.addresses)
