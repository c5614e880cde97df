"""Share consumers whose partitions are led by other brokers than their coordinator."""

import secrets
import time
from contextlib import ExitStack, closing

import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from ringlog.client import Admin
from ringlog.testing import LocalCluster
from tests.features.kafka import share
from tests.features.kafka.share import ShareMember
from tests.features.kafka.wire import Wire
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(180)]

SESSION_REQUESTS = 16


class Group:
    """A group and a topic of one name. Each broker has the only replica of one partition."""

    def __init__(self, cluster, admin, stack):
        self.cluster = cluster
        self.admin = admin
        self.name = secrets.token_hex(4)
        self._stack = stack
        kafka = AdminClient({"bootstrap.servers": cluster.kafka_address, "log_level": 0})
        topic = NewTopic(self.name, 3, replica_assignment=[[1], [2], [3]])
        kafka.create_topics([topic])[self.name].result(WAIT_TIMEOUT_S)
        share.configure(self.wire(1), self.name)
        coordinator = admin.describe_group(self.name).coordinator
        self.coordinator = self.wire(coordinator)
        self.remote = [n for n in range(3) if cluster.leader(self.name, n) != coordinator]

    def wire(self, broker_id):
        address = self.cluster.kafka_address.split(",")[broker_id - 1]
        return self._stack.enter_context(closing(Wire(address)))

    def leader(self, partition):
        return self.wire(self.cluster.leader(self.name, partition))

    def fill(self, partition, count):
        share.fill(self.leader(partition), count, self.name, partition)

    def join(self, *partitions):
        """Return the sessions of a new member."""
        member = ShareMember(self.coordinator, self.name, self.name)

        def has_offsets():
            member.heartbeat()
            return all(share.start_offset(self.coordinator, self.name, n) == 0 for n in partitions)

        until(has_offsets)
        return [member.at(self.leader(number), number) for number in partitions]


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(
        max_session_requests=SESSION_REQUESTS, leader_balance_interval_ms=600_000
    ) as up:
        yield up


@pytest.fixture
def group(cluster):
    with Admin(cluster.address) as admin, ExitStack() as stack:
        yield Group(cluster, admin, stack)


def test_waiting_fetches_do_not_hold_up_acks(group):
    partition = group.remote[0]
    group.fill(partition, 1)
    busy, *idle = (group.join(partition)[0] for _ in range(SESSION_REQUESTS + 2))
    busy.take(1)
    for member in idle:
        member.start_fetch(max_records=1, wait_ms=5_000)
    time.sleep(0.3)
    assert not busy.ack(0)
    group.fill(partition, len(idle))
    assert all(member.finish_fetch() for member in idle)  # so none had to end before the ack


def test_a_renewal_and_a_close_reach_the_coordinator(group):
    partition = group.remote[0]
    group.fill(partition, 2)
    (member,) = group.join(partition)
    member.take(2)
    assert not member.ack(0, kind=share.RENEW) | member.ack(1)
    assert member.response.acquisition_lock_timeout_ms == 60_000
    assert share.lag(group.coordinator, group.name, partition) == 1
    member.close_session()
    assert group.join(partition)[0].take(1) == [(0, 2)]


def test_a_long_fetch_leaves_no_request_behind_that_locks_records(group):
    partition = group.remote[0]
    (member,) = group.join(partition)
    member.start_fetch(wait_ms=5_000)
    assert member.finish_fetch() == []
    group.fill(partition, 1)
    (other,) = group.join(partition)
    assert until(other.fetch, timeout_s=20) == [(0, 1)]


def test_a_member_that_prefetches_from_another_leader_gets_the_suspects(group):
    failing, busy = group.join(*group.remote)
    group.fill(failing.partition, 1)
    group.fill(busy.partition, 100)
    assert until(lambda: busy.fetch(max_records=1)) == [(0, 1)]
    time.sleep(0.5)  # the lock gets its deadline, which the new setting leaves alone
    group.admin.alter_group(group.name, max_attempts=2, ack_timeout_ms=500)
    failing.take(1)
    until(lambda: any(one.suspects for one in group.admin.describe_group(group.name).partitions))
    assert busy.fetch() == failing.fetch() == []
    assert not busy.ack(0)
    assert failing.take(1) == [(0, 2)]


def test_locks_and_dead_letters_follow_a_new_replication_factor(group):
    admin = group.admin
    partition = group.remote[0]
    group.fill(partition, 3)
    (member,) = group.join(partition)
    member.take(3)
    assert not member.ack(0, kind=share.REJECT) | member.ack(1, kind=share.RELEASE)
    until(lambda: share.start_offset(group.coordinator, group.name, partition) == 1)
    admin.apply_plan(admin.make_replication_plan(group.name, 3).plan_id)
    until(lambda: admin.list_plans()[0].state == "done")
    admin.transfer_leader(
        group.name, partition, group.cluster.leader(group.name, partition) % 3 + 1
    )
    member = member.at(group.leader(partition), partition)
    assert member.take(1) == [(1, 2)]
    assert not member.ack(1) | member.ack(2, kind=share.REJECT)
    until(lambda: share.start_offset(group.coordinator, group.name, partition) == 3)
    assert [one.offset for one in admin.list_dead_letters(group.name, group.name)] == [0, 2]
    dead_letters = admin.describe_topic(f"{group.name}.{group.name}.dlq")
    assert {len(one.replicas) for one in dead_letters.partitions} == {3}


def test_a_member_waits_at_several_leaders_at_once(group):
    sessions = group.join(0, 1, 2)
    for session in sessions:
        session.start_fetch(wait_ms=5_000)
    time.sleep(0.3)
    for session in sessions:
        group.fill(session.partition, 1)
    assert [session.finish_fetch() for session in sessions] == [[(0, 1)]] * 3


def test_closing_the_session_at_a_former_leader_keeps_the_locks(group):
    admin = group.admin
    admin.apply_plan(admin.make_replication_plan(group.name, 3).plan_id)
    until(lambda: admin.list_plans()[0].state == "done")
    (former,) = group.join(0)
    assert former.fetch() == []
    admin.transfer_leader(group.name, 0, group.cluster.leader(group.name, 0) % 3 + 1)
    group.fill(0, 2)
    current = former.at(group.leader(0))
    current.take(2)
    former.close_session()
    assert not current.ack(0, 1)


@pytest.mark.parametrize("is_remote", [True, False])
@pytest.mark.parametrize("has_queued_request", [True, False])
def test_fetch_of_a_closed_connection_uses_no_delivery(group, is_remote, has_queued_request):
    partition = next(n for n in range(3) if (n in group.remote) == is_remote)
    (gone,) = group.join(partition)
    (alive,) = group.join(partition)
    gone.start_fetch(wait_ms=5_000)
    if has_queued_request:  # the broker then stops reading the connection
        gone.start_fetch()
    assert not alive.fetch()
    gone.wire.close()
    group.fill(partition, 2)
    assert alive.take(2) == [(0, 1), (1, 1)]
