"""Changes to a running member's offsets, topics and group settings."""

from collections import Counter
from unittest.mock import Mock

import pytest

from ringlog.client.errors import Busy, FencedMember
from ringlog.client.group.joining.membership import Revoked
from ringlog.client.protocol.groups import Grant, LedgerView
from tests.unit.client.group.group_world import ZERO, GroupWorld, joined


@pytest.mark.parametrize("unsettled", [0, 2])
def test_owner_rereads_a_partition_after_an_offset_reset(unsettled: int) -> None:
    """This holds even at the end of the log. Acks of earlier deliveries no longer count."""
    world, client = joined(5)
    records = client.take()
    client.ack(*records[unsettled:])
    world.run(100)
    for record in records[:unsettled]:
        client.core.in_flight.ack(record)
    world.coordinator.reset(1)
    world.run(5_000)
    (reported,) = [one for one in client.handle_events() if one.revoked]
    assert [one.partition for one in reported.revoked] == [ZERO]
    again = client.take()
    assert [one.offset for one in again] == [1, 2, 3, 4]
    assert not client.core.in_flight.ack(records[0])
    client.ack(*again)
    world.run(100)
    settled = Counter([*range(unsettled, 5), 1, 2, 3, 4])
    assert world.coordinator.ledger().acks == settled


def test_a_reset_is_noticed_if_a_refused_ack_precedes_its_grant() -> None:
    """The new offset is among the polled records, so only the refusal shows that it is a reset."""
    world, client = joined(5)
    records = client.take()
    world.coordinator.settle_errors.append(FencedMember("the group was reset"))
    world.coordinator.ledger().committed = 2
    client.ack(records[0])
    world.run(100)
    client.handle_events()
    world.run(5_000)
    assert client.core.partitions[ZERO].committed == 2
    assert client.core.partitions[ZERO].ignores_commit(5)


def test_altered_retry_order_applies_to_assigned_partitions() -> None:
    world, client = joined(10)
    world.coordinator.settings.retry_order = "block"
    world.run(3_500)
    client.fail(client.take(3)[0])
    assert client.offsets() == []


def test_partition_revoked_before_initialization_is_never_reported_as_assigned() -> None:
    """Otherwise the application would believe forever that it owns the partition."""
    world, client = joined(5)
    client.handle_events()
    assigned = client.core.partitions[ZERO]
    client.core.grants.on_revoked(assigned.key, world.now_ms)
    client.core.grants.on_ledger(assigned, LedgerView(2, -1, [], [], [], 0), world.now_ms)
    assert [notice.assigned for notice in client.handle_events()] == [[]]


def test_recreated_topic_releases_the_partitions_of_the_old_one() -> None:
    world, client = joined(5, group_mode="shared")
    grant = Grant("t", b"n" * 16, 0, client.member.epoch, LedgerView(0, -1, [], [], [], 0))
    client.member._reconcile([grant], world.now_ms)
    client.core.step(world.now_ms)
    assert [key.topic_uuid for key in client.member.owned] == [grant.topic_uuid]


def test_subscription_is_resent_after_a_failed_heartbeat() -> None:
    world, client = joined(0)
    world.coordinator.refusal = Busy("full")
    client.join("t", "u")
    world.run(500)
    world.coordinator.refusal = None
    world.run(3_000)
    assert world.coordinator.members[client.member.member_id].topics == ["t", "u"]


@pytest.mark.parametrize("is_named", [False, True])
def test_fetched_records_skipped_by_retention_are_reported_lost(*, is_named: bool) -> None:
    """Records skipped by a commit whose response is still outstanding are not reported."""
    world = GroupWorld()
    world.append(10)
    ledger = world.coordinator.ledger()
    ledger.committed, ledger.settled = 0, {4}
    client = world.client()
    client.join()
    records = client.take(2)
    if is_named:
        client.core.partitions[ZERO].committing_offset = 7
    ledger.committed = 7
    for record in records:
        client.ack(record)
        world.run(100)
    assert client.offsets() == [7, 8, 9]
    assert client.fetcher.lost == ([] if is_named else [(ZERO, 2, 4), (ZERO, 5, 7)])


def test_prefetched_records_are_taken_back_once_the_session_may_have_expired() -> None:
    world, client = joined(5, session_timeout_ms=1_000)
    client.handle_events()
    client.fill()
    client.lost = True
    world.run(1_100)
    assert client.core.has_events
    client.handle_events()
    assert not client.prefetched


@pytest.mark.parametrize("has_ack", [True, False])
def test_losing_a_partition_warns_about_its_unfinished_records(
    caplog: pytest.LogCaptureFixture, has_ack: bool
) -> None:
    world, client = joined(1)
    (record,) = client.take()
    client.lost = True
    if has_ack:
        client.ack(record)
    world.run(100)
    client.member.forget("its session expired")
    world.run()
    assert ("may be redelivered: its session expired" in caplog.text) == has_ack
    assert ("still being processed: its session expired" in caplog.text) != has_ack


def test_records_fetched_during_the_initial_commit_are_not_refetched() -> None:
    _, client = joined(3)
    fetch_state = client.fetcher.states[ZERO]
    (chunk,) = fetch_state.chunks
    assigned = client.core.partitions[ZERO]
    assigned.is_initialized = False
    client.core.grants.on_ledger(assigned, LedgerView(0, -1, [], [], [], 0), 0)
    assert list(fetch_state.chunks) == [chunk]


def test_revocation_does_not_scan_all_partitions() -> None:
    """Otherwise revoking half of 10,000 partitions would take seconds."""
    world, client = joined(0, 3)
    client.handle_events()
    in_flight = client.core.partitions
    client.member._events += [Revoked(one.key) for one in list(in_flight.values())[1:]]
    client.core.partitions = watched = Mock(wraps=in_flight)
    client.core._follow_member(world.now_ms)
    assert [one.is_revoked for one in in_flight.values()] == [False, True, True]
    assert not watched.values.called
