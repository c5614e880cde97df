"""Requests whose commit is blocked by full disks fail with an error that names the disks."""

import pytest

from ringlog.broker.groups.log import SPACE_CHECK_MS, GroupLog
from ringlog.client.errors import (
    BrokerError,
    Busy,
    CoordinatorNotReady,
    DiskFull,
    RequestTimedOut,
    UnknownGroup,
)
from ringlog.client.network.requests import MIN_ATTEMPT_MS
from ringlog.client.protocol import cluster as c
from ringlog.client.protocol import group_admin as ga
from ringlog.client.protocol import groups as g
from ringlog.client.protocol import messages as m
from tests.unit.broker.cluster_bench import ClusterBench
from tests.unit.broker.core_bench import Bench, FakeReply
from tests.unit.broker.groups.fake_coordinator import PREPARE
from tests.unit.broker.groups.group_broker import (
    GROUP,
    LoopbackClient,
    ScriptedMember,
    fill,
    group_broker,
    restart_after_crash,
)

NUMBER = g.coordinator_partition(GROUP)
RESERVE_BYTES = 1 << 30


def leave_free(bench: Bench, free_bytes: int) -> None:
    """Set a broker's free space. Other brokers learn of it at its next measurement."""
    space = bench.core.partitions.space
    space.reserve_bytes = RESERVE_BYTES
    bench.disk.free_bytes = lambda: free_bytes  # type: ignore[method-assign]  # test double
    space.measured(free_bytes, space.begin_measurement(0))


def group_logs(bench: Bench) -> dict[int, GroupLog]:
    return {number: entry.log for number, entry in bench.core._groups._shards._shards.items()}


class ThreeBrokers(ClusterBench):
    """Three brokers and a group that has had a member."""

    def __init__(self) -> None:
        super().__init__(3, leader_balance_interval_ms=600_000)
        self.controller.send(m.ApiKey.PREPARE_GROUP, PREPARE)
        self.advance(2_000)
        (self.leader,) = (n for n, bench in self.brokers.items() if NUMBER in group_logs(bench))
        self.followers = sorted(set(self.brokers) - {self.leader})
        self.bench = self.brokers[self.leader]
        user = ScriptedMember(self.bench)
        self.answered(user.send_heartbeat(0, epoch=g.JOINING, topics=["t"]))
        self.answered(user.send_heartbeat(0, epoch=g.LEAVING))

    def leave_followers(self, free_bytes: int) -> None:
        for number in self.followers:
            leave_free(self.brokers[number], free_bytes)

    def answered(self, reply: FakeReply, within_ms: int = MIN_ATTEMPT_MS - 1) -> BrokerError | None:
        self.advance(within_ms)
        assert reply.done
        return reply.error

    def delete(self) -> FakeReply:
        return self.bench.send(m.ApiKey.DELETE_GROUP, ga.DeleteGroupRequest(GROUP))

    def troubles(self) -> list[str]:
        body = c.DescribeClusterRequest()
        status = self.bench.request(m.ApiKey.DESCRIBE_CLUSTER, body, c.DescribeClusterResponse)
        return [row.trouble for row in status.troubles if row.partition == NUMBER]


def test_blocked_commit_has_an_unknown_outcome_and_stays_invisible_until_it_commits() -> None:
    cluster = ThreeBrokers()
    partition = cluster.bench.partition(g.GROUPS_TOPIC, NUMBER)
    cluster.leave_followers(0)
    errors = [cluster.answered(cluster.delete(), 2_000)]
    waits, acted = partition.commit_waits, list[BrokerError | None]()
    log = group_logs(cluster.bench)[NUMBER]
    replies = [
        cluster.delete(),
        cluster.bench.send(m.ApiKey.DESCRIBE_GROUP, ga.DescribeGroupRequest(GROUP)),
        cluster.bench.send(m.ApiKey.LIST_GROUPS, ga.ListGroupsRequest(NUMBER)),
    ]
    errors += map(cluster.answered, replies)
    for error in errors:
        assert isinstance(error, RequestTimedOut)
        assert "no disk space on brokers {}, {}".format(*cluster.followers) in error.cause
    assert partition.commit_waits == waits, "retries must not pile up waits"
    log.when_committed(log.end, acted.append)
    cluster.advance(2 * SPACE_CHECK_MS)
    assert acted == [], "a dead letter would be sent with an uncommitted sequence"
    cluster.leave_followers(2 * RESERVE_BYTES)
    cluster.advance(2_000)
    assert acted == [None]
    assert isinstance(cluster.answered(cluster.delete()), UnknownGroup)


def test_new_coordinator_reports_that_it_is_waiting_for_disk_space() -> None:
    cluster = ThreeBrokers()
    heir, full = cluster.followers
    leave_free(cluster.brokers[full], 0)
    cluster.answered(cluster.delete())
    cluster.kill(cluster.leader)
    cluster.advance(5_000)
    cluster.bench = cluster.brokers[heir]
    error = cluster.answered(cluster.delete())
    assert isinstance(error, CoordinatorNotReady)
    assert f"no disk space on broker {full}" in error.cause


def test_full_disks_are_named_when_there_is_no_leader() -> None:
    cluster = ThreeBrokers()
    left, gone = cluster.followers
    cluster.bench = cluster.brokers[left]
    leave_free(cluster.bench, 0)
    cluster.kill(gone)
    cluster.kill(cluster.leader)
    cluster.advance(3_000)
    (failure,) = cluster.troubles()
    assert failure.startswith(f"partition __groups-{NUMBER} has no leader")
    assert failure.endswith(f"; no disk space on broker {left}")


def test_status_reports_blocked_groups_only_once_the_reserve_runs_low() -> None:
    cluster, refuses = (
        ThreeBrokers(),
        "rejects commits and joins of its groups: no disk space on",
    )
    cluster.leave_followers(10 << 20)
    cluster.advance(1_500)
    assert cluster.troubles() == ["{} brokers {}, {}".format(refuses, *cluster.followers)]
    cluster.leave_followers(20 << 20)
    cluster.advance(1_500)
    assert cluster.troubles() == []
    leave_free(cluster.bench, 10 << 20)
    cluster.advance(1_500)
    assert cluster.troubles() == [f"{refuses} broker {cluster.leader}"], "leadership does not move"


def test_write_failure_names_the_full_disk_despite_the_measured_space(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    bench, _, _ = group_broker()
    bench.hold_flushes = True
    reply = ScriptedMember(bench).send_heartbeat(0, epoch=g.JOINING, topics=["t"])
    bench.advance(3 * SPACE_CHECK_MS)
    assert not reply.done, "a slow disk is not a full one"
    monkeypatch.setattr(type(bench.partition(g.GROUPS_TOPIC, NUMBER)), "waits_for_space", True)
    bench.advance(SPACE_CHECK_MS)
    with pytest.raises(RequestTimedOut, match=r"disk has no space .* the outcome is unknown"):
        reply.result(g.GroupHeartbeatResponse)


def test_acks_after_a_restart_get_disk_full_within_one_request_timeout() -> None:
    """The ledger cannot log its leader's new epoch, so it has no usable end offset."""
    bench, _, topic_uuid = group_broker(1)
    fill(bench, 5)
    user = ScriptedMember(bench)
    user.join()
    user.begin()
    user.settle(topic_uuid, [0, 1])
    client = LoopbackClient()
    client.refuse = lambda _body: Busy("not before the disk is full")
    user.bench = restart_after_crash(bench, client)
    leave_free(user.bench, 1 << 20)
    client.refuse = lambda _body: None
    user.bench.advance(2_000)
    reply = user.send_settle(topic_uuid, [1, 2])
    user.bench.advance(MIN_ATTEMPT_MS - 1)
    assert isinstance(reply.error, DiskFull)
