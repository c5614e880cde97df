"""The group state machine of one consumer, run against a scripted coordinator."""

import pytest

from ringlog.client.errors import (
    Busy,
    CoordinatorNotReady,
    FencedMember,
    InvalidArgument,
    InvalidGroup,
    UnknownTopic,
)
from ringlog.client.group.acks.ack_outbox import AHEAD_MS, REPORT_AHEAD
from ringlog.client.group.joining.grants import REVOKE_TIMEOUT_MS
from ringlog.client.group.joining.membership import MemberState
from ringlog.client.network.requests import Response
from ringlog.client.protocol.groups import (
    REJECT,
    CommitOffsetsRequest,
    GroupHeartbeatRequest,
    SettleRequest,
)
from ringlog.client.protocol.messages import LATEST
from ringlog.storage.types import TopicPartition
from tests.unit.client.group.group_world import ZERO, Client, GroupWorld, joined
from tests.unit.client.group.scripted_coordinator import UUID

ONE = TopicPartition("t", 1)


def settles(client: Client) -> list[SettleRequest]:
    return [one for one in client.requests if isinstance(one, SettleRequest)]


# -- Reading and acknowledging ---------------------------------------------------------------


def test_member_joins_reads_and_acks_everything() -> None:
    world, client = joined(10)
    assert client.core.is_joined
    assert client.core.assignment == {ZERO}
    records = client.take()
    assert [one.offset for one in records] == list(range(10))
    client.ack(*records)
    world.run(100)
    ledger = world.coordinator.ledger()
    assert (ledger.committed, ledger.handed_end) == (10, 10)
    assert set(ledger.acks.values()) == {1}
    begins = [one for one in client.requests if isinstance(one, CommitOffsetsRequest)]
    assert [one.only_first for one in begins] == [True]


def test_nothing_is_delivered_before_the_delivery_end_is_reported() -> None:
    world = GroupWorld()
    world.append(10)
    client = world.client()
    client.join()
    before = len(settles(client))
    assert before
    assert world.coordinator.ledger().handed_end == 10
    client.lost = True
    world.append(5)
    # Sending the request is enough. Delivery does not wait for the response.
    assert settles(client)[-1].partitions[0].handed_end == 15 + REPORT_AHEAD
    assert len(client.take()) == 15


def test_steady_records_are_reported_ahead_until_they_stop() -> None:
    world, client = joined(10)
    world.append(1)
    records, before = client.take(), len(settles(client))
    for _ in range(REPORT_AHEAD):
        world.append(1)
        records += client.take()
    assert len(settles(client)) == before
    assert len(records) == world.coordinator.ledger().handed_end == 11 + REPORT_AHEAD
    client.ack(*records)
    world.run(100)
    assert world.coordinator.ledger().handed_end == len(records) + REPORT_AHEAD
    world.run(AHEAD_MS)
    assert world.coordinator.ledger().handed_end == len(records)
    world.append(1)
    assert world.coordinator.ledger().handed_end == len(records) + 1


def test_new_records_do_not_wait_for_the_response_to_earlier_acks() -> None:
    world, client = joined(10)
    records = client.take()
    client.lost = True
    client.ack(*records)
    world.run(50)
    assert settles(client)[-1].partitions[0].acked == [0, 10]
    world.append(5)
    (report,) = settles(client)[-1].partitions
    assert (report.acked, report.handed_end) == ([], 15)
    assert client.offsets() == list(range(10, 15))
    world.append(5)
    assert client.offsets() == [], "only one report may be unanswered"
    client.lost = False
    world.run(50)
    assert client.offsets() == list(range(15, 20))
    assert world.coordinator.ledger().handed_end == 20 + REPORT_AHEAD


def test_failed_report_stops_delivery_until_it_is_repeated() -> None:
    world, client = joined(10)
    records = client.take()
    client.lost = True
    client.ack(*records)
    world.run(50)
    world.append(5)
    report, _ = client.outstanding.pop()
    report.on_response(Response(error=Busy("too many requests")), world.now_ms)
    world.run(50)
    assert client.offsets() == []
    client.lost = False
    world.run(50)
    assert client.offsets() == list(range(10, 15))
    assert world.coordinator.ledger().handed_end == 15 + REPORT_AHEAD


def test_acks_are_sent_together_within_the_tick() -> None:
    world, client = joined(100)
    records = client.take()
    before = len(settles(client))
    for record in records:
        client.core.in_flight.ack(record)
    world.run(50)
    rows = [one.partitions[0].acked for one in settles(client)[before:]]
    assert rows == [[0, 100]]


def test_new_group_starts_at_auto_offset_reset() -> None:
    world = GroupWorld()
    world.append(10)
    client = world.client(reset_ms=LATEST)
    client.join()
    assert client.offsets() == []
    world.append(3)
    assert client.offsets() == [10, 11, 12]
    assert world.coordinator.ledger().committed == 10


def test_added_partition_is_read_from_its_start() -> None:
    world = GroupWorld(2)
    world.append(5, 1)
    client = world.client(reset_ms=LATEST)
    client.core.join(["t"], {UUID: 1})
    world.run()
    assert client.offsets() == [0, 1, 2, 3, 4]


def test_recreated_topic_is_read_from_its_start() -> None:
    world = GroupWorld()
    world.append(5)
    client = world.client(reset_ms=LATEST)
    client.core.join(["t"], {b"old" * 4: 1})
    world.run()
    assert client.offsets() == [0, 1, 2, 3, 4]


def test_stored_progress_decides_where_to_resume_and_what_to_skip() -> None:
    world = GroupWorld()
    world.append(20)
    ledger = world.coordinator.ledger()
    ledger.committed = 3
    ledger.settled = {4, 5, 9}
    ledger.retries = {7: 3}
    client = world.client()
    client.join()
    records = client.take()
    assert sorted(one.offset for one in records) == [3, 6, 7, 8, *range(10, 20)]
    assert {one.offset: one.attempt for one in records if one.attempt > 1} == {7: 3}
    client.ack(*records)
    world.run(100)
    assert ledger.committed == 20


# -- Failures --------------------------------------------------------------------------------


def test_failed_record_is_retried_after_its_backoff_without_blocking_others() -> None:
    world, client = joined(5)
    records = client.take()
    client.fail(records[1], reason="no luck")
    client.ack(*[one for one in records if one.offset != 1])
    world.append(2)
    assert client.offsets() == [5, 6]
    assert client.later(400) == []
    assert client.later(200) == [(1, 2)]
    assert world.coordinator.ledger().reasons == ["no luck"]


def test_failure_counts_once_even_if_the_response_is_lost() -> None:
    world, client = joined(1)
    (record,) = client.take()
    world.coordinator.settle_errors = [Busy("full")] * 3
    client.fail(record, delay_ms=0)
    assert client.later(1_000) == [(0, 2)]
    assert world.coordinator.ledger().retries == {0: 2}


def test_rejected_record_is_not_redelivered() -> None:
    world, client = joined(2)
    records = client.take()
    client.fail(records[0], REJECT)
    client.ack(records[1])
    assert client.later(5_000) == []
    assert world.coordinator.ledger().parked == [0]
    assert world.coordinator.ledger().committed == 2


def test_unacknowledged_record_fails_after_the_ack_timeout() -> None:
    world, client = joined(3, ack_timeout_ms=2_000)
    world.run(10_000)
    records = client.take()
    world.run(1_900)
    client.ack(records[0])
    world.run(2_000)
    assert world.coordinator.ledger().retries == {1: 2, 2: 2}
    assert not client.core.in_flight.ack(records[1])


def test_extended_record_outlives_the_ack_timeout() -> None:
    world, client = joined(2, ack_timeout_ms=1_000)
    records = client.take()
    assert client.core.in_flight.extend(records[1], world.now_ms, 5_000)
    world.run(2_000)
    assert world.coordinator.ledger().retries == {0: 2}
    client.ack(records[1])
    world.run(5_000)
    assert world.coordinator.ledger().settled == {1}


def test_block_order_delivers_nothing_until_the_failed_record_finishes() -> None:
    world, client = joined(10, retry_order="block")
    records = client.take(3)
    client.fill()
    client.fail(records[2])
    client.ack(records[0], records[1])
    assert client.later(400) == []
    assert not client.prefetched
    world.run(200)
    (again,) = client.take()
    assert (again.offset, again.attempt) == (2, 2)
    assert client.offsets() == []
    client.ack(again)
    world.run(100)
    assert client.offsets() == [3, 4, 5, 6, 7, 8, 9]


def test_full_partition_waits_until_the_oldest_record_is_acked() -> None:
    world, client = joined(10)
    world.coordinator.full.add(("t", 0))
    records = client.take(5)
    client.ack(*records[1:])
    world.run(100)
    assert client.offsets() == []
    world.coordinator.full.clear()
    client.ack(records[0])
    world.run(100)
    assert client.offsets() == [5, 6, 7, 8, 9]


# -- Membership ------------------------------------------------------------------------------


def test_revoked_partition_is_released_once_its_acks_are_stored() -> None:
    world, first = joined(10, 2)
    records = first.take()
    second = world.client()
    second.join()
    assert first.core.assignment == {ZERO}
    assert second.core.assignment == set()
    first.handle_events()
    world.run(1_000)
    assert second.core.assignment == set()
    first.ack(*records)
    world.run(100)
    assert second.core.assignment == {ONE}
    assert [one.partition for one in first.notices[-1].revoked] == [ONE]
    assert second.offsets() == []
    world.append(2, 1)
    assert second.offsets() == [10, 11]
    owners = [one for seen in world.coordinator.owners_seen for one in seen.values()]
    assert {len(one) for one in owners} == {1}


def test_prefetched_records_of_a_revoked_partition_go_to_the_new_owner() -> None:
    world, first = joined(10, 2)
    first.fill()
    second = world.client()
    second.join()
    first.handle_events()
    assert {one.partition for one in first.prefetched.take(100)} == {0}
    world.run(100)
    assert sorted(second.offsets()) == list(range(10))
    assert world.coordinator.ledger(1).retries == {}


def test_revoked_partition_is_released_after_a_timeout_without_acks() -> None:
    world, first = joined(10, 2, max_processing_ms=2 * REVOKE_TIMEOUT_MS)
    records = first.take()
    second = world.client()
    second.join()
    world.run(2 * REVOKE_TIMEOUT_MS - 100)
    assert second.core.assignment == set()
    world.run(200)
    assert (second.core.assignment, first.core.grants.uncommitted) == ({ONE}, {ONE})
    late = next(one for one in records if one.partition == 1)
    assert not first.core.in_flight.ack(late)
    with pytest.raises(FencedMember, match=r"t-1 is no longer assigned.*: the group reassigned"):
        first.core.grants.assigned_partition(ONE)
    with pytest.raises(InvalidArgument, match="t-7 is not assigned to this member"):
        first.core.grants.assigned_partition(TopicPartition("t", 7))
    assert first.core.grants.assigned_partition(ZERO).key == (UUID, 0)


def test_revoked_partition_with_only_prefetched_records_does_not_wait_for_a_poll() -> None:
    world, first = joined(10, 2)
    first.handle_events()
    first.fill()
    second = world.client()
    second.join()
    world.run(REVOKE_TIMEOUT_MS + 100)
    assert (second.core.assignment, first.core.grants.uncommitted) == ({ONE}, set())


def test_members_that_lose_nothing_are_not_disturbed() -> None:
    world, first = joined(3, 2)
    world.coordinator.pinned = {("t", 0): first.member.member_id, ("t", 1): first.member.member_id}
    first.handle_events()
    second = world.client()
    second.join()
    world.run(10_000)
    assert first.handle_events() == []
    assert len(first.take()) == 6


def test_expired_member_rejoins_and_resumes_from_the_stored_progress() -> None:
    world, client = joined(5)
    records = client.take()
    client.ack(records[0])
    world.run(100)
    was = client.member.member_id
    world.coordinator.members.clear()
    world.run(4_000)
    assert client.member.member_id != was
    assert client.core.is_joined
    assert [one.partition for one in client.handle_events()[0].revoked] == [ZERO]
    assert not client.core.in_flight.ack(records[1])
    assert client.offsets() == [1, 2, 3, 4]


def test_fenced_ack_releases_the_partition_and_requests_it_again() -> None:
    world, client = joined(5)
    records = client.take()
    world.coordinator.settle_errors = [FencedMember("another has it")]
    client.ack(records[0])
    world.run(200)
    assert client.core.assignment == {ZERO}
    assert client.offsets() == [0, 1, 2, 3, 4]


def test_nothing_is_delivered_while_the_session_may_have_expired() -> None:
    world, client = joined(10)
    client.take(2)
    client.lost = True
    world.run(11_000)
    assert client.offsets() == []
    client.lost = False
    world.run(100)
    assert client.offsets() == list(range(2, 10))


def test_controller_creates_a_missing_groups_topic() -> None:
    world = GroupWorld()
    world.append(3)
    client = world.client()
    world.coordinator.missing = True
    client.join()
    assert [one.topics for one in world.coordinator.prepared] == [[]]
    assert client.core.is_joined
    world.coordinator.refusal = UnknownTopic("__groups is gone")
    world.coordinator.missing = True
    world.run(3_500)
    world.coordinator.refusal = None
    world.run(3_500)
    assert len(world.coordinator.prepared) >= 2
    assert client.core.is_joined


def test_permanent_refusal_is_reported_once_and_ends_the_membership() -> None:
    world, client = joined(3)
    world.coordinator.refusal = InvalidGroup("no such thing")
    world.run(4_000)
    reported = [one.error for one in client.handle_events() if one.error is not None]
    assert [type(one) for one in reported] == [InvalidGroup]
    assert client.member.state is MemberState.OUT
    assert client.core.assignment == set()


def test_new_subscription_discards_the_earlier_error() -> None:
    world, client = joined(3)
    world.coordinator.refusal = InvalidGroup("no such thing")
    world.run(4_000)
    world.coordinator.refusal = None
    client.join()
    assert client.core.is_joined
    assert [one.error for one in client.handle_events() if one.error is not None] == []


def test_member_waits_for_a_loading_coordinator() -> None:
    world, client = joined(3)
    world.coordinator.refusal = CoordinatorNotReady("reading")
    world.run(4_000)
    world.coordinator.refusal = None
    world.run(2_000)
    assert client.handle_events()[:1] == [] or client.notices[0].assigned
    assert len(client.take()) == 3


def test_flush_completes_when_all_acks_are_stored() -> None:
    world, client = joined(5)
    for record in client.take():
        client.core.in_flight.ack(record)
    wanted = client.core.flush(world.now_ms)
    assert wanted
    assert not client.core.is_flushed(wanted)
    world.run()
    assert client.core.is_flushed(wanted)
    assert world.coordinator.ledger().committed == 5
    assert client.core.flush(world.now_ms) == {}


def test_leaving_returns_records_without_an_attempt() -> None:
    world, client = joined(5)
    client.take()
    client.core.stop()
    client.member.leave()
    world.run()
    assert client.member.is_out
    assert world.coordinator.members == {}
    assert world.coordinator.ledger().retries == {}


def test_records_taken_back_by_a_pause_or_seek_return_in_order() -> None:
    world, client = joined(10)
    first = client.take(2)
    client.fill()
    client.core.paused.add(ZERO)
    client.core.take_backs.take_back(client.prefetched.drop({ZERO}))
    client.core.suspend_inactive(client.prefetched)
    assert client.offsets() == []
    client.core.paused.clear()
    world.run()
    assert client.offsets(3) == [2, 3, 4]
    client.core.take_backs.start_seek(ZERO, client.prefetched.drop({ZERO}))
    client.fetcher.rewind(client.fetcher.states[ZERO], 1)
    world.run()
    again = client.take(3)
    assert [one.offset for one in again] == [1, 2, 3]
    client.ack(first[0], *again)
    world.run(100)
    assert world.coordinator.ledger().committed == 4


# -- Shared mode -----------------------------------------------------------------------------


@pytest.mark.parametrize("failing", [0, 7])
def test_members_share_a_partition_and_each_record_comes_once(failing: int) -> None:
    world = GroupWorld(group_mode="shared")
    world.append(1_200)
    clients = [world.client(), world.client()]
    for client in clients:
        client.join()
    seen: list[tuple[int, int]] = []
    for _ in range(20):
        for client in clients:
            for record in client.take(100):
                seen.append((record.offset, record.attempt))
                if record.offset == failing and record.attempt == 1:
                    client.fail(record, delay_ms=0)
                else:
                    client.core.in_flight.ack(record)
        world.run(100)
    assert sorted(seen) == sorted([*((offset, 1) for offset in range(1_200)), (failing, 2)])
    assert world.coordinator.ledger().committed == 1_200


def test_idle_member_sends_few_heartbeats() -> None:
    world, client = joined(0)
    before = len(client.requests)
    world.run(30_000)
    beats = [one for one in client.requests[before:] if isinstance(one, GroupHeartbeatRequest)]
    assert 8 <= len(beats) <= 11
    assert client.core.is_joined
