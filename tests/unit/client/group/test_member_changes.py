"""What changes under a member that goes on: offsets of its partitions, settings of its group."""

from collections import Counter
from unittest.mock import Mock

import pytest

from ringlog.client.errors import Busy
from ringlog.client.group.membership import Revoked
from ringlog.client.protocol.groups import Grant, LedgerView
from tests.unit.client.group.group_world import ZERO, GroupWorld, joined


@pytest.mark.parametrize("unsettled", [0, 2])
def test_a_partition_that_is_reset_is_read_anew_by_its_owner(unsettled: int) -> None:
    """Also by one that has read to its end; verdicts on what it had before count no more."""
    world, client = joined(5)
    records = client.take()
    client.ack(*records[unsettled:])
    world.run(100)
    for record in records[:unsettled]:
        client.core.held.ack(record)
    world.coordinator.reset(1)
    world.run(5_000)
    (told,) = [one for one in client.attend() if one.revoked]
    assert [one.partition for one in told.revoked] == [ZERO]
    again = client.take()
    assert [one.offset for one in again] == [1, 2, 3, 4]
    assert not client.core.held.ack(records[0])
    client.ack(*again)
    world.run(100)
    settled = Counter([*range(unsettled, 5), 1, 2, 3, 4])
    assert world.coordinator.ledger().acks == settled


def test_an_order_of_retries_that_is_altered_holds_for_what_is_held() -> None:
    world, client = joined(10)
    world.coordinator.settings.retry_order = "block"
    world.run(3_500)
    client.fail(client.take(3)[0])
    assert client.offsets() == []


def test_what_is_revoked_before_it_has_begun_is_never_told_to_be_assigned() -> None:
    """Its application would take it for its own for ever."""
    world, client = joined(5)
    client.attend()
    holding = client.core.holdings[ZERO]
    client.core._on_revoked(holding.key, world.now_ms)
    client.core._on_ledger(holding, LedgerView(2, -1, [], [], [], 0), world.now_ms)
    assert [notice.assigned for notice in client.attend()] == [[]]


def test_a_topic_that_was_made_again_leaves_nothing_of_the_old_one_owned() -> None:
    world, client = joined(5, group_mode="shared")
    grant = Grant("t", b"n" * 16, 0, client.member.epoch, LedgerView(0, -1, [], [], [], 0))
    client.member._reconcile([grant], world.now_ms)
    client.core.turn(world.now_ms)
    assert [key.topic_uuid for key in client.member.owned] == [grant.topic_uuid]


def test_a_subscription_is_named_again_when_its_heartbeat_failed() -> None:
    world, client = joined(0)
    world.coordinator.refusal = Busy("full")
    client.join("t", "u")
    world.run(500)
    world.coordinator.refusal = None
    world.run(3_000)
    assert world.coordinator.members[client.member.member_id].topics == ["t", "u"]


@pytest.mark.parametrize("is_named", [False, True])
def test_what_was_fetched_and_is_passed_for_being_deleted_is_told(*, is_named: bool) -> None:
    """Not so what the application passes by a commit whose answer it has not taken in yet."""
    world = GroupWorld()
    world.append(10)
    ledger = world.coordinator.ledger()
    ledger.committed, ledger.settled = 0, {4}
    client = world.client()
    client.join()
    records = client.take(2)
    if is_named:
        client.core.holdings[ZERO].commits_to = 7
    ledger.committed = 7
    for record in records:
        client.ack(record)
        world.run(100)
    assert client.offsets() == [7, 8, 9]
    assert client.fetcher.lost == ([] if is_named else [(ZERO, 2, 4), (ZERO, 5, 7)])


def test_an_iteration_loses_what_it_is_ahead_with_once_the_session_may_have_ended() -> None:
    world, client = joined(5, session_timeout_ms=1_000)
    client.attend()
    client.fill()
    client.lost = True
    world.run(1_100)
    assert client.core.attention
    client.attend()
    assert not client.ahead


@pytest.mark.parametrize("has_verdict", [True, False])
def test_the_log_warns_of_verdicts_that_go_with_their_partition(
    caplog: pytest.LogCaptureFixture, has_verdict: bool
) -> None:
    world, client = joined(1)
    (record,) = client.take()
    client.lost = True
    if has_verdict:
        client.ack(record)
    world.run(100)
    client.member.forget("its session ended")
    world.run()
    assert ("despite their verdicts: its session ended" in caplog.text) == has_verdict
    assert ("still at work here: its session ended" in caplog.text) != has_verdict


def test_what_was_fetched_while_the_beginning_was_stored_is_not_fetched_again() -> None:
    _, client = joined(3)
    slot = client.fetcher.slots[ZERO]
    (chunk,) = slot.chunks
    holding = client.core.holdings[ZERO]
    holding.begun = False
    client.core._on_ledger(holding, LedgerView(0, -1, [], [], [], 0), 0)
    assert list(slot.chunks) == [chunk]


def test_a_revoked_partition_is_found_without_a_walk_over_all() -> None:
    """Else giving half of 10,000 away would take seconds."""
    world, client = joined(0, 3)
    client.attend()
    held = client.core.holdings
    client.member._events += [Revoked(one.key) for one in list(held.values())[1:]]
    client.core.holdings = watched = Mock(wraps=held)
    client.core._follow_member(world.now_ms)
    assert [one.is_revoked for one in held.values()] == [False, True, True]
    assert not watched.values.called
