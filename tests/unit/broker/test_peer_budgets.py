"""All partitions share one budget for each peer, in which none starves."""

import pytest

from ringlog.broker.replicas import manager
from ringlog.registry.model import Assignment, TopicInfo, TopicState
from ringlog.replication.peer_budget import ALL_PEERS_BYTES, PeerBudgets
from tests.unit.broker.core_bench import sized
from tests.unit.broker.replicated import Replicated

PARTITIONS = 12
WIDE = b"w" * 16


class Wide(Replicated):
    """Broker 1 leads `t` and the partitions of `wide`."""

    def __init__(self, budget_bytes=8_000, **settings):
        super().__init__(**settings)
        row = Assignment((1, 2, 3), directories=tuple(map(self.directory_id, (1, 2, 3))))
        topic = TopicInfo("wide", WIDE, TopicState.CREATING, {}, (row,) * PARTITIONS, 1)
        self.registries[self.shared.controller_id].create_topic(topic)
        self.settle()
        self.advance(1_000)
        self.budgets = self.bench(1).core.raft_links.budgets
        self.budgets.max_peer_bytes = budget_bytes
        self.budgets.divide_among(2)

    def fill(self, size_bytes=2_000):
        for number in range(PARTITIONS):
            reply = self.bench(1).send_produce(sized(size_bytes), topic="wide", partition=number)
            self.until(lambda reply=reply: reply.done)
            assert reply.body.results[0].error is None

    def replicas(self, broker):
        slots = self.bench(broker).core.partitions.topics["wide"].slots
        return [slot.partition for slot in slots.values()]

    def received(self):
        """Return the number of partitions in which broker 3 has a record, stored or not."""
        return sum(one.log.end.offset for one in self.replicas(3))

    def return_to_backlog(self, size_bytes=2_000):
        self.cut_link(1, 3)
        self.settle()
        self.fill(size_bytes)
        self.bench(3).hold_flushes = True
        self.restore_link(1, 3)
        self.advance(3_000)

    def catch_up(self):
        self.bench(3).hold_flushes = False
        self.until(lambda: self.received() == PARTITIONS and not self.budgets.used_bytes)


def test_a_follower_with_a_hung_disk_gets_one_budget_and_later_the_rest():
    cluster = Wide()
    cluster.bench(3).hold_flushes = True
    cluster.fill()
    cluster.advance(8_000)
    assert cluster.received() == 3  # two in the live share, and one in the backlog's
    cluster.catch_up()


def test_live_writes_pass_a_backlog():
    cluster = Wide()
    cluster.return_to_backlog()
    cluster.produce(b"live")
    assert (cluster.received(), cluster.partition_on(3).log.end.offset) == (1, 1)
    cluster.catch_up()


def test_batches_larger_than_their_reads_exceed_the_budget_by_at_most_one():
    cluster = Wide(16 << 20)
    cluster.return_to_backlog(3 << 20)
    assert cluster.received() == 2
    cluster.catch_up()


def test_replicas_that_never_answer_give_their_budget_back():
    cluster = Wide()
    for replica in cluster.replicas(3):
        replica.group.leave()
    cluster.fill()
    cluster.produce(b"live")
    cluster.until(lambda: cluster.partition_on(3).high_watermark == 1)


@pytest.mark.parametrize("end", ["leave", "step_down"])
def test_a_leader_that_ends_gives_its_budget_back(end):
    cluster = Wide()
    cluster.return_to_backlog()
    assert cluster.budgets.used_bytes
    for replica in cluster.replicas(1):
        getattr(replica.group, end)()
    cluster.settle()
    assert cluster.budgets.used_bytes == 0


def test_a_follower_limits_its_memory_itself_if_the_leader_does_not(monkeypatch):
    monkeypatch.setattr(manager, "ALL_PEERS_BYTES", 0)
    cluster = Wide(64 << 20, max_unflushed_bytes=1 << 20, max_message_bytes=1 << 20)
    cluster.return_to_backlog(300_000)
    assert cluster.received() == 4
    cluster.catch_up()


def test_waiting_partitions_get_one_append_each_in_turn():
    deferred, sent = [], []
    share = PeerBudgets(deferred.append, 4).of("peer").live

    def send(name):
        while share.admits(name, lambda: send(name)):
            share.used_bytes += 1
            sent.append(name)

    for name in "abc":
        send(name)
    for _ in range(3):
        share.release(2)
        send("a")  # its own ack does not let it jump the queue
        deferred.pop()()
    assert "".join(sent) == "aa" + "abcabc"


def test_more_peers_do_not_raise_the_total():
    budgets = PeerBudgets(print)
    budget = budgets.of("peer")
    budgets.divide_among(16)
    assert 16 * sum(share.limit_bytes for share in budget.shares) == ALL_PEERS_BYTES


def test_a_link_that_keeps_breaking_leaks_no_budget():
    cluster = Wide()
    cluster.return_to_backlog()
    for _ in range(3):
        assert cluster.budgets.used_bytes
        cluster.cut_link(1, 3)
        cluster.settle()
        assert cluster.budgets.used_bytes == 0
        cluster.restore_link(1, 3)
        cluster.advance(500)
    cluster.catch_up()


def test_appends_that_are_dropped_unnoticed_leak_no_budget():
    cluster = Wide()
    links = cluster.bench(1).core.raft_links
    links.on_bulk_down(3)  # the leaders are told only about the control link
    cluster.fill()
    assert cluster.budgets.used_bytes
    links.on_bulk_up(3)
    cluster.catch_up()


def test_a_follower_that_is_removed_gives_its_budget_back():
    cluster = Wide()
    cluster.return_to_backlog()
    assert cluster.budgets.used_bytes
    for replica in cluster.replicas(1):
        replica.group.change(lambda members: members.without(cluster.directory_id(3)))
    assert not any(one.used_bytes for one in cluster.budgets.of(cluster.directory_id(3)).shares)
