"""Gossip about the brokers' free disk space."""

from collections.abc import Mapping

from ringlog.broker.peers.replica_states import ReplicaState, ReplicaStateTable
from ringlog.broker.replicas.disk_reports import DiskReports
from ringlog.broker.replicas.disk_space import RECOVERY_MEASUREMENTS, DiskSpace
from ringlog.client.errors import ErrorCode
from tests.unit.broker.cluster_bench import ClusterBench


class Table:
    """A fake of broker 1's gossip table that counts announcements."""

    def __init__(self) -> None:
        self.rows = ReplicaStateTable()
        self.announcements = 0

    def set_state(self, row: ReplicaState) -> None:
        self.announcements += self.rows.put(1, row)

    def states_of(self, topic_uuid: bytes) -> Mapping[int, Mapping[int, ReplicaState]]:
        return self.rows.states_of(topic_uuid)


def measured(space: DiskSpace, free_bytes: int, times: int = 1) -> None:
    for _ in range(times):
        space.measured(free_bytes, space.begin_measurement(0))


def test_a_full_disk_is_announced_again_only_when_its_shortage_changes() -> None:
    table, space = Table(), DiskSpace(80)
    reports = DiskReports(table, space, 1)
    measured(space, 80)
    assert (reports.publish(), reports.is_full(1), table.announcements) == (False, False, 1)
    for free_bytes, announcements in ((79, 2), (79, 2), (40, 3), (40, 3)):
        measured(space, free_bytes)
        assert (reports.publish(), reports.is_full(1)) == (True, True)
        assert (table.announcements, reports.lacking_bytes(1)) == (announcements, 160 - free_bytes)
    measured(space, 1000, RECOVERY_MEASUREMENTS)
    assert (reports.publish(), reports.is_full(1), table.announcements) == (False, False, 4)
    assert reports.full() == {}


def test_fluctuating_free_space_is_announced_once() -> None:
    table, space = Table(), DiskSpace(0)
    reports = DiskReports(table, space, 1)
    for free_mib in (1024, 1023, 1025, 1023, 1030, 1023):
        measured(space, free_mib << 20)
        reports.publish()
    assert table.announcements == 2
    measured(space, 4096 << 20)
    reports.publish()
    assert reports.available_bytes(1) == 4096 << 20


def test_free_space_is_announced_when_it_changes_by_an_eighth() -> None:
    table, space = Table(), DiskSpace(1 << 30)
    reports = DiskReports(table, space, 1)
    assert reports.available_bytes(1) is None
    for free_mib in range(17 << 10, 9 << 10, -1):
        measured(space, free_mib << 20)
        reports.publish()
        left_bytes = (free_mib << 20) - (1 << 30)
        announced_bytes = reports.available_bytes(1)
        assert announced_bytes is not None
        assert left_bytes * 7 / 8 <= announced_bytes <= left_bytes
    assert table.announcements <= 10


def test_full_disk_report_names_the_broker_and_the_remedy() -> None:
    space = DiskSpace(80)
    reports = DiskReports(Table(), space, 1)
    measured(space, 79)
    reports.publish()
    (reported,) = reports.full().values()
    assert reported.code == ErrorCode.DISK_FULL
    assert "broker 1 has no space for records: about 79 bytes were free" in reported.cause
    assert "when it became full, and disk_reserve_bytes is 80" in reported.cause
    assert "free some space there" in reported.hint
    assert "shows the current figure" in reported.hint


def test_one_report_per_broker_reaches_every_broker() -> None:
    cluster = ClusterBench(3)
    cluster.brokers[2].core._space.reserve_bytes = 1 << 60
    cluster.advance(1_500)
    for bench in cluster.brokers.values():
        assert list(bench.core.cluster.space.full()) == [2]
        assert len(bench.core.cluster.gossip._table.of(2)) == 1
    cluster.brokers[2].core._space.reserve_bytes = 0
    cluster.advance(1_000 * (RECOVERY_MEASUREMENTS + 1))
    assert not any(bench.core.cluster.space.full() for bench in cluster.brokers.values())


def test_starting_broker_sends_and_receives_reports() -> None:
    cluster = ClusterBench(2)
    cluster.brokers[2].core._space.reserve_bytes = 1 << 60
    cluster.advance(1_500)
    cluster.kill(1)
    cluster.start(1)
    cluster.advance(1_000)
    assert list(cluster.brokers[1].core.cluster.space.full()) == [2]
    cluster.kill(2)
    cluster.start(2)  # with the default settings, so it has space
    cluster.advance(1_000)
    assert not cluster.brokers[1].core.cluster.space.full()
