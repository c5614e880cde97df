"""A broker with a stalled disk gives up its roles, but only to brokers that can do better."""

import sys
import time
from itertools import groupby

import pytest

from ringlog.broker.health.stall_rules import StallRules
from ringlog.broker.runtime.disk_probe import DiskProbe
from ringlog.client import Admin, BatchProducer
from ringlog.client.errors import LeaderNotAvailable
from ringlog.storage.records.codec import encode_batch
from ringlog.tools.launch.local_cluster import LocalCluster
from tests.features.health.test_problem_kinds import kinds_in, status_of
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until
from tests.unit.broker.plans_bench import apply, current_assignment, four_brokers, is_done, plan
from tests.unit.broker.replicated import Replicated


def hang(seconds):
    return [1_000 * second for second in range(1, seconds + 1)]


def withdrawals(waits_ms, peer_ms=0):
    """Return the length in seconds of each withdrawal, given one sample a second."""
    rules = StallRules(10_000)
    states = []
    for second, wait_ms in enumerate(waits_ms):
        rules.observe(wait_ms, 1_000 * second)
        rules.decide({2: peer_ms, 3: 0}, 3)
        states.append(rules.is_withdrawn)
    return [len(list(run)) for is_withdrawn, run in groupby(states) if is_withdrawn]


def test_hiccups_and_a_busy_disk_move_nothing():
    assert withdrawals([*hang(9), 0] * 10) == []
    assert withdrawals([1_900] * 100) == []


def test_each_relapse_doubles_the_probation_until_the_disk_has_long_been_well():
    episode = hang(10) + [0] * 50
    assert withdrawals(episode * 3 + [0] * 600 + episode) == [10, 20, 40, 10]


def test_busy_peers_take_over_from_a_hung_disk_but_not_from_a_slow_one():
    assert withdrawals(hang(10), peer_ms=2_000)
    assert not withdrawals([5_000] * 60, peer_ms=2_000)


def test_a_paused_process_does_not_blame_its_disk():
    rules = StallRules(10_000)
    rules.observe(2_000, 1_000)
    rules.observe(62_000, 61_000)
    assert not rules.is_stalled


@pytest.mark.parametrize(("timeout_ms", "is_standalone"), [(14_000, False), (1_400, True)])
def test_a_longer_timeout_or_a_standalone_broker_probes_less_often(timeout_ms, is_standalone):
    times_s = [time.monotonic()]
    probe = DiskProbe(
        lambda: times_s.append(time.monotonic()), timeout_ms, is_standalone=is_standalone
    )
    until(lambda: times_s[1:])
    probe.close()
    assert times_s[1] - times_s[0] > 0.69


def pass_seconds(cluster, seconds):
    for _ in range(5 * seconds):
        cluster.advance(200)


def test_the_roles_leave_and_return_once():
    cluster = Replicated(leader_balance_interval_ms=1_000)
    epoch = cluster.partition_on(1).leader_epoch
    cluster.bench(1).disk_wait_ms = 5_000
    pass_seconds(cluster, 30)
    assert 1 not in {cluster.leader, cluster.shared.controller_id}
    assert "stalled disk" in cluster.bench(1).core.watch_readiness().obstacle()
    cluster.bench(1).disk_wait_ms = 0
    cluster.until(lambda: cluster.leaders() == [1])
    assert cluster.partition_on(1).leader_epoch == epoch + 2


def test_disks_that_stall_together_and_return_one_by_one_are_only_reported():
    cluster = Replicated()
    epoch = cluster.partition_on(1).leader_epoch
    for bench in cluster.brokers.values():
        bench.disk_wait_ms = 15_000
    pass_seconds(cluster, 15)
    assert [one.kind for one in status_of(cluster).problems] == ["disk_stalled"] * 3
    for number in (3, 2, 1):
        cluster.bench(number).disk_wait_ms = 0
        pass_seconds(cluster, 3)
    assert cluster.partition_on(1).leader_epoch == epoch
    assert cluster.shared.controller_id == 1
    assert not kinds_in(status_of(cluster))


@pytest.mark.parametrize(("replicas", "spare"), [(1, 0), (1, 2), (2, 1)])
def test_a_partition_that_needs_the_slow_disk_keeps_its_leader(replicas, spare):
    cluster = Replicated(replicas, spare=spare)
    cluster.bench(1).disk_wait_ms = 5_000
    pass_seconds(cluster, 15)
    assert "disk_stalled" in kinds_in(status_of(cluster.bench(1)))
    assert cluster.leader == 1
    assert cluster.produce(b"one") == [0]


def test_a_withdrawn_broker_returns_when_it_is_needed():
    cluster = Replicated()
    cluster.bench(1).disk_wait_ms = 5_000
    pass_seconds(cluster, 15)
    cluster.kill(2)
    cluster.kill(3)
    cluster.until(lambda: cluster.shared.controller_id == 1)


def test_requests_that_wait_for_a_hung_worker_are_sent_elsewhere(monkeypatch):
    cluster = Replicated()
    bench = cluster.bench(1)
    bench.disk_wait_ms = 60_000
    monkeypatch.setattr(bench, "run", lambda *_: None)
    large = encode_batch([b"x"] * 50_000, timestamps=1, compression="gzip")
    replies = [bench.send_produce(large, timeout_ms=60_000) for _ in range(3)]
    cluster.until(lambda: any(reply.done for reply in replies))
    assert all(isinstance(reply.error, LeaderNotAvailable) for reply in replies)
    assert cluster.leader != 1


def test_a_hung_broker_can_be_decommissioned():
    cluster = four_brokers()
    cluster.bench(1).disk_wait_ms = 60_000
    cluster.bench(1).hold_flushes = True
    pass_seconds(cluster, 15)
    plan_id = plan(cluster, "decommission", 1)
    apply(cluster, plan_id)
    cluster.until(lambda: is_done(cluster, plan_id))
    assert sorted(current_assignment(cluster).replicas) == [2, 3, 4]


def test_a_hung_broker_is_healed_like_a_dead_one():
    cluster = Replicated(
        spare=1, auto_balance="heal", zookeeper="127.0.0.1:2181", heal_after_ms=2_000
    )
    cluster.bench(1).disk_wait_ms = 60_000
    cluster.bench(1).hold_flushes = True
    cluster.until(lambda: sorted(current_assignment(cluster).replicas) == [2, 3, 4], 40_000)


def test_a_deletion_does_not_wait_for_a_broker_that_is_too_full_to_learn_of_it():
    cluster = Replicated()
    cluster.bench(3).core.partitions.space.reserve_bytes = 1 << 60
    cluster.registries[3].can_save = lambda: False
    pass_seconds(cluster, 3)
    cluster.registries[1].mark_deleting("t", b"")
    cluster.until(lambda: "t" not in cluster.shared.state.topics)
    assert cluster.bench(3).disk.directory().exists("t-0")
    cluster.registries[3].can_save = lambda: True
    cluster.until(lambda: not cluster.shared.state.deleted)
    assert not cluster.bench(3).disk.directory().exists("t-0")


HANGING_BROKER = """
import os, runpy, sys, time
flag = sys.argv.pop(1)

def waiting(call):
    def wait_and_call(*arguments):
        while os.path.exists(flag):
            time.sleep(0.05)
        return call(*arguments)
    return wait_and_call

for name in ("fsync", "fdatasync", "pwrite"):
    setattr(os, name, waiting(getattr(os, name)))
runpy.run_module("ringlog", run_name="__main__")
"""


@pytest.mark.cluster
def test_clients_of_a_controller_whose_disk_hangs_go_on(tmp_path, zookeeper):
    flags = {number: tmp_path / f"hung-{number}" for number in (1, 2, 3)}
    programs = {n: [sys.executable, "-c", HANGING_BROKER, str(flag)] for n, flag in flags.items()}
    settings = {"RINGLOG_DISK_TIMEOUT_MS": "3000", "RINGLOG_DISK_RESERVE_BYTES": "0"}
    with LocalCluster(tmp_path, zookeeper.hosts, programs=programs, settings=settings) as cluster:
        with Admin(cluster.brokers[0].address) as admin:
            admin.create_topic("old", 3, 3)
            hung = admin.cluster_status().controller
        address = cluster.brokers[hung - 1].address
        with Admin(address) as admin, BatchProducer(address, compression="gzip") as producer:
            flags[hung].touch()
            admin.create_topic("new", 3, 3)  # the controller hangs while it saves this change
            for topic in ("old", "new"):
                sends = [producer.send(topic, bytes(500_000), partition=n) for n in range(3)]
                assert [one.result(WAIT_TIMEOUT_S).offset for one in sends] == [0, 0, 0]
            admin.delete_topic("old")
            until(lambda: "disk_stalled" in kinds_in(admin.cluster_status()))
            flags[hung].unlink()
            until(lambda: admin.cluster_status().is_healthy)
            until(lambda: not (tmp_path / f"broker-{hung}" / "old-0").exists())
    assert "has hung or been very slow" in (tmp_path / f"broker-{hung}.log").read_text()
