"""Starting and dropping coordinators as the leadership of `__groups` partitions changes."""

import random
from collections.abc import Mapping

import pytest

from ringlog.broker.groups import loader
from ringlog.broker.groups.log import DEFAULT_LIMITS, Limits
from ringlog.broker.groups.shards import CoordinatorShards
from ringlog.broker.replicas.partition import Partition
from ringlog.client.errors import (
    BrokerStopping,
    CoordinatorNotReady,
    DiskFull,
    InvalidGroup,
    InvalidRequest,
    LeaderNotAvailable,
    NotLeader,
    PartitionDamaged,
    UnknownPartition,
    UnknownTopic,
)
from ringlog.client.protocol import group_admin as ga
from ringlog.client.protocol import groups as g
from ringlog.client.protocol.groups import GROUPS_TOPIC, coordinator_partition
from ringlog.client.protocol.messages import ApiKey
from ringlog.storage.errors import AccessRefused
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.segments.segment import segment_name
from ringlog.storage.types import Offset
from tests.unit.broker.cluster_bench import ClusterBench
from tests.unit.broker.core_bench import NOW_MS, Bench, FakeReply
from tests.unit.broker.groups.fake_coordinator import (
    PREPARE,
    FakeCoordinator,
    FakeGroupState,
    install_fake_coordinators,
    joined,
    names,
    prepared,
    send_heartbeat,
)

GROUP = "g"
NUMBER = coordinator_partition(GROUP)


def ask(bench: Bench, group_id: str = GROUP, member_id: str = "m") -> g.GroupHeartbeatResponse:
    reply = send_heartbeat(bench, group_id, member_id)
    bench.settle()
    return reply.result(g.GroupHeartbeatResponse)


def members(host: CoordinatorShards[FakeGroupState], group_id: str = GROUP) -> list[str]:
    clerk = host.coordinators()[coordinator_partition(group_id)]
    assert isinstance(clerk, FakeCoordinator)
    return names(clerk.state.groups.get(group_id, []))


def test_no_coordinator_exists_before_the_groups_topic() -> None:
    bench = Bench()
    install_fake_coordinators(bench)
    with pytest.raises(UnknownTopic):
        ask(bench)


def test_each_partition_gets_a_coordinator_for_its_groups() -> None:
    bench = Bench()
    host = install_fake_coordinators(bench)
    prepared(bench)
    assert sorted(host.coordinators()) == list(range(g.GROUP_PARTITIONS))
    for number in range(40):
        ask(bench, f"group-{number}")
        assert members(host, f"group-{number}") == ["m"]


def test_restart_replays_the_log() -> None:
    bench = Bench()
    install_fake_coordinators(bench)
    prepared(bench)
    for name in "abc":
        ask(bench, member_id=name)
    bench.stop()
    bench = Bench(bench.disk, start=False, life=2)
    host = install_fake_coordinators(bench)
    bench.start()
    assert members(host) == ["a", "b", "c"]


def test_unreadable_partition_reports_its_error_and_others_keep_working() -> None:
    bench = prepared(Bench())
    bench.partition(GROUPS_TOPIC, NUMBER).produce(encode_batch([b"\x09"], keys=[b"g"]), NOW_MS)
    bench.stop()
    bench = Bench(bench.disk, start=False, life=2)
    host = install_fake_coordinators(bench)
    bench.start()
    with pytest.raises(PartitionDamaged, match="format 9"):
        ask(bench)
    assert len(host.coordinators()) == g.GROUP_PARTITIONS - 1


@pytest.mark.parametrize("group_id", ["", "a/b", ".", "x" * 250])
def test_invalid_group_ids_are_rejected(group_id: str) -> None:
    bench = Bench()
    install_fake_coordinators(bench)
    with pytest.raises(InvalidGroup):
        ask(prepared(bench), group_id)


def test_payload_frames_are_rejected() -> None:
    bench = Bench()
    install_fake_coordinators(bench)
    body = g.GroupHeartbeatRequest(GROUP, "m", 0, "c", 0)
    with pytest.raises(InvalidRequest):
        bench.request(ApiKey.GROUP_HEARTBEAT, body, g.GroupHeartbeatResponse, [b"x"])


def listed(bench: Bench, partition: int) -> list[str]:
    body = ga.ListGroupsRequest(partition)
    answer = bench.request(ApiKey.LIST_GROUPS, body, ga.ListGroupsResponse)
    return [row.group_id for row in answer.groups]


def test_groups_are_listed_by_partition() -> None:
    bench = Bench()
    install_fake_coordinators(bench)
    ask(prepared(bench))
    assert listed(bench, NUMBER) == [GROUP]
    assert listed(bench, (NUMBER + 1) % 16) == []
    with pytest.raises(UnknownPartition):
        listed(bench, 16)


def test_topic_changes_are_forwarded_to_coordinators() -> None:
    bench = Bench()
    host = install_fake_coordinators(bench)
    host.on_topics_changed()
    prepared(bench)
    host.on_topics_changed()
    assert {clerk.changes for clerk in fake_coordinators(host).values()} == {1}


def fake_coordinators(host: CoordinatorShards[FakeGroupState]) -> Mapping[int, FakeCoordinator]:
    found = host.coordinators()
    assert all(isinstance(clerk, FakeCoordinator) for clerk in found.values())
    return found  # type: ignore[return-value]  # asserted above


def test_stop_fails_waiting_and_later_requests() -> None:
    bench = Bench()
    host = install_fake_coordinators(bench)
    pending = send_heartbeat(prepared(bench), GROUP, "m", wait_ms=1000)
    clerk = fake_coordinators(host)[NUMBER]
    bench.settle()
    assert not pending.done
    host.stop(BrokerStopping("the end"))
    for reply in (pending, send_heartbeat(bench, GROUP, "n")):
        with pytest.raises(BrokerStopping):
            reply.result(g.GroupHeartbeatResponse)
    host.stop(BrokerStopping("again"))
    assert host.coordinators() == {}
    # The dropped coordinator cannot append either, even if it has unfinished work.
    with pytest.raises(NotLeader):
        clerk.log.append(GROUP, [joined("late")])


def test_new_term_gets_a_new_coordinator(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = Bench()
    host = install_fake_coordinators(bench)
    ask(prepared(bench))
    before = fake_coordinators(host)[NUMBER]
    partition = bench.partition(GROUPS_TOPIC, NUMBER)
    bench.core.partitions.on_term(partition)
    assert fake_coordinators(host)[NUMBER] is before
    term = partition.leader_epoch + 1
    monkeypatch.setattr(Partition, "leader_epoch", property(lambda _self: term))
    bench.core.partitions.on_term(partition)
    assert len(before.dropped) == 1
    bench.settle()
    assert fake_coordinators(host)[NUMBER] is not before
    assert members(host) == ["m"]


def test_closed_partition_loses_its_coordinator() -> None:
    bench = Bench()
    host = install_fake_coordinators(bench)
    pending = send_heartbeat(prepared(bench), GROUP, "m", wait_ms=1000)
    clerk = fake_coordinators(host)[NUMBER]
    partition = bench.partition(GROUPS_TOPIC, NUMBER)
    bench.core.partitions.damage(partition, PartitionDamaged("planted"))
    assert isinstance(pending.error, PartitionDamaged)
    assert len(clerk.dropped) == 1
    assert NUMBER not in host.coordinators()
    with pytest.raises(PartitionDamaged):
        ask(bench)


# -- a cluster -----------------------------------------------------------------------------


class FakeCoordinatorCluster(ClusterBench):
    """Three brokers with fake coordinators and the `__groups` topic."""

    def __init__(self, rng: random.Random | None = None, limits: Limits = DEFAULT_LIMITS) -> None:
        self._limits = limits
        self.hosts: dict[int, CoordinatorShards[FakeGroupState]] = {}
        super().__init__(3, rng=rng, leader_balance_interval_ms=600_000)
        reply = self.controller.send(ApiKey.PREPARE_GROUP, PREPARE)
        self.until(reply)
        reply.result(g.PrepareGroupResponse)
        self.advance(1000)

    def start(self, number: int) -> None:
        super().start(number)
        self.hosts[number] = install_fake_coordinators(self.brokers[number], self._limits)

    def until(self, reply: FakeReply) -> None:
        for _ in range(300):
            if reply.done:
                return
            self.advance(100)
        raise AssertionError("no answer")

    def leader(self) -> int:
        (leader,) = [n for n, b in self.brokers.items() if NUMBER in self.hosts[n].coordinators()]
        return leader

    def knock(self, member_id: str, at: int, wait_ms: int = 0) -> FakeReply:
        return send_heartbeat(self.brokers[at], GROUP, member_id, wait_ms)

    def ask(self, member_id: str, at: int) -> g.GroupHeartbeatResponse:
        reply = self.knock(member_id, at)
        self.until(reply)
        return reply.result(g.GroupHeartbeatResponse)


def test_each_partition_has_one_coordinator_and_other_brokers_redirect() -> None:
    cluster = FakeCoordinatorCluster()
    seats = [number for host in cluster.hosts.values() for number in host.coordinators()]
    assert sorted(seats) == list(range(g.GROUP_PARTITIONS))
    leader = cluster.leader()
    cluster.ask("a", leader)
    for other in set(cluster.brokers) - {leader}:
        with pytest.raises(NotLeader) as refusal:
            cluster.ask("b", other)
        assert refusal.value.broker_id == leader
        assert refusal.value.endpoint == f"b{leader}:5555"


def test_new_leader_has_every_acknowledged_command_after_a_kill() -> None:
    cluster = FakeCoordinatorCluster()
    for name in "abc":
        cluster.ask(name, cluster.leader())
    first = cluster.leader()
    cluster.kill(first)
    cluster.advance(5000)
    second = cluster.leader()
    assert second != first
    assert members(cluster.hosts[second]) == ["a", "b", "c"]
    cluster.ask("d", second)
    cluster.start(first)
    cluster.advance(3000)
    cluster.kill(second)
    cluster.advance(5000)
    assert members(cluster.hosts[cluster.leader()]) == ["a", "b", "c", "d"]


def test_coordinator_rejects_changes_when_followers_are_nearly_out_of_space(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = FakeCoordinatorCluster()
    leader = cluster.leader()
    followers = set(cluster.brokers) - {leader}

    def leave_free(free_bytes: int) -> None:
        for number in followers:
            bench = cluster.brokers[number]
            bench.core.partitions.space.reserve_bytes = 1 << 30
            monkeypatch.setattr(bench.disk, "free_bytes", lambda: free_bytes)
        cluster.advance(2_500)

    leave_free(20 << 20)
    cluster.ask("in the reserve", leader)
    leave_free(10 << 20)
    with pytest.raises(
        DiskFull, match="lacks a majority with free space: no disk space on brokers"
    ):
        cluster.ask("refused", leader)
    leave_free(20 << 20)
    cluster.ask("again", leader)
    assert members(cluster.hosts[leader]) == ["in the reserve", "again"]


def test_requests_are_not_served_until_the_replay_finishes() -> None:
    cluster = FakeCoordinatorCluster()
    for name in "abc":
        cluster.ask(name, cluster.leader())
    cluster.kill(cluster.leader())
    refused = 0
    for _ in range(100_000):
        for number in cluster.brokers:
            reply = cluster.knock("early", number, wait_ms=1000)
            if reply.error is None:
                assert members(cluster.hosts[number]) == ["a", "b", "c"]
                assert refused
                return
            refused += isinstance(reply.error, CoordinatorNotReady)
            if not cluster.step():
                for one in cluster.brokers.values():
                    one.advance(10)
    raise AssertionError("nobody leads")


def test_isolated_leader_is_dropped_and_its_uncommitted_state_discarded() -> None:
    cluster = FakeCoordinatorCluster()
    first = cluster.leader()
    cluster.ask("a", first)
    clerk = fake_coordinators(cluster.hosts[first])[NUMBER]
    pending = cluster.knock("p", first, wait_ms=1000)
    for other in set(cluster.brokers) - {first}:
        cluster.cut_link(first, other)
    lost = cluster.knock("lost", first)  # appended and applied, but never committed
    cluster.advance(6000)
    assert names(clerk.state.groups[GROUP]) == ["a", "lost"]
    assert len(clerk.dropped) == 1
    assert isinstance(pending.error, NotLeader | LeaderNotAvailable)
    assert lost.error is not None
    assert lost.error.retriable
    second = cluster.leader()
    assert second != first
    cluster.ask("b", second)
    for other in set(cluster.brokers) - {first}:
        cluster.restore_link(first, other)
    cluster.advance(3000)
    # When it leads again in a later term, its state comes from the log, not from memory.
    cluster.kill(second)
    cluster.advance(5000)
    assert members(cluster.hosts[cluster.leader()]) == ["a", "b"]


def test_leadership_transfer_moves_the_coordinator_and_fails_waiting_requests() -> None:
    cluster = FakeCoordinatorCluster()
    first = cluster.leader()
    cluster.ask("a", first)
    pending = cluster.knock("p", first, wait_ms=1000)
    other = next(number for number in cluster.brokers if number != first)
    partition = cluster.brokers[first].partition(GROUPS_TOPIC, NUMBER)
    partition.transfer(cluster.directory_id(other))
    cluster.advance(2000)
    assert cluster.leader() == other
    assert isinstance(pending.error, NotLeader | LeaderNotAvailable)
    assert members(cluster.hosts[other]) == ["a"]


def test_replay_waits_for_damage_to_be_repaired_from_a_replica() -> None:
    cluster = FakeCoordinatorCluster()
    first = cluster.leader()
    for name in "abc":
        cluster.ask(name, first)
    cluster.advance(2000)
    other = next(number for number in cluster.brokers if number != first)
    bench = cluster.brokers[other]
    bench.disk.damage(f"{GROUPS_TOPIC}-{NUMBER}/{segment_name(Offset(0))}", 70, b"damage")
    partition = cluster.brokers[first].partition(GROUPS_TOPIC, NUMBER)
    partition.transfer(cluster.directory_id(other))
    cluster.advance(5000)
    assert bench.core.metrics.mended_segments == 1
    assert cluster.leader() == other
    assert members(cluster.hosts[other]) == ["a", "b", "c"]


@pytest.mark.parametrize("seed", range(6))
def test_no_acknowledged_command_is_lost_under_kills(seed: int) -> None:
    """Take a snapshot every four commands while killing brokers at arbitrary moments."""
    rng = random.Random(seed)
    cluster = FakeCoordinatorCluster(random.Random(seed + 100), Limits(1, 4))
    open_replies: list[tuple[str, FakeReply]] = []
    dead: int | None = None
    for round_ in range(60):
        leads = [n for n in cluster.brokers if NUMBER in cluster.hosts[n].coordinators()]
        for at in leads:
            name = f"{round_}-{at}"
            open_replies.append((name, cluster.knock(name, at)))
        for _ in range(rng.randrange(30)):
            cluster.step()
        if rng.random() < 0.1 and dead is None:
            dead = rng.choice(list(cluster.brokers))
            cluster.kill(dead)
        elif rng.random() < 0.2 and dead is not None:
            cluster.start(dead)
            dead = None
        if rng.random() < 0.5:
            cluster.advance(rng.choice([10, 300, 2000]))
    cluster.advance(8000)
    acknowledged = [name for name, reply in open_replies if reply.body is not None]
    found = members(cluster.hosts[cluster.leader()])
    partition = cluster.brokers[cluster.leader()].partition(GROUPS_TOPIC, NUMBER)
    assert partition.log.log_start > 0
    assert len(acknowledged) > 5
    assert not set(acknowledged) - set(found)
    assert len(found) == len(set(found))


def test_failed_replay_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_what: object) -> None:
        tries.append(None)
        raise AccessRefused("too many open files")

    tries: list[None] = []
    cluster = FakeCoordinatorCluster()
    first = cluster.leader()
    cluster.ask("a", first)
    other = next(number for number in cluster.brokers if number != first)
    monkeypatch.setattr(loader, "_read_slice", refuse)
    cluster.brokers[first].partition(GROUPS_TOPIC, NUMBER).transfer(cluster.directory_id(other))
    cluster.advance(500)
    assert NUMBER not in cluster.hosts[other].coordinators()
    cluster.advance(2_000)
    assert len(tries) == 2, "the backoff doubles"
    monkeypatch.undo()
    cluster.advance(1_500)
    assert members(cluster.hosts[other]) == ["a"]


def test_partitions_of_other_topics_are_ignored() -> None:
    bench = Bench()
    host = install_fake_coordinators(bench)
    prepared(bench)
    before = dict(host.coordinators())
    bench.create("t")
    bench.delete("t")
    assert host.coordinators() == before
