"""A damaged log is repaired from other replicas, and discarded only as a last resort."""

from functools import partial

import pytest

from ringlog.broker.peers.replica_states import ReplicaStatus
from ringlog.broker.replicas.damage import LOST_RETRY_MS, POLL_MS
from ringlog.client.errors import BrokerError, LeaderNotAvailable, PartitionDamaged, UnknownTopic
from ringlog.client.group_info import for_group
from ringlog.storage.errors import DamagedLog
from ringlog.storage.integrity.offline_repair import REPLICATED_REASON, apply_repair, plan_repair
from ringlog.storage.records.batch import HEADER_SIZE, iter_batches
from ringlog.storage.segments.segment import segment_name
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.storage.types import Offset
from ringlog.tools.simulator.disk.crash_images import CrashMode
from tests.faults.brokers import FIRST, LAST, VALUES, Brokers, served
from tests.unit.broker import plans_bench
from tests.unit.broker.core_bench import NOW_MS
from tests.unit.broker.handlers.admin.test_replica_recovery import force

DAMAGED_AT = 5_000
THIRD = f"t-0/{segment_name(Offset(4))}"


@pytest.fixture
def brokers() -> Brokers:
    return Brokers()


def damage_now(brokers: Brokers, number: int, path: str = LAST, at: int = DAMAGED_AT) -> None:
    """Simulate a bad sector on a running broker, whose last segment is still active."""
    brokers.bench(number).disk.damage(path, at, b"damage")


def is_re_replicated(brokers: Brokers, number: int) -> bool:
    """Return True if the broker has discarded its log once and has caught up again."""
    slot = brokers.bench(number).core.partitions.topics["t"].slots[0]
    return (
        brokers.discarded_replicas(number) == 1
        and slot.partition is not None
        and brokers.is_caught_up(number)
    )


def test_replicas_keep_their_data_when_all_are_damaged(brokers: Brokers) -> None:
    """This can follow a power cut on disks that lie about flushing."""
    brokers.crash_all(CrashMode.KILL)
    for number in (1, 2, 3):
        brokers.flip(number, LAST, 100)
    before = {number: brokers.file(number, FIRST) for number in (1, 2, 3)}
    for number in (1, 2, 3):
        brokers.start(number)
    brokers.advance(30_000)
    for number in (1, 2, 3):
        assert brokers.discarded_replicas(number) == 0
        assert brokers.flushed_file(number, FIRST) == before[number]


def test_log_that_does_not_open_is_kept_until_another_replica_leads(brokers: Brokers) -> None:
    for number in (1, 2, 3):
        brokers.kill(number)
    brokers.flip(3, LAST, DAMAGED_AT)
    brokers.start(3)
    brokers.advance(10_000)
    assert brokers.discarded_replicas(3) == 0
    assert len(brokers.flushed_file(3, LAST)) > DAMAGED_AT
    brokers.start(1)
    brokers.start(2)
    brokers.until(lambda: is_re_replicated(brokers, 3))


def everybody_serves(brokers: Brokers) -> None:
    """Check that each broker in turn can lead and serve every record."""
    for number in (1, 2, 3):
        brokers.until(partial(brokers.try_to_lead, number), 60_000)
        brokers.until(partial(brokers.serves, number), 60_000)


@pytest.mark.parametrize("restarted", [False, True])
def test_damage_in_different_places_on_all_replicas_loses_nothing(
    brokers: Brokers, *, restarted: bool
) -> None:
    """No replica is intact, but each record survives on two of them."""
    for number in (1, 2, 3):
        path = f"t-0/{segment_name(Offset(2 * number - 2))}"
        damage_now(brokers, number, path)
        if restarted:
            brokers.kill(number)
            brokers.start(number)
    brokers.until(brokers.leaders)
    everybody_serves(brokers)
    assert [brokers.repaired_segments(number) for number in (1, 2, 3)] == [1, 1, 1]
    assert [brokers.discarded_replicas(number) for number in (1, 2, 3)] == [0, 0, 0]


def test_logs_that_do_not_open_keep_batches_that_only_they_have(
    brokers: Brokers, caplog: pytest.LogCaptureFixture
) -> None:
    """The leader has undetected damage in a closed segment."""
    damage_now(brokers, 1, FIRST)
    for number in (2, 3):
        brokers.kill(number)
        brokers.flip(number, LAST, DAMAGED_AT)
        brokers.start(number)
    brokers.until(lambda: brokers.discarded_replicas(2) and brokers.discarded_replicas(3))
    assert "above the durable mark" not in caplog.text, "the discarded records were acknowledged"
    everybody_serves(brokers)
    assert brokers.discarded_replicas(1) == 0


def test_batch_lost_on_all_replicas_discards_no_log(brokers: Brokers) -> None:
    for number in (1, 2, 3):
        damage_now(brokers, number, FIRST)
    damage_now(brokers, 2, THIRD)
    damage_now(brokers, 3, THIRD)
    with pytest.raises(LeaderNotAvailable):
        served(brokers.bench(1))
    brokers.advance(30_000)
    assert [brokers.discarded_replicas(number) for number in (1, 2, 3)] == [0, 0, 0]
    assert served(brokers.bench(1), 2) == VALUES[2:]


def test_damaged_active_segment_is_rolled_and_repaired(brokers: Brokers) -> None:
    second_at = len(VALUES[0]) + DAMAGED_AT
    for number, at in ((1, DAMAGED_AT), (2, second_at), (3, second_at)):
        damage_now(brokers, number, at=at)
    everybody_serves(brokers)
    assert [brokers.repaired_segments(number) for number in (1, 2, 3)] == [1, 1, 1]
    assert [brokers.discarded_replicas(number) for number in (1, 2, 3)] == [0, 0, 0]


def test_segment_is_repaired_with_two_replicas() -> None:
    """This includes the case in which both the leader and the follower are damaged."""
    brokers = Brokers(2)
    for number in (1, 2):
        damage_now(brokers, number, f"t-0/{segment_name(Offset(2 * number))}")
    with pytest.raises(LeaderNotAvailable, match="being repaired from other"):
        served(brokers.bench(1))
    brokers.until(lambda: brokers.repaired_segments(1) == 1)
    assert brokers.leaders() == [1]
    assert served(brokers.bench(1)) == VALUES


def test_failed_repair_is_retried(brokers: Brokers) -> None:
    for number in (2, 3):
        brokers.kill(number)
    damage_now(brokers, 1, FIRST)
    brokers.advance(10_000)
    brokers.start(2)
    brokers.until(brokers.leaders)
    brokers.until(partial(brokers.try_to_lead, 1))
    brokers.until(partial(brokers.serves, 1))
    assert (brokers.repaired_segments(1), brokers.discarded_replicas(1)) == (1, 0)


def test_damaged_leader_continues_until_another_replica_returns(brokers: Brokers) -> None:
    """One follower is down and the other is catching up, so only the leader has all records."""
    brokers.bench(2).hold_flushes = True
    brokers.refetch(2)
    brokers.kill(3)
    damage_now(brokers, 1, FIRST)
    with pytest.raises(LeaderNotAvailable):
        served(brokers.bench(1))
    brokers.advance(10_000)
    assert brokers.leaders() == [1]
    assert brokers.discarded_replicas(1) == 0
    assert served(brokers.bench(1), 2) == VALUES[2:], "only the damaged segment is unreadable"
    brokers.start(3)
    brokers.until(lambda: brokers.repaired_segments(1) == 1)
    brokers.bench(2).hold_flushes = False
    brokers.until(lambda: brokers.is_caught_up(2) and brokers.serves(brokers.leader))


def test_intact_replica_restarts_before_the_discarded_one_catches_up(
    brokers: Brokers,
) -> None:
    """The third broker is down, so the intact replica needs the vote of the empty one."""
    brokers.bench(2).hold_flushes = True
    brokers.refetch(2)
    for number in (3, 1):
        brokers.kill(number)
    brokers.start(1)
    brokers.bench(2).hold_flushes = False
    brokers.until(lambda: brokers.leaders() == [1])
    brokers.until(partial(brokers.serves, 1))


def test_replica_that_cannot_vote_is_reported_with_a_remedy() -> None:
    """Both brokers are up but neither leads, because the damaged log's acks are unknown."""
    brokers = Brokers(2)
    brokers.kill(2)
    brokers.flip(2, LAST, DAMAGED_AT)
    brokers.start(2)
    brokers.bench(2).hold_flushes = True
    brokers.until(lambda: brokers.discarded_replicas(2) == 1)
    brokers.advance(1_000)
    assert brokers.replica_state(1, 2).error is None, "a leader is restoring it"
    brokers.kill(1)
    brokers.start(1)
    brokers.bench(2).hold_flushes = False
    brokers.advance(60_000)
    for number in (1, 2):
        with pytest.raises(LeaderNotAvailable) as reported:
            served(brokers.bench(number))
        assert "broker 1 (waiting), broker 2 (cannot vote until a leader has" in str(reported.value)
        assert "if all brokers are up, ringlog cluster recover t lets" in str(reported.value)
    force(brokers, number=1)
    brokers.until(partial(brokers.serves, 1))


def test_damaged_open_log_is_not_marked_clean(brokers: Brokers) -> None:
    """The next start must scan the log."""
    for number in (2, 3):
        brokers.kill(number)
    damage_now(brokers, 1)
    with pytest.raises(BrokerError):
        served(brokers.bench(1))
    bench = brokers.bench(1)
    key = bench.core.partitions.topics["t"].slots[0].identity.mark_key
    bench.stop()
    mark = bench.marks.get(key)
    assert mark is not None
    assert not mark.clean


def test_deleting_the_topic_ends_the_wait_for_a_leader(brokers: Brokers) -> None:
    for number in (1, 2, 3):
        brokers.kill(number)
    brokers.flip(3, LAST, DAMAGED_AT)
    brokers.start(3)
    partitions = brokers.bench(3).core.partitions
    asked = 0

    def gone(name: str, _uuid: bytes, _partition: int) -> BrokerError:
        nonlocal asked
        asked += 1
        return UnknownTopic(f"{name} is gone")

    partitions.routing_error = gone
    brokers.advance(10 * POLL_MS)
    assert asked == 1


def test_partition_recovers_from_one_replica_repaired_offline(brokers: Brokers) -> None:
    """After lying disks damage every replica, the records before the first damage survive."""
    brokers.crash_all(CrashMode.KILL)
    for number in (1, 2, 3):
        brokers.flip(number, LAST, 100)
    root = brokers.disk(3).directory()
    directory, marks = root.subdirectory("t-0"), DurableMarks.open(root)
    refused = plan_repair(directory, marks)
    assert refused is not None
    assert refused.refusal == REPLICATED_REASON
    plan = plan_repair(directory, marks, replicated=True)
    assert plan is not None
    assert any("bars this replica from elections" in line for line in plan.lines())
    apply_repair(directory, marks, plan)
    for number in (1, 2, 3):
        brokers.start(number)
    brokers.advance(10_000)
    assert brokers.leaders() == [], "it may not vote, and the others cannot be opened"
    force(brokers)
    brokers.until(lambda: brokers.leaders() == [3])
    brokers.until(lambda: brokers.discarded_replicas(1) == brokers.discarded_replicas(2) == 1)
    brokers.until(lambda: brokers.partition_on(1).high_watermark == 6, patience_ms=60_000)
    assert served(brokers.bench(3)) == VALUES[:6]
    assert brokers.produce(b"more") == [6]


def reported_damage(brokers: Brokers) -> list[str]:
    """Return the damage that `ringlog doctor` reports for broker 1."""
    return [str(error) for _, error in brokers.bench(1).core.partitions.damaged()]


def test_reader_is_told_which_offsets_are_lost(brokers: Brokers) -> None:
    for number in (1, 2, 3):
        damage_now(brokers, number, FIRST)
    with pytest.raises(LeaderNotAvailable):
        served(brokers.bench(1))
    brokers.advance(5_000)
    with pytest.raises(PartitionDamaged, match=r"are lost, within offsets 0 to 1 \(") as reported:
        served(brokers.bench(1))
    assert "seek to offset 1" in reported.value.hint
    assert "reset g t --offset 0=1" in for_group(reported.value.hint, "g")
    assert served(brokers.bench(1), 1) == VALUES[1:]
    (place,) = reported_damage(brokers)
    assert place.startswith(reported.value.cause)
    assert "delete-records t --partition 0 --before-offset 2; seek to" in place


def test_repair_does_not_wait_for_a_replaced_disk(brokers: Brokers) -> None:
    """The new replica cannot catch up until the lost records are deleted, so waiting never ends."""
    for number in (1, 2):
        damage_now(brokers, number, FIRST)
    brokers.kill(3)
    brokers.advance(10_000)
    with pytest.raises(LeaderNotAvailable):
        served(brokers.bench(1))
    brokers.wipe(3)
    brokers.start(3)
    brokers.until(lambda: "no replica can copy past these" in "".join(reported_damage(brokers)))
    with pytest.raises(PartitionDamaged, match=r"are lost, within offsets 0 to 1 \("):
        served(brokers.bench(1))
    brokers.delete_records(2)
    brokers.until(lambda: brokers.partition_on(3).log.end.offset == len(VALUES))
    group = brokers.partition_on(1).group
    brokers.until(lambda: brokers.directory_id(3) in group.configuration.voters)


def test_small_batches_next_to_a_lost_batch_are_served(brokers: Brokers) -> None:
    """The batches are in the last segment, between the same two index entries."""
    brokers.produce(b"a", b"b", b"c")
    brokers.until(lambda: all(brokers.partition_on(n).high_watermark == 11 for n in (1, 2, 3)))
    places = {header.base_offset: at for at, header in iter_batches(brokers.flushed_file(1, LAST))}
    for number in (1, 2, 3):
        damage_now(brokers, number, at=places[Offset(9)] + HEADER_SIZE)
    with pytest.raises(LeaderNotAvailable):
        served(brokers.bench(1), 9)
    brokers.advance(5_000)
    with pytest.raises(PartitionDamaged, match=r"within offsets 9 to 10 \("):
        served(brokers.bench(1), 9)
    assert served(brokers.bench(1), 10) == [b"c"]


def test_records_are_not_declared_lost_until_every_replica_responds(brokers: Brokers) -> None:
    brokers.kill(3)
    for number in (1, 2):
        damage_now(brokers, number, FIRST)
    for _ in range(10):
        with pytest.raises(LeaderNotAvailable):
            served(brokers.bench(1))
        brokers.advance(1_000)
    brokers.start(3)
    brokers.until(partial(brokers.serves, 1))
    assert reported_damage(brokers) == []


def test_leader_gossips_its_damage_until_it_is_repaired(brokers: Brokers) -> None:
    brokers.kill(3)
    for number in (1, 2):
        damage_now(brokers, number, FIRST)
    reported = partial(brokers.replica_state, 2, 1)
    with pytest.raises(LeaderNotAvailable):
        served(brokers.bench(1))
    brokers.until(lambda: reported().error is not None, 5_000)
    assert reported().state is ReplicaStatus.LEADING
    brokers.start(3)
    brokers.until(lambda: reported().error is None)


def test_lost_batch_does_not_block_other_repairs(brokers: Brokers) -> None:
    for number in (1, 2, 3):
        damage_now(brokers, number, FIRST)
    with pytest.raises(LeaderNotAvailable):
        served(brokers.bench(1))
    brokers.advance(5_000)
    damage_now(brokers, 1, THIRD)
    with pytest.raises(LeaderNotAvailable):
        served(brokers.bench(1), 4)
    brokers.until(lambda: brokers.repaired_segments(1) == 1)
    assert served(brokers.bench(1), 1) == VALUES[1:]


def test_another_broker_serves_damaged_batches_next_to_a_lost_one(brokers: Brokers) -> None:
    """The seal cannot be checked, so a batch from another replica cannot be verified."""
    damage_now(brokers, 1, FIRST, len(VALUES[0]) + DAMAGED_AT)
    for number in (1, 2, 3):
        damage_now(brokers, number, FIRST)
    with pytest.raises(LeaderNotAvailable):
        served(brokers.bench(1), 1)
    brokers.advance(5_000)
    with pytest.raises(PartitionDamaged, match="no replica can read offset 0 ") as reported:
        served(brokers.bench(1), 1)
    assert "ringlog topic transfer t 0 BROKER" in reported.value.hint
    brokers.until(partial(brokers.try_to_lead, 2))
    assert served(brokers.bench(2), 1) == VALUES[1:]


def test_damage_is_forgotten_when_its_segment_is_deleted(brokers: Brokers) -> None:
    for number in (1, 2, 3):
        damage_now(brokers, number, FIRST)
    with pytest.raises(LeaderNotAvailable):
        served(brokers.bench(1))
    brokers.advance(5_000)
    assert reported_damage(brokers)
    brokers.delete_records(2)
    assert reported_damage(brokers) == []


def test_truncated_damage_has_no_effect(brokers: Brokers) -> None:
    """An isolated leader loses uncommitted batches and then rejoins."""
    partition = brokers.bench(1).core.partitions.topics["t"].slots[0].partition
    assert partition is not None
    log, logs = partition.log, brokers.bench(1).core.partitions.damage_handler
    end = log.end.offset
    later = Offset(end + 9)
    error = DamagedLog("it is gone", path="x.log", position=0, first_offset=end, end_offset=later)
    logs.on_read_damage(partition, error)
    assert logs.unrepaired()
    log.truncations += 1
    assert not logs.unrepaired()
    brokers.advance(30_000)
    assert brokers.discarded_replicas(1) == 0


def test_leader_steps_down_if_no_follower_can_get_its_uncommitted_batches(brokers: Brokers) -> None:
    partition = brokers.partition_on(1)
    end = partition.log.end.offset
    later = Offset(end + 9)
    error = DamagedLog("it is gone", path="x.log", position=0, first_offset=end, end_offset=later)
    brokers.bench(1).core.partitions.damage_handler.on_read_damage(partition, error)
    brokers.until(lambda: brokers.leaders() in ([2], [3]))


@pytest.fixture
def damaged_below_start() -> Brokers:
    """Start the log at 10, with offsets 8 and 9 damaged and kept only in the leader's segment."""
    brokers = Brokers(spare=1)
    for closing, values in (((1, 2, 3), (b"a" * 9_000, b"b")), ((2, 3), (b"c",)), ((1,), (b"d",))):
        for number in closing:
            brokers.partition_on(number).close_segment(NOW_MS)
        brokers.produce(*values)
    brokers.delete_records(10)
    brokers.advance(1_000)
    assert [brokers.partition_on(number).log.base.offset for number in (1, 2, 3)] == [8, 10, 10]
    damage_now(brokers, 1, f"t-0/{segment_name(Offset(8))}")
    return brokers


def test_damage_below_the_log_start_does_not_block_an_empty_replica(
    damaged_below_start: Brokers,
) -> None:
    brokers = damaged_below_start
    brokers.kill(3)
    brokers.wipe(3)
    brokers.start(3)
    brokers.until(
        lambda: brokers.directory_id(3) in brokers.partition_on(2).group.configuration.voters
    )
    brokers.until(partial(brokers.try_to_lead, 3))
    assert served(brokers.bench(3), 10) == [b"c", b"d"]
    assert brokers.discarded_replicas(1) == 0
    (place,) = reported_damage(brokers)
    assert "are lost" not in place
    assert "ringlog cluster refetch t 0" in place
    brokers.until(partial(brokers.try_to_lead, 1))
    brokers.advance(2 * LOST_RETRY_MS)
    assert brokers.leaders() == [1], "the leader no longer blocks a follower"
    brokers.refetch(3)
    brokers.advance(5_000)
    assert brokers.partition_on(3).high_watermark == 12, "known damage causes no further delay"


def test_damage_below_the_log_start_does_not_block_a_plan(damaged_below_start: Brokers) -> None:
    """The broker being replaced is dead, so not every replica can be asked for the batch."""
    brokers = damaged_below_start
    brokers.kill(3)
    plan_id = plans_bench.plan(brokers, "replace", 3, by=4)
    plans_bench.apply(brokers, plan_id)
    brokers.until(partial(plans_bench.is_done, brokers, plan_id))
