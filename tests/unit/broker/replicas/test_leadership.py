"""Automatic leadership transfers, and new data directories joining their Raft groups."""

import msgspec
import pytest

from ringlog.broker.replicas import leadership
from ringlog.broker.replicas.disk_space import RECOVERY_MEASUREMENTS
from ringlog.client.errors import DiskFull, InvalidRequest, PartitionDamaged
from ringlog.client.protocol import messages as m
from ringlog.replication.follower import Follower
from tests.unit.broker.core_bench import batch
from tests.unit.broker.replicated import Replicated

BALANCE_MS = 2_000
SPACE_MS = 1_000
"""The value of `disk_check_interval_ms`."""


@pytest.fixture
def cluster() -> Replicated:
    return Replicated(leader_balance_interval_ms=BALANCE_MS)


def test_leadership_returns_to_the_preferred_broker(cluster: Replicated) -> None:
    cluster.produce(b"a")
    cluster.kill(1)
    cluster.until(lambda: cluster.leaders() and cluster.partition_on(cluster.leader).is_ready)
    assert cluster.leader != 1
    cluster.start(1)
    cluster.until(lambda: cluster.leaders() == [1], 2 * BALANCE_MS + 1_000)
    assert cluster.produce(b"b") == [1]


def test_leadership_also_returns_after_a_transfer(cluster: Replicated) -> None:
    cluster.partition_on(1).group.transfer("directory-uuid-2")
    cluster.settle()
    assert cluster.leader == 2
    cluster.until(lambda: cluster.leaders() == [1], BALANCE_MS + 1_000)


def test_leadership_stays_while_the_preferred_broker_lags(cluster: Replicated) -> None:
    cluster.kill(1)
    cluster.until(lambda: cluster.leaders() and cluster.partition_on(cluster.leader).is_ready)
    leader = cluster.leader
    cluster.start(1)
    cluster.settle()
    cluster.bench(1).hold_flushes = True
    cluster.produce(b"a")
    for _ in range(3 * BALANCE_MS // 50):
        cluster.advance(50)
        assert not cluster.partition_on(leader).group.is_transferring, (
            "a transfer would reject batches"
        )
    assert cluster.leader == leader
    cluster.bench(1).hold_flushes = False
    cluster.until(lambda: cluster.leaders() == [1], 2 * BALANCE_MS)


def test_preferred_leader_starts_no_transfer(cluster: Replicated) -> None:
    care = cluster.bench(1).core._leadership
    cluster.advance(2 * BALANCE_MS)
    assert care._timers == {}
    assert cluster.leader == 1


def test_new_data_directory_is_noticed_when_its_broker_connects(cluster: Replicated) -> None:
    cluster.produce(b"a")
    cluster.kill(2)
    cluster.advance(3 * BALANCE_MS)
    cluster.wipe(2)
    cluster.start(2)
    cluster.until(lambda: cluster.partition_on(2).high_watermark == 1, 2_000)
    assert cluster.partition_on(1).group.configuration.learners == ("directory-uuid-2-1",)


def test_learner_does_not_get_leadership(cluster: Replicated) -> None:
    cluster.kill(1)
    cluster.until(lambda: cluster.leaders() and cluster.partition_on(cluster.leader).is_ready)
    cluster.wipe(1)
    cluster.start(1)
    cluster.settle()
    cluster.bench(1).hold_flushes = True
    cluster.produce(b"a")
    cluster.advance(3 * BALANCE_MS)
    leader = cluster.partition_on(cluster.leader)
    assert leader.group.configuration.learners == ("directory-uuid-1-1",)
    assert cluster.leader != 1
    cluster.bench(1).hold_flushes = False
    cluster.until(lambda: cluster.leader == 1)
    assert "directory-uuid-1-1" in cluster.partition_on(1).group.configuration.voters


def test_shutdown_transfer_times_out_if_no_replica_takes_over(cluster: Replicated) -> None:
    for number in (2, 3):
        cluster.bench(number).hold_flushes = True
    cluster.bench(1).send_produce(batch(b"never caught up with"))
    cluster.settle()
    done: list[bool] = []
    cluster.bench(1).core.partitions.transfer_leaderships(lambda: done.append(True))
    cluster.advance(9_000)
    assert not done
    cluster.advance(2_000)
    assert done


def test_shutdown_transfer_ends_at_once_with_a_single_replica(cluster: Replicated) -> None:
    cluster.kill(2)
    cluster.kill(3)
    cluster.settle()
    done: list[bool] = []
    cluster.bench(1).core.partitions.transfer_leaderships(lambda: done.append(True))
    assert done


# -- full disks


def fill(cluster: Replicated, *numbers: int) -> None:
    """Make the brokers too full to lead, as of their next disk measurement."""
    for number in numbers:
        # A simulated disk has 2^40 bytes, which is between half of this reserve and all of it.
        cluster.bench(number).core._space.reserve_bytes = 3 << 39


def free(cluster: Replicated, number: int) -> None:
    cluster.bench(number).core._space.reserve_bytes = 0


def test_full_leader_transfers_leadership_and_writes_continue(cluster: Replicated) -> None:
    cluster.produce(b"a")
    fill(cluster, 1)
    with pytest.raises(DiskFull):
        cluster.bench(1).produce(batch(b"refused"))
    cluster.until(lambda: cluster.leaders() == [2], 2 * SPACE_MS)
    assert cluster.produce(b"b") == [1]
    assert cluster.replica_status(3, 2).name == "LEADING"


def test_leadership_returns_only_after_space_is_freed(cluster: Replicated) -> None:
    fill(cluster, 1)
    cluster.until(lambda: cluster.leaders() == [2], 2 * SPACE_MS)
    for _ in range(3 * BALANCE_MS // 50):
        cluster.advance(50)
        assert not cluster.partition_on(2).group.is_transferring
    assert cluster.leader == 2
    free(cluster, 1)
    cluster.until(
        lambda: cluster.leaders() == [1], RECOVERY_MEASUREMENTS * SPACE_MS + 2 * BALANCE_MS
    )


def test_rejected_append_also_moves_leadership(cluster: Replicated) -> None:
    space = cluster.bench(1).core._space
    space.reserve_bytes = space.free_bytes - 100
    with pytest.raises(DiskFull):
        cluster.bench(1).produce(batch(bytes(1000)))
    cluster.until(lambda: cluster.leaders() == [2], 2 * SPACE_MS)


def test_transfer_skips_full_brokers(cluster: Replicated) -> None:
    fill(cluster, 1, 2)
    cluster.until(lambda: cluster.leaders() == [3], 2 * SPACE_MS)
    cluster.advance(3 * BALANCE_MS)
    assert cluster.leader == 3


def test_leadership_stays_when_all_brokers_are_full(cluster: Replicated) -> None:
    fill(cluster, 2, 3)
    cluster.advance(2 * SPACE_MS)
    fill(cluster, 1)
    epoch = cluster.partition_on(1).leader_epoch
    cluster.advance(5 * SPACE_MS)
    assert (cluster.leader, cluster.partition_on(1).leader_epoch) == (1, epoch)


def test_transfer_waits_for_a_caught_up_replica(cluster: Replicated) -> None:
    cluster.bench(2).hold_flushes = True
    cluster.produce(b"a")
    cluster.cut_link(1, 3)
    fill(cluster, 1)
    for _ in range(3 * SPACE_MS // 50):
        cluster.advance(50)
        assert not cluster.partition_on(1).group.is_transferring
    cluster.bench(2).hold_flushes = False
    cluster.until(lambda: cluster.leaders() == [2], 2 * SPACE_MS)


def test_full_broker_that_is_elected_transfers_leadership(cluster: Replicated) -> None:
    fill(cluster, 2)
    cluster.advance(2 * SPACE_MS)
    cluster.kill(3)
    cluster.partition_on(1).group.transfer("directory-uuid-2")  # simulates an election
    cluster.settle()
    assert cluster.leader == 2
    cluster.until(lambda: cluster.leaders() == [1], SPACE_MS + 200)  # before a preferred transfer
    cluster.start(3)  # restores a majority with space
    cluster.advance(SPACE_MS)
    assert cluster.produce(b"a") == [0]


def test_leadership_moves_a_few_partitions_at_a_time(
    cluster: Replicated, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leadership, "MAX_TRANSFERS_AT_ONCE", 2)
    body = m.CreateTopicRequest("many", 18, 3, {}, b"", 60_000)
    cluster.controller.send(m.ApiKey.CREATE_TOPIC, body)
    cluster.settle()
    cluster.advance(1_000)

    def led() -> int:
        slots = cluster.bench(1).core.partitions.slots()
        return sum(slot.partition is not None and slot.partition.is_leader for slot in slots)

    before = led()
    assert before > 3, "the test needs several"
    fill(cluster, 1)
    fewest = []
    for _ in range(100):
        now = led()
        cluster.advance(100)
        fewest.append(now - led())
    assert max(fewest) == 2
    assert sum(fewest) == before


def test_stopping_broker_transfers_to_a_broker_with_space(cluster: Replicated) -> None:
    fill(cluster, 3)  # broker 3 would win the tie, having the highest directory UUID
    cluster.advance(2 * SPACE_MS)
    cluster.bench(1).core.partitions.transfer_leaderships(lambda: None)
    cluster.until(lambda: cluster.leaders() == [2], 2_000)


def test_stopping_broker_transfers_even_if_all_brokers_are_full(cluster: Replicated) -> None:
    fill(cluster, 2, 3)
    cluster.advance(2 * SPACE_MS)
    cluster.bench(1).core.partitions.transfer_leaderships(lambda: None)
    cluster.until(lambda: cluster.leaders() not in ([1], []), 2_000)


def test_transfer_to_a_full_broker_is_rejected(cluster: Replicated) -> None:
    fill(cluster, 2)
    cluster.advance(2 * SPACE_MS)
    body = m.TransferLeaderRequest("t", b"", 0, 2, 10_000)
    with pytest.raises(DiskFull, match="broker 2 has no space"):
        cluster.bench(1).request(m.ApiKey.TRANSFER_LEADER, body, m.Done)
    assert cluster.leader == 1


# -- replicas that may not vote


def forbid_voting(cluster: Replicated, monkeypatch: pytest.MonkeyPatch, *numbers: int) -> None:
    """Make replicas ineligible to vote although caught up, as just after re-replication."""
    monkeypatch.setattr(Follower, "_on_life_known", lambda _self, _message: None)
    for number in numbers:
        replica = cluster.partition_on(number).group._raft._replica
        state = replica.state
        replica.state = msgspec.structs.replace(state, life=1, no_vote_up_to=state.term)
    cluster.advance(1_000)


def test_leadership_does_not_return_to_a_replica_that_may_not_vote(
    cluster: Replicated, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.produce(b"a")
    cluster.partition_on(1).group.transfer("directory-uuid-2")
    cluster.settle()
    forbid_voting(cluster, monkeypatch, 1)
    for _ in range(3 * BALANCE_MS // 50):
        cluster.advance(50)
        assert not cluster.partition_on(2).group.is_transferring, "a transfer would reject batches"
    assert cluster.leader == 2
    monkeypatch.undo()
    cluster.until(lambda: cluster.leaders() == [1], 2 * BALANCE_MS)


def test_transfer_to_a_replica_that_may_not_vote_is_rejected(
    cluster: Replicated, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.produce(b"a")
    forbid_voting(cluster, monkeypatch, 2)
    body = m.TransferLeaderRequest("t", b"", 0, 2, 30_000)
    with pytest.raises(PartitionDamaged, match=r"broker 2 cannot .* was damaged") as reported:
        cluster.bench(1).request(m.ApiKey.TRANSFER_LEADER, body, m.Done)
    assert not reported.value.retriable, "clients would retry silently for 30 seconds"
    cluster.produce(b"b")


def test_transfer_to_a_replica_that_is_catching_up_is_rejected(cluster: Replicated) -> None:
    cluster.produce(b"a")
    cluster.kill(2)
    cluster.wipe(2)
    cluster.start(2)
    cluster.settle()
    cluster.bench(2).hold_flushes = True
    cluster.advance(2_000)
    body = m.TransferLeaderRequest("t", b"", 0, 2, 30_000)
    with pytest.raises(InvalidRequest, match=r"broker 2 cannot lead .* cannot vote") as reported:
        cluster.bench(1).request(m.ApiKey.TRANSFER_LEADER, body, m.Done)
    assert "directory-uuid" not in str(reported.value), "errors name brokers by id"


def test_stopping_broker_transfers_to_a_replica_that_may_vote(
    cluster: Replicated, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.produce(b"a")
    forbid_voting(cluster, monkeypatch, 3)
    cluster.bench(1).core.partitions.transfer_leaderships(lambda: None)
    cluster.until(lambda: cluster.leaders() == [2], 1_000)


def test_stopping_broker_does_not_wait_for_replicas_that_may_not_vote(
    cluster: Replicated, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.produce(b"a")
    forbid_voting(cluster, monkeypatch, 2, 3)
    done: list[bool] = []
    cluster.bench(1).core.partitions.transfer_leaderships(lambda: done.append(True))
    assert done


def test_full_leader_skips_replicas_that_may_not_vote(
    cluster: Replicated, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.produce(b"a")
    forbid_voting(cluster, monkeypatch, 2)
    fill(cluster, 1)
    cluster.until(lambda: cluster.leaders() == [3], 2 * SPACE_MS)


def test_transfers_from_a_full_broker_continue_between_measurements(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(leadership, "MAX_TRANSFERS_AT_ONCE", 1)
    cluster = Replicated(disk_check_interval_ms=10_000)
    body = m.CreateTopicRequest("many", 18, 3, {}, b"", 60_000)
    cluster.controller.send(m.ApiKey.CREATE_TOPIC, body)
    cluster.settle()
    cluster.advance(1_000)

    def led() -> int:
        slots = cluster.bench(1).core.partitions.slots()
        return sum(slot.partition is not None and slot.partition.is_leader for slot in slots)

    before = led()
    assert before > 1, "the test needs several"
    fill(cluster, 1)
    cluster.until(lambda: led() < before)
    cluster.advance(before * leadership.SHED_PAUSE_MS)
    assert led() == 0
